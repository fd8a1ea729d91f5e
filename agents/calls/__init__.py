"""A transaction as its process sees it, and how a tool call becomes one of its steps."""
