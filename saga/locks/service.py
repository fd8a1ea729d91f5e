"""The activities of the locks, and the worker of ``LocksWorkflow``.

Sagas on any task queue share the locks, and none of these queues is sure to have a worker. So the workflows have their
own queue, which a process begins to serve when it first needs a lock.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import Context
from datetime import timedelta

from temporalio import activity
from temporalio.client import Client, WithStartWorkflowOperation, WorkflowExecutionStatus, WorkflowHandle
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.exceptions import ApplicationError
from temporalio.exceptions import ApplicationErrorCategory as Category
from temporalio.service import RPCError, RPCStatusCode, ServiceClient
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from countermand.saga.history.holders import holds_locks
from countermand.saga.history.steps import decode
from countermand.saga.locks.table import Answer, LockTable, Release, Request
from countermand.saga.locks.workflow import LAST_TABLE, LOCKS, RELEASE_LOCKS, SHARDS, LocksWorkflow
from countermand.saga.model.wait_graph import Wait, loses_deadlock

REQUEST_LOCKS = "countermand.request_locks"

_TASK_TIMEOUT = timedelta(seconds=5)
_NOT_LAST = {WorkflowExecutionStatus.RUNNING, WorkflowExecutionStatus.CONTINUED_AS_NEW}
_LISTED_AT_ATTEMPT = 9
"""After 5 seconds, a run that is not listed is no longer explained by the lag of Temporal's visibility."""


class LockService:
    """A process's access to the locks."""

    def __init__(self) -> None:
        self._users = 0
        self._workers: dict[tuple[ServiceClient, str], tuple[Worker, asyncio.Task[None]]] = {}

    @asynccontextmanager
    async def in_use(self) -> AsyncGenerator[None]:
        """Surrounds each worker of sagas; after the last one, the worker of the locks stops too."""
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            while not self._users and self._workers:
                _, (worker, running) = self._workers.popitem()
                await asyncio.gather(worker.shutdown(), running)

    @activity.defn(name=REQUEST_LOCKS)
    async def request(self, shard: str, request: Request, is_only: bool) -> Answer:
        """Ask for locks, and release those in the way whose sagas ended without doing so.

        No saga waits for one that has made only this request, so that one needs no search for a deadlock.
        """
        client = self._served(activity.client())
        while True:
            start = WithStartWorkflowOperation(
                LocksWorkflow.run,
                None,
                id=shard,
                task_queue=LOCKS,
                id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
                task_timeout=_TASK_TIMEOUT,
            )
            answer = await client.execute_update_with_start_workflow(
                LocksWorkflow.request, request, start_workflow_operation=start
            )
            if answer is None:
                raise ApplicationError(f"{shard} is starting", category=Category.BENIGN)
            abandoned = [hold for hold in answer.holds if not await holds_locks(activity.client(), hold.workflow_id)]
            if not abandoned:
                break
            for hold in abandoned:
                await self.release(shard, Release(keys=(hold.id,), at=hold.at))
        loses = answer.wait and not is_only and loses_deadlock(answer.wait, await _waits(client))
        return answer.model_copy(update={"state": "deadlocked" if loses else answer.state, "wait": None, "holds": ()})

    @activity.defn(name=RELEASE_LOCKS)
    async def release(self, shard: str, release: Release) -> None:
        """Send a release, and start its workflow if that is closed."""
        await self._served(activity.client()).start_workflow(
            LocksWorkflow.run,
            None,
            id=shard,
            task_queue=LOCKS,
            task_timeout=_TASK_TIMEOUT,
            start_signal=RELEASE_LOCKS,
            start_signal_args=[release],
        )

    def _served(self, client: Client) -> Client:
        """A client without plugins, for a namespace whose locks this process serves."""
        namespace = (client.service_client, client.namespace)
        if namespace not in self._workers:
            worker = Worker(
                Client(client.service_client, namespace=client.namespace, data_converter=client.data_converter),
                task_queue=LOCKS,
                workflows=[LocksWorkflow],
                activities=[_last_table],
                no_remote_activities=True,
                workflow_runner=UnsandboxedWorkflowRunner(),
                sticky_queue_schedule_to_start_timeout=timedelta(seconds=1),
            )
            # It outlives the activity that starts it.
            self._workers[namespace] = worker, asyncio.create_task(worker.run(), context=Context())
        return self._workers[namespace][0].client


async def _waits(client: Client) -> list[Wait]:
    """Who waits for whom, in all workflows that exist and answer in time. A waiter looks again when it asks again."""
    handles = map(client.get_workflow_handle, SHARDS)
    queries = (handle.query(LocksWorkflow.waits, rpc_timeout=timedelta(seconds=1)) for handle in handles)
    answers = await asyncio.gather(*queries, return_exceptions=True)
    return [wait for waits in answers if isinstance(waits, list) for wait in waits]


@activity.defn(name=LAST_TABLE)
async def _last_table() -> LockTable:
    """The table of this workflow's last run that had one; a new table if there was none."""
    client, releases = activity.client(), list[Release]()
    async for run in _earlier_runs(client, activity.info()):
        events = (await run.fetch_history()).events
        for signal in (event.workflow_execution_signaled_event_attributes for event in events):
            # A run may have been closed before it handled them.
            if signal.signal_name == RELEASE_LOCKS:
                releases.append(await decode(client.data_converter, signal.input, Release))
        start = events[0].workflow_execution_started_event_attributes
        # A reset has created it, so its table is out of date.
        if start.original_execution_run_id != run.run_id:
            continue
        # Temporal refuses to query a run that was closed before its first task.
        if any(event.HasField("workflow_task_completed_event_attributes") for event in events):
            table = await run.query(LocksWorkflow.table)
        else:
            (given,) = await client.data_converter.decode(start.input.payloads)
            table = LockTable.model_validate(given) if given else None
        if table:
            for release in releases:
                table.release(release)
            return table
    return LockTable(id=str(activity.info().workflow_run_id))


async def _earlier_runs(client: Client, info: activity.Info) -> AsyncGenerator[WorkflowHandle[LocksWorkflow, None]]:
    """The closed runs, the last one first. Raises where the list has a gap, so that the activity is retried.

    Every run with a table descends from one that has waited here until it was listed. So before any gap, there is a
    run that is still listed as running, or that has continued as new.
    """
    is_listed = False
    try:
        # Running ones come first.
        async for run in client.list_workflows(f"WorkflowId = '{info.workflow_id}'", page_size=10):
            is_listed = run.run_id == info.workflow_run_id or (is_listed and run.status not in _NOT_LAST)
            if not is_listed:
                break
            if run.run_id != info.workflow_run_id:
                yield client.get_workflow_handle(run.id, run_id=run.run_id)
    except RPCError as error:
        # Temporal's time-skipping test server can't list.
        if error.status is RPCStatusCode.UNIMPLEMENTED:
            return
        raise
    if not is_listed:
        raise ApplicationError(
            f"{info.workflow_id} grants no locks, because its last run is not listed. If that was deleted, let the "
            "open sagas end, and then delete all runs with this id",
            category=Category.BENIGN if info.attempt < _LISTED_AT_ATTEMPT else Category.UNSPECIFIED,
        )
