"""A workflow in the memory of a worker: its real code, driven by hand-made activations.

Temporal's SDK splits its worker: a core in Rust talks to the server, and calls Python with an activation, which is
answered with commands. This takes the core's place. The messages between the two are not public API; the version is
pinned, and only tests use them.
"""

import asyncio
from collections.abc import Sequence
from datetime import UTC, timedelta

from temporalio import workflow
from temporalio.api.common.v1 import Payloads
from temporalio.bridge.proto.workflow_activation import (
    RemoveFromCache,
    WorkflowActivation,
    WorkflowActivationJob,
)
from temporalio.common import MetricMeter, Priority, TypedSearchAttributes
from temporalio.worker import UnsandboxedWorkflowRunner
from temporalio.worker._workflow_instance import WorkflowInstanceDetails

from countermand.saga.model.toolset import Toolset
from countermand.saga.recovery.retry_activity import RetryActivity
from countermand.saga.recovery.settle import SettleSaga
from countermand.saga.workflows.application_saga import ApplicationSaga
from tests.integration.simulation.attempts import CONVERTER
from tests.support.plans import PlannedSaga
from tests.support.temporal.history import Turn
from tests.support.temporal.workflow_run import WorkflowRun

_WORKFLOWS = {each.__name__: each for each in (ApplicationSaga, PlannedSaga, SettleSaga, RetryActivity)}


class CachedWorkflow:
    """An instance of the workflow, with its local variables and tasks."""

    def __init__(self, run: WorkflowRun, tools: Toolset) -> None:
        started = run.history.events[0].event_time.ToDatetime(UTC)
        definition = _WORKFLOWS[run.start.workflow_type]
        info = workflow.Info(
            attempt=1,
            continued_run_id=None,
            cron_schedule=None,
            execution_timeout=None,
            first_execution_run_id=run.first_run_id,
            headers={},
            namespace="default",
            original_execution_run_id=run.id,
            parent=None,
            root=None,
            priority=Priority.default,
            raw_memo={},
            retry_policy=None,
            run_id=run.id,
            run_timeout=None,
            search_attributes={},
            start_time=started,
            workflow_start_time=started,
            task_queue="sagas",
            task_timeout=timedelta(seconds=10),
            typed_search_attributes=TypedSearchAttributes([]),
            workflow_id=run.start.workflow_id,
            workflow_type=definition.__name__,
        )
        self._instance = UnsandboxedWorkflowRunner().create_instance(
            WorkflowInstanceDetails(
                payload_converter_factory=CONVERTER.payload_converter_class,
                failure_converter_class=CONVERTER.failure_converter_class,
                interceptor_classes=(),
                defn=workflow._Definition.must_from_class(definition),
                info=info,
                randomness_seed=int(run.id[-8:], 16),
                extern_functions={
                    "__temporal_get_metric_meter": lambda: MetricMeter.noop,
                    "__temporal_assert_local_activity_valid": id,
                    "__countermand_tools": lambda: tools,
                },
                disable_eager_activity_execution=True,
                worker_level_failure_exception_types=(),
                patch_activation_callback=None,
                last_completion_result=Payloads(),
                last_failure=None,
            )
        )

    def activate(self, activation: WorkflowActivation) -> Turn:
        """Report to the workflow what has happened, and return its commands."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        # The instance is an event loop itself, and a thread has one current task for all its loops.
        asyncio._leave_task(loop, task)
        try:
            completion = self._instance.activate(activation)
        finally:
            asyncio._set_running_loop(loop)
            asyncio._enter_task(loop, task)
        if completion.HasField("failed"):
            raise AssertionError(f"the workflow task failed: {completion.failed.failure}")
        return Turn(activation, completion.successful.commands, completion.successful.used_internal_flags)

    def evict(self) -> None:
        """End the instance's tasks, as a worker does that forgets the workflow."""
        self.activate(WorkflowActivation(jobs=[WorkflowActivationJob(remove_from_cache=RemoveFromCache())]))


def replayed(run: WorkflowRun, tools: Toolset, turns: Sequence[Turn]) -> CachedWorkflow:
    """The workflow after these turns, rebuilt from its history. It must answer with the same commands again."""
    made = CachedWorkflow(run, tools)
    for turn in turns:
        again = made.activate(turn.for_replay()).commands
        assert list(again) == list(turn.commands), f"a replay differs:\n{turn.commands}\n---\n{again}"
    return made
