"""MCP servers, clients and gateways."""
