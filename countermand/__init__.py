"""Runs the tool calls of an LLM agent as the steps of a Temporal saga: they commit together, or are undone.

Most applications need only the names exported here; the API reference lists the other public packages. Names are
loaded on first use, because agents import LangGraph and LangChain, and a tool needs neither.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__)  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
