"""Adapts each form of a tool to one ``ToolSpec``: a function, a LangChain tool or an MCP tool.

May import ``declaration`` and the layers below it.
"""
