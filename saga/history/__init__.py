"""Reads a saga's ledger from Temporal. Begin with ``load``: it finds the ``segments``, and ``extract`` reads each.

May import ``ledger`` and the layers below it.
"""
