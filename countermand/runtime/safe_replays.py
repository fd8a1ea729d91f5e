"""A workflow runner that works around two faults of Temporal's SDK, which make a workflow differ from its own replay.

Both affect any workflow. ``tests/system/runtime/test_safe_replays.py`` provokes them.

**Reapplied messages.** After a reset, one task may bring an update and then a signal. The SDK handles them in that
order, but a replay always handles a task's signals first. So the runner does that too.

**Merged tasks** (temporalio/sdk-rust#1146), only in a run that an SDK before 1.39 has begun. A task delivers an
activity's result, and has no commands. The next task brings an update to a worker that has to replay the workflow. That
worker takes both tasks for one, and handles the update before the result. A later replay separates them, but only if
the task's first event accepts the update. So such a task gets a marker as its first event, and every replay then merges
the tasks as that worker has.

The runner also holds the workflows of Countermand 0.4 and 0.5, which today's code would continue wrongly.
"""

import dataclasses
from typing import cast, override

from temporalio.worker import UnsandboxedWorkflowRunner, WorkflowInstance, WorkflowInstanceDetails, WorkflowRunner
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner

from countermand.runtime.temporal_internals import (
    Activation,
    Completion,
    accepts_update,
    failed_task,
    has_recorded_marker,
    is_query,
    prepend_marker,
    put_updates_last,
    sdk_release_of,
)
from countermand.saga.model.earlier_releases import is_from_before_0_6

_HELD = (
    "Countermand 0.4 or 0.5 has started this workflow, so this release holds it unchanged: if it is still running, let "
    "a worker of that release finish it (see docs/compatibility.md)"
)

_KEEPS_TASKS_APART = (1, 39)
"""The first release of the SDK whose runs never merge two tasks."""


class ReplaySafeWorkflowRunner(UnsandboxedWorkflowRunner):
    """The SDK's own workflow runner, with the two workarounds."""

    @override
    def create_instance(self, det: WorkflowInstanceDetails) -> WorkflowInstance:
        return cast("WorkflowInstance", _WatchedWorkflow(super().create_instance(det), det))


def replay_safe_runner(runner: WorkflowRunner) -> WorkflowRunner:
    """Return a runner that uses ``ReplaySafeWorkflowRunner`` in place of the SDK's default. Any other is kept."""
    if type(runner) is UnsandboxedWorkflowRunner:
        return ReplaySafeWorkflowRunner()
    if isinstance(runner, SandboxedWorkflowRunner) and runner.runner_class is UnsandboxedWorkflowRunner:
        return dataclasses.replace(runner, runner_class=ReplaySafeWorkflowRunner)
    return runner


class _WatchedWorkflow:
    """A ``WorkflowInstance`` that passes everything on to another. That class's methods differ between SDK releases."""

    def __init__(self, inner: WorkflowInstance, details: WorkflowInstanceDetails) -> None:
        self._inner = inner
        self._is_held = is_from_before_0_6(details.info.typed_search_attributes)
        self._begun_by: tuple[int, ...] | None = None
        self._has_run_task = False

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)

    def activate(self, activation: Activation) -> Completion:
        """Run the workflow's code for a batch of events, or answer a query."""
        if self._is_held:
            # Temporal retries a failed task, so the workflow waits unchanged for another worker.
            return failed_task(_HELD)
        if is_query(activation):
            return self._inner.activate(activation)
        if not activation.is_replaying:
            put_updates_last(activation)
        self._begun_by = self._begun_by or sdk_release_of(activation) or _KEEPS_TASKS_APART

        completion = self._inner.activate(activation)
        marker = f"countermand.task-{activation.history_length}"
        needs_marker = self._begun_by < _KEEPS_TASKS_APART and self._may_have_merged_tasks(activation)
        # A replay repeats the marker, because its name counts towards the size limit of ``TemporalChangeVersion``.
        if (needs_marker and accepts_update(completion)) or has_recorded_marker(activation, marker):
            prepend_marker(completion, marker)
        self._has_run_task = not activation.is_replaying
        return completion

    def _may_have_merged_tasks(self, activation: Activation) -> bool:
        """Whether an activation ends a replay, and may have the events of an earlier task besides its own."""
        ends_replay = not self._has_run_task and not activation.is_replaying
        return ends_replay and len(activation.jobs) > 1
