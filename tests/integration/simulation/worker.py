"""The surroundings of simulated workflows: a namespace in virtual time, and workers that may be lost."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, override
from uuid import NAMESPACE_OID, uuid5

from google.protobuf.message import Message
from sqlalchemy import Connection
from temporalio.bridge.proto.workflow_activation import WorkflowActivation, WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import QueryResult, ScheduleActivity
from temporalio.client import Client, Interceptor
from temporalio.service import ConnectConfig, ServiceClient

from countermand.saga.execution.activities import activities_of
from countermand.saga.locks.activities import release_locks, request_locks
from countermand.saga.locks.messages import RELEASE_LOCKS, REQUEST_LOCKS
from countermand.saga.model.default_timeouts import HOLD_LATE
from countermand.saga.model.errors import AuditError
from countermand.saga.model.toolset import Toolset, ToolsetInterceptor
from countermand.saga.records.shared_database import SharedDatabase
from countermand.saga.recovery.late_results import hold_late_result
from tests.integration.simulation.attempts import CONVERTER, Activities, UnreliableActivity, Workers
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.workflow import CachedWorkflow, replayed
from tests.support.plans import Plan, PlannedSaga
from tests.support.sagas.locks import database_in_memory
from tests.support.temporal.activations import run_turns
from tests.support.temporal.history import Turn, WorkflowTask
from tests.support.temporal.namespace import Namespace, WorkflowService
from tests.support.temporal.workflow_run import Start, WorkflowRun


class UnreliableCluster(Namespace):
    """Runs sagas and their residuals.

    The worker that has completed a run's last workflow task has the workflow in its memory.

    Args:
        tools: What the workers serve.
        faults: Decides how long messages take, and which workers are lost.
        workers: How many take turns at the activities. None of them knows of the others' attempts.
        interceptors: Those of their client.
    """

    def __init__(
        self, tools: Toolset, faults: Faults, *, workers: int = 1, interceptors: Sequence[Interceptor] = ()
    ) -> None:
        super().__init__("default")
        engine = database_in_memory()
        self.client = Client(
            _Connection(self),
            data_converter=CONVERTER,
            interceptors=[ToolsetInterceptor(tools), _UnreliableDatabase(lambda: engine, faults=faults), *interceptors],
        )
        self._tools = tools
        self._faults = faults
        self._workers = Workers(self._activities, workers)
        self._cached: dict[WorkflowRun, CachedWorkflow] = {}

    def _activities(self) -> Activities:
        shared = {REQUEST_LOCKS: request_locks, RELEASE_LOCKS: release_locks, HOLD_LATE: hold_late_result}
        return activities_of(self._tools.values()) | shared

    def start_saga(self, saga_id: str, plan: Plan, *, cancelled_after: float | None) -> WorkflowRun:
        """Start the workflow of a plan."""
        saga = self.start(
            Start(saga_id, PlannedSaga.__name__, CONVERTER.payload_converter.to_payloads([plan]), "sagas")
        )
        assert saga is not None
        if cancelled_after is not None:
            asyncio.get_running_loop().call_later(cancelled_after, saga.cancel)
        return saga

    def stop(self) -> None:
        """Forget the workflows. Raises the error of a workflow task that has failed, if any."""
        while self._cached:
            self._cached.popitem()[1].evict()
        for runs in self.runs.values():
            if not runs[-1].is_open:
                runs[-1].closed.result()

    @override
    def delay(self) -> float:
        return self._faults.delay()

    @override
    def activity(self, run: WorkflowRun, command: ScheduleActivity, *, is_local: bool) -> UnreliableActivity:
        return UnreliableActivity(command, run, self._workers, self.client, self._faults)

    @override
    def new_run_id(self, workflow_id: str) -> str:
        return str(uuid5(NAMESPACE_OID, f"{workflow_id}/{len(self.runs[workflow_id])}"))

    @override
    async def query(self, run: WorkflowRun, job: WorkflowActivationJob) -> QueryResult:
        await run.until(lambda: run.is_up_to_date)
        if run not in self._cached:
            self._cached[run] = replayed(run, self._tools, run.turns)
        activation = WorkflowActivation(jobs=[job], timestamp=run.turns[-1].activation.timestamp)
        return self._cached[run].activate(activation).commands[0].respond_to_query

    @override
    async def work(self, run: WorkflowRun, task: WorkflowTask) -> None:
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
        if run.complete(task, turns, commands):
            self._cached[run] = workflow
        else:
            workflow.evict()

    def _load(self, run: WorkflowRun, task: WorkflowTask) -> CachedWorkflow:
        cached = self._cached.pop(run, None)
        if cached is not None and not self._faults.worker_lost():
            return cached
        if cached is not None:
            cached.evict()
        return replayed(run, self._tools, task.earlier)


@dataclass(kw_only=True)
class _UnreliableDatabase(SharedDatabase):
    """Runs transactions on the event loop, whose virtual time would not wait for a thread."""

    faults: Faults

    @override
    async def write[T](self, change: Callable[[Connection], T]) -> T:
        await asyncio.sleep(self.faults.delay())
        if not self.faults.worker_lost():
            return self._write(change)
        if not self.faults.killed():
            # Only the response to the commit is lost.
            self._write(change)
        raise AuditError("the connection to the database is lost")


class _Connection(ServiceClient):
    """Passes a client's requests to a namespace on the same event loop."""

    def __init__(self, namespace: Namespace) -> None:
        super().__init__(ConnectConfig("simulated"))
        self._service = WorkflowService(namespace)

    @override
    async def _rpc_call[MessageT: Message](
        self, rpc: str, req: Message, resp_type: type[MessageT], **_options: Any
    ) -> MessageT:
        return resp_type(**await getattr(self._service, rpc)(req))

    @property
    @override
    def worker_service_client(self) -> NoReturn:
        raise NotImplementedError

    @override
    def update_rpc_metadata(self, metadata: object) -> None:
        raise NotImplementedError

    @override
    def update_api_key(self, api_key: str | None) -> None:
        raise NotImplementedError
