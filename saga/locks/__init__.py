"""Semantic locks: business keys that one saga at a time may change. They are rows in the audit log's database.

May import ``records`` and the layers below it.
"""
