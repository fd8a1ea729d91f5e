"""Mail over SMTP.

Install the extra ``mail``, and set ``COUNTERMAND_TOOLS=countermand.tools.providers.mail.tools:TOOLS``.
"""
