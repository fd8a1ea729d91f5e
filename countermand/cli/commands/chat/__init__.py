"""``countermand chat``.

May import what ``countermand/cli/commands`` may, and its siblings without a cycle.
"""
