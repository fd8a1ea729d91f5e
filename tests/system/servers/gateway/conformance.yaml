# What the MCP project's conformance suite expects and the gateway does not do; see run_conformance.py.
server:
  # FastMCP's server has no subscriptions in the versions of MCP with sessions.
  - resources-subscribe
  - resources-unsubscribe
  # A call may outlive its client, so the servers behind the gateway can't ask the client or send it their logs.
  - tools-call-with-logging
  - tools-call-sampling
  - tools-call-elicitation
  - elicitation-sep1034-defaults
  - elicitation-sep1330-enums
