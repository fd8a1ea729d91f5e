"""What others connect to: the web page, the cache's MCP server and the codec server.

May import ``application`` and the layers below it.
"""
