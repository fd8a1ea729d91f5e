"""Mail over SMTP.

``pip install 'countermand[mail]'``, then ``COUNTERMAND_TOOLS=countermand.tools.providers.mail.tools:TOOLS``.
"""
