"""``Countermand``: sagas for graphs and code that run in the user's own process.

May import ``runtime`` and the layers below it.
"""
