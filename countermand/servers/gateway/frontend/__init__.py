"""The process that MCP clients talk to: it offers the tools, and drives their transactions."""
