"""The public API for tests of agents and tools: real servers, scripted models, injected faults and replays.

pytest finds the fixtures (``sagas``, ``replay``, ``script``) by itself.

May import ``servers``, ``operations`` and the layers below them.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
