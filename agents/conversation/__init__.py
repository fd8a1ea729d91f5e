"""Conversations: the session's workflow, its client, and the step from one context to the next."""
