"""Adapters: existing tools, from LangChain or an MCP server, as saga steps."""
