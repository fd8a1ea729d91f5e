"""Runs a graph on a worker, as an activity of its turn, so that another worker can continue it.

May import ``workflows`` and the layers below it.
"""
