"""Instances, load balancers and host names on AWS.

Install the extra ``aws``, and pass ``TOOLS`` to ``Countermand(...)``. The other
names are for tools of your own, for example with arguments that come from your database.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__, extra="aws")  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
