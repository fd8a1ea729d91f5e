"""What others connect to: the web page, the cache's MCP server and the codec server."""
