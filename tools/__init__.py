"""Tools: the ``@tool`` decorator, built-in tools, and adapters for LangChain and MCP."""
