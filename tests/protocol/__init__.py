"""A model of the saga protocol, small enough to check every state that a saga can reach.

Read it in this order: ``state`` has the variables, ``executor`` what the saga executor decides, ``workflows`` what
happens without a fault, ``faults`` what may go wrong, ``providers`` what a provider does with a request, and
``invariants`` what must be true in every state. ``rules`` names the function that enforces each rule in the real code.
``search`` checks all states: ``python -m tests.protocol``. That also prints what goes wrong without each rule.

The model reads a saga with the real fold of its ledger, and recovers a call with the real rules of forward recovery.
``python -m tests.protocol.check_history FILE`` says whether a real saga is a path of the model.
"""
