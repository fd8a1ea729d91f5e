"""How Countermand stores data in SQL and Redis: the envelope of each value, the connections, and their schemas.

May import only ``model``.
"""
