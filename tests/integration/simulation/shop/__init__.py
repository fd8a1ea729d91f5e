"""Several sagas place equal orders at one shop, with a tool that is declared as a user would declare it.

``scenario`` draws all that happens from a seed, ``provider`` is the shop and its network, ``tools`` has the
declarations, ``run`` plays a scenario, and ``judge`` compares the reports with the shop's ledger.
"""
