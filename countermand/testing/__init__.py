"""The public API for tests of agents and tools: real servers, scripted models, the tool contract, proofs of rollback.

pytest finds the fixtures (``sagas``, ``saga_env``, ``script``, ``cassette``) by itself.
"""

from countermand._lazy import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
