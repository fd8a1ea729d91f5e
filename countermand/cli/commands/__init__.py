"""One module or package for each command; ``cli.main`` imports only the one that is called.

May import what ``countermand/cli`` may, and its siblings without a cycle.
"""
