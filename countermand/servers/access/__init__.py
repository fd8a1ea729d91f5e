"""Who is calling, and what they may do: the same for the page, AG-UI and the cache.

May import what ``countermand/servers`` may, and its siblings without a cycle.
"""
