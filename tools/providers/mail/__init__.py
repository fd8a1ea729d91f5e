"""Mail over SMTP.

Install the extra ``mail``, and pass ``TOOLS`` to ``Countermand(...)``. The other
names are for tools of your own, for example with arguments that come from your database.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__, extra="mail")  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
