"""A saga's ledger: a list of ``events``, and the ``fold`` that computes the ``saga`` and its ``steps`` from them.

Nothing here talks to Temporal or to a database. May import ``audit`` and the layers below it.
"""
