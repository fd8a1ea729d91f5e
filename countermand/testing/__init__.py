"""The public API for tests of agents and tools: real servers, scripted models, the tool contract, proofs of rollback.

The pytest fixtures (``sagas``, ``saga_env``, ``script``, ``cassette``) are in ``countermand.testing.plugin``.
"""

from countermand._lazy import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
