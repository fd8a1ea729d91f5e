"""Adapts each form of a tool to one ``ToolSpec``: a function, a LangChain or MCP tool, or a typed function.

May import ``declaration`` and the layers below it.
"""
