"""Runs a saga's steps and undoes them. Begin with ``executor``; its state is a ``live_saga``.

- State: ``step`` models one tool call, and ``step_state`` has every change of its record.
- Forward: ``step_runner`` takes a step to its outcome, ``step_locks`` locks it, and ``forward_recovery`` retries it.
  ``step_actions`` finds the earlier calls of a ``once_per`` action. ``pivot_waits`` holds an irreversible call back.
- Backward: ``rollback`` runs each ``undo`` in reverse order, and ``handing_over`` passes on those that wait.
  ``undo_order`` says which undo waits for which, and ``same_object`` which wait for an unanswered update.
- ``timers`` says when a pending call is polled next, and when a failed undo is tried again.
- ``completions`` takes the reports on pending calls and undos, and ``metrics`` counts sagas and undos.
- ``activity_scheduling`` schedules the activities. ``activities`` and ``undo_activities`` run in the worker, within
  ``activity_context``, and use ``results``, ``unnamed``, ``undoable`` and ``undo_verification``.
- ``audit_journal`` collects the audit entries, and ``resets`` continues a saga after a workflow reset.

May import ``locks``, ``records`` and the layers below them.
"""
