"""The in-process state of one run's saga, and the decision to commit, roll back or pause it.

May import ``graph_tools`` and the layers below it.
"""
