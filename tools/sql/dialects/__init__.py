"""What differs between databases: their catalogs, and how they reveal writes that were not captured.

May import what ``tools/sql`` may, and its siblings without a cycle.
"""
