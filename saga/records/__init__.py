"""The record of closed sagas: written with their audit entries, and kept long after Temporal's histories.

May import ``history`` and the layers below it.
"""
