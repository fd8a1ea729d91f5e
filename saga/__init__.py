"""The guarantees: sagas and their steps, compensation, recovery, policy and audit.

The public names here are the parts of a report, the rarer errors, and what your own Temporal workflows need.

May import no other package of Countermand, and neither LangGraph nor LangChain.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
