"""The call log: which call repeats or replaces which, and what a run has left unfinished.

May import ``approvals`` and the layers below it.
"""
