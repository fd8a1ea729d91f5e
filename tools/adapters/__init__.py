"""Adapters: existing tools, from LangChain or an MCP server, as saga steps; and saga steps for agents of other SDKs."""
