"""Instances, load balancers and host names on AWS.

Install the extra ``aws``, and set ``COUNTERMAND_TOOLS=countermand.tools.providers.aws.tools:TOOLS``.
"""
