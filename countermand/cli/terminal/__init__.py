"""A command's input, output, exit code and signals.

May import what ``countermand/cli`` may, and its siblings without a cycle.
"""
