"""Undos that compare an object with its snapshot, and report someone else's change as a conflict.

May import ``callbacks``, ``name_index``, ``refusals``, ``results``, ``sandbox`` and the layers below them.
"""
