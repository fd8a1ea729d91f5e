"""The MCP gateway: makes the tools of other MCP servers steps of sagas, for any MCP client.

It runs as two processes, ``frontend`` and ``backend``, which talk over ``link``. The other modules serve both.
"""
