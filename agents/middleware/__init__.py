"""Optional parts for agents in a wrapped graph: reminders, handoffs, and a model for each turn.

May import ``langgraph`` and the layers below it.
"""
