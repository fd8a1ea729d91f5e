"""Teams: agents and their handoffs as data, from which an ordinary LangGraph graph is built.

May import ``chat`` and the layers below it.
"""
