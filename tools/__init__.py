"""Tools: the decorators that declare them, built-in tools, and their integration with LangChain."""
