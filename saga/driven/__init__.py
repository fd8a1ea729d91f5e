"""Transactions that a client outside of Temporal drives: it sends calls, then commits or aborts."""
