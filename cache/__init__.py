"""The shared context cache in Redis, the session feed, and the MCP server for both.

The public names here are what ``CountermandPlugin`` takes to use the cache.

May import only ``saga``.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
