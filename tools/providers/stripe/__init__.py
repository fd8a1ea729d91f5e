"""Card payments on Stripe.

``pip install 'countermand[stripe]'``, then ``COUNTERMAND_TOOLS=countermand.tools.providers.stripe.tools:TOOLS``.
"""
