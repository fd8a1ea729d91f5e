"""The callbacks that follow a run's tasks, model calls and handoffs, and detect work that did not finish.

May import ``builtin_tools`` and the layers below it.
"""
