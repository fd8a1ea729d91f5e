"""Tools: the decorators that declare them, built-in tools, and their integration with LangChain.

The public names here are the types of a declared tool, and of the values that its functions may return.

May import ``cache`` and the layers below it.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
