"""Teams of LLM agents whose tool calls are steps of Temporal sagas.

The names exported here are the public API; every other module is internal and may change. Names are loaded on first
use, because agents import LangGraph and LangChain, and a tool needs neither.
"""

from countermand._lazy import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
