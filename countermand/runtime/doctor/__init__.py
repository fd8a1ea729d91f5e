"""``countermand doctor``: collects the facts of an installation, and judges them.

May import what ``countermand/runtime`` may, and its siblings without a cycle.
"""
