"""Reads what a saga did from Temporal's histories, or from its record once they are deleted.

May import ``audit`` and the layers below it.
"""
