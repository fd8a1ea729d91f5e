"""Keeps a delayed query from corrupting a workflow's history.

This works around a race between Temporal's server (1.31) and its SDK (1.38), which affects any workflow:

1. A query of an idle workflow waits, because the workers are down, busy or throttled.
2. A timer fires, so a workflow task waits too. Then an update arrives.
3. A worker takes the query, and gets the history as it is now. It runs the timer's code, although no task has started,
   and keeps the resulting commands in its cache.
4. The worker takes the task. It runs the update's handler, and sends the timer's commands ahead of the handler's.

A replay handles the update first, and so fails with a nondeterminism error, every time. The code of step 3 also sees
the previous task's time in ``workflow.now()``, which a replay does not.

So a workflow that has run ahead of its tasks is evicted from the worker's cache, along with those commands. The task of
step 4 then replays it.
"""

import dataclasses
from typing import cast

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
from typing_extensions import override

from countermand.runtime.temporal_internals import Activation, evict_workflow, is_direct_query, is_query

_EVICT = "countermand.evict_workflow"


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


class EvictingWorkflowRunner(UnsandboxedWorkflowRunner):
    """A workflow runner that evicts a workflow after a query has made it run ahead of its tasks."""

    @override
    def create_instance(self, det: WorkflowInstanceDetails) -> WorkflowInstance:
        return cast("WorkflowInstance", _WatchedWorkflow(super().create_instance(det), det))


def evicting_runner(runner: WorkflowRunner) -> WorkflowRunner:
    """Return a runner that uses ``EvictingWorkflowRunner`` in place of the SDK's default. Any other runner is kept."""
    if type(runner) is UnsandboxedWorkflowRunner:
        return EvictingWorkflowRunner()
    if isinstance(runner, SandboxedWorkflowRunner) and runner.runner_class is UnsandboxedWorkflowRunner:
        return dataclasses.replace(runner, runner_class=EvictingWorkflowRunner)
    return runner


class _WatchedWorkflow:
    """A ``WorkflowInstance`` that passes everything on to another. That class's methods differ between SDK releases."""

    def __init__(self, inner: WorkflowInstance, details: WorkflowInstanceDetails) -> None:
        self._inner = inner
        self._details = details
        # The last event for which code has run in a replay.
        self._replayed_up_to: int | None = None

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)

    def activate(self, activation: Activation) -> object:
        """Run the workflow's code for a batch of events, or answer a query.

        Code runs at the start of a task, and the task's commands follow in the history. So if a query's history ends
        where code was replayed, that code may have run ahead. Or its task had no commands; the eviction then only costs
        a replay.
        """
        if not is_query(activation):
            self._replayed_up_to = activation.history_length if activation.is_replaying else None
        elif is_direct_query(activation) and self._replayed_up_to == activation.history_length:
            self._details.extern_functions[_EVICT](activation.run_id)
        return self._inner.activate(activation)
