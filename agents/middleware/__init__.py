"""The optional middleware by which an agent follows the options of a turn, such as its model.

May import ``langgraph`` and the layers below it.
"""
