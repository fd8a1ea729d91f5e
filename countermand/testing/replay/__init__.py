"""Record the run of a graph as a bundle, and run the current graph against it.

May import what ``countermand/testing`` may, and its siblings without a cycle.
"""
