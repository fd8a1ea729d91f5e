"""Tools: the decorators that declare them, built-in tools, and adapters for LangChain and MCP."""
