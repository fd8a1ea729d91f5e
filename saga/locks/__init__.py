"""Semantic locks: business keys that one saga at a time may change. A few workflows per namespace keep them.

May import ``history`` and the layers below it.
"""
