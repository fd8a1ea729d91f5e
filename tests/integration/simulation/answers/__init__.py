"""One saga orders from a warehouse that reports its failures in its answers, in many shapes and words.

``scenario`` draws all that happens from a seed, ``provider`` is the warehouse, ``dialects`` puts what it has done into
an answer, ``tools`` has the declarations, ``run`` plays a scenario, and ``judge`` compares the report with the ledger.
"""
