"""Runs a recorded or scripted conversation against the current graph. Start with ``driver``.

May import what ``countermand/testing`` may, and its siblings without a cycle.
"""
