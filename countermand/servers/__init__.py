"""What others connect to: the web page, the MCP gateway and the codec server."""
