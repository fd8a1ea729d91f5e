"""The MCP gateway: makes the tools of other MCP servers steps of sagas, for any MCP client."""
