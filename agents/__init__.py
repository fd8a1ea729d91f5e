"""Agents: wrapped graphs, models, conversations and batches.

The public names here are optional tools and middleware for a graph, and the results of turns.

May import ``tools`` and the layers below it.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
