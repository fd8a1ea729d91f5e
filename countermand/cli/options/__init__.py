"""The options that several commands share, and what they open.

May import what ``countermand/cli`` may, and its siblings without a cycle.
"""
