# The MCP servers behind the service "gateway". Replace this example: countermand gateway suggest URL
name: gateway
worker: deployed # so that transactions outlive a container
servers:
  notes:
    url: http://notes:8000/mcp
