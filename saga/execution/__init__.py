"""Runs a saga's steps and undoes them. Begin with ``executor``; its state is a ``ledger`` of ``step`` objects.

- Forward: ``step_runner`` takes a step to its outcome, and ``step_locks`` takes its locks.
- Backward: ``rollback`` runs each ``undo`` in reverse order, and ``residuals`` finishes the undos that have to wait.
- ``timers`` says when a pending call is polled next, and when a failed undo is tried again.
- ``activity_calls`` leaves the workflow. ``activities`` and ``evidence`` run in the worker, within ``saga/pipeline``.
- ``journal`` collects the audit entries, and ``resets`` continues a saga that an operator has set back.
"""
