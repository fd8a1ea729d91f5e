"""Card payments on Stripe.

Install the extra ``stripe``, and pass ``TOOLS`` to ``Countermand(...)``. The other
names are for tools of your own, for example with arguments that come from your database.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__, extra="stripe")  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
