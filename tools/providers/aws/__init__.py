"""Instances, load balancers and host names on AWS.

``pip install 'countermand[aws]'``, then ``COUNTERMAND_TOOLS=countermand.tools.providers.aws.tools:TOOLS``.
"""
