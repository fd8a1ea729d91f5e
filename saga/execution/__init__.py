"""Runs a saga's steps and undoes them. Begin with ``executor``; its state is a ``ledger`` of ``step`` objects.

- Forward: ``step_runner`` takes a step to one of its ``outcomes``, with ``step_locks`` and ``outbox``.
- Pending steps: ``wait`` and ``completion_handler``.
- Backward: ``rollback`` runs each ``undo`` in order; ``residuals`` finishes the rest, with ``healing`` and ``alerts``.
- ``activity_calls`` leaves the workflow. ``activities``, ``evidence`` and ``late_attempts`` run in the worker.
"""
