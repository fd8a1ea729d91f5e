"""Card payments on Stripe.

Install the extra ``stripe``, and set ``COUNTERMAND_TOOLS=countermand.tools.providers.stripe.tools:TOOLS``.
"""
