"""The surroundings of a simulated workflow: workers that may be lost before they complete a task."""

import asyncio

from temporalio.bridge.proto.workflow_activation import WorkflowActivation
from temporalio.bridge.proto.workflow_commands import ScheduleActivity
from temporalio.client import Client

from tests.integration.simulation.attempts import Activities, UnreliableActivity
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.workflow import RUN_ID, CachedWorkflow, replayed
from tests.support.temporal.activations import run_turns
from tests.support.temporal.history import Turn, WorkflowTask
from tests.support.temporal.workflow_run import Start, WorkflowRun


class UnreliableCluster:
    """The ``Cluster`` of a saga and its residuals, which run one after the other.

    The worker that has completed the last workflow task has the workflow in its memory.
    """

    def __init__(self, activities: Activities, client: Client, faults: Faults) -> None:
        self._activities = activities
        self._client = client
        self._faults = faults
        self._cached: dict[WorkflowRun, CachedWorkflow] = {}

    def delay(self) -> float:
        """Seconds that the next message takes."""
        return self._faults.delay()

    def activity(self, run: WorkflowRun, command: ScheduleActivity, *, is_local: bool) -> UnreliableActivity:
        """Make an activity from a command."""
        assert not is_local, f"{run.start.workflow_id} has a local activity, whose faults are not simulated"
        return UnreliableActivity(command, self._activities, self._client, self._faults)

    def start(self, start: Start) -> WorkflowRun:
        """Create a run. The simulation decides when it begins."""
        return WorkflowRun(start, RUN_ID, self)

    def find(self, workflow_id: str) -> WorkflowRun | None:
        """No workflow of the simulation sends a message to another."""
        raise NotImplementedError(workflow_id)

    def stop(self) -> None:
        """Forget the workflows."""
        while self._cached:
            self._cached.popitem()[1].evict()

    async def work(self, run: WorkflowRun, task: WorkflowTask) -> None:
        """Run a workflow task."""
        workflow = self._load(run, task)

        async def activate(activation: WorkflowActivation) -> Turn:
            return workflow.activate(activation)

        turns, commands = await run_turns(activate, task)
        if self._faults.worker_lost():
            if self._faults.killed():
                workflow.evict()
                return
            # Its process was suspended. The server gives the task to another worker, and this one continues.
            await asyncio.sleep(self._faults.within(30))
        if run.complete(task, turns, commands) and run.is_open:
            self._cached[run] = workflow
        else:
            workflow.evict()

    def _load(self, run: WorkflowRun, task: WorkflowTask) -> CachedWorkflow:
        cached = self._cached.pop(run, None)
        if cached is not None and not self._faults.worker_lost():
            return cached
        if cached is not None:
            cached.evict()
        return replayed(run.start.workflow_id, task.earlier)
