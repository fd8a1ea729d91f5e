"""A workflow runner that works around two faults of Temporal, which make a workflow differ from its own replay.

Both were seen with server 1.31 and SDK 1.38, and affect any workflow. ``tests/system/runtime/test_safe_replays.py``
provokes them.

**A delayed query.** A query waits while the workers are down, busy or throttled. Its worker then gets the history as it
is by now, with events that no workflow task has delivered, and applies them to the workflow in its cache:

- A timer has fired. Its code runs early, and sends its commands ahead of those of an update in the same task. A replay
  handles the update first, and so fails with a nondeterminism error, every time.
- An update has scheduled a task, and is then rejected. Temporal discards that task, and gives its event's id to the
  next event. The worker skips that one, so a saga may never notice that its lease has run out.

So a workflow that has got events from a query is evicted from the cache, and its next task replays it. The price is
that an idle workflow which is not in the cache is replayed for each query.

**Merged tasks** (temporalio/sdk-rust#1146). A task delivers an activity's result, and has no commands. The next task
brings an update to a worker that has to replay the workflow. That worker takes both tasks for one, and handles the
update before the result. A later replay separates them, but only if the task's first event accepts the update.

So such a task gets a marker as its first event. Every replay then merges the tasks as that worker has. This misses a
worker that still has the workflow in its cache, but has not run the first of the two tasks.

The runner also holds the workflows of Countermand 0.4 and 0.5, which today's code would continue wrongly.
"""

import dataclasses
from typing import cast, override

from temporalio.worker import (
    Interceptor,
    UnsandboxedWorkflowRunner,
    Worker,
    WorkflowInstance,
    WorkflowInstanceDetails,
    WorkflowInterceptorClassInput,
    WorkflowRunner,
)
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner

from countermand.runtime.temporal_internals import (
    Activation,
    Completion,
    accepts_update,
    evict_workflow,
    failed_task,
    has_recorded_marker,
    is_direct_query,
    is_query,
    prepend_marker,
)
from countermand.saga.model.earlier_releases import is_from_before_0_6

_EVICT = "countermand.evict_workflow"

_HELD = (
    "Countermand 0.4 or 0.5 has started this workflow, so this release holds it unchanged: if it is still running, let "
    "a worker of that release finish it (see docs/compatibility.md)"
)

_FIRST_TASK_STARTED = 3
"""The history's length when a new workflow's first task starts."""


class WorkflowEvictor(Interceptor):
    """Gives the workflows of one worker a function that evicts them. It reaches them inside the sandbox too."""

    def __init__(self) -> None:
        self._worker: Worker | None = None

    @classmethod
    def attach_to(cls, worker: Worker) -> None:
        """Tell a worker's evictor which worker it serves. The interceptor has to exist before the worker does."""
        for interceptor in worker.config(active_config=True).get("interceptors", ()):
            if isinstance(interceptor, cls):
                interceptor._worker = worker  # noqa: SLF001 - an instance of this class

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> None:
        input.unsafe_extern_functions[_EVICT] = self._evict

    def _evict(self, run_id: str) -> None:
        if self._worker is not None:
            evict_workflow(self._worker, run_id)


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
        self._details = details
        self._is_held = is_from_before_0_6(details.info.typed_search_attributes)
        # The history's length at the last task that this worker has run, unless events were replayed since.
        self._length_at_task: int | None = None

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)

    def activate(self, activation: Activation) -> Completion:
        """Run the workflow's code for a batch of events, or answer a query."""
        if self._is_held:
            # Temporal retries a failed task, so the workflow waits unchanged for another worker.
            return failed_task(_HELD)
        if is_query(activation):
            if is_direct_query(activation) and activation.history_length != self._length_at_task:
                self._details.extern_functions[_EVICT](activation.run_id)
            return self._inner.activate(activation)

        completion = self._inner.activate(activation)
        marker = f"countermand.task-{activation.history_length}"
        needs_marker = self._may_merge_tasks(activation) and accepts_update(completion)
        # A replay repeats the marker, because its name counts towards the size limit of ``TemporalChangeVersion``.
        if needs_marker or has_recorded_marker(activation, marker):
            prepend_marker(completion, marker)
        self._length_at_task = None if activation.is_replaying else activation.history_length
        return completion

    def _may_merge_tasks(self, activation: Activation) -> bool:
        """Whether an activation ends a replay, and may have the events of an earlier task besides its own."""
        ends_replay = self._length_at_task is None and not activation.is_replaying
        return ends_replay and len(activation.jobs) > 1 and activation.history_length > _FIRST_TASK_STARTED
