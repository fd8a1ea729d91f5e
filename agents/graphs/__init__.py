"""Follows LangGraph runs: their tasks, their checkpoints, and how they end."""
