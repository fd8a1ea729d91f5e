"""The workflows that keep the lock tables, and the activities by which sagas reach them.

A lock must outlive any worker, so its table (``table.py``) is the state of a workflow. Eight such workflows, the
shards, share the lock names. Only the end of a step or of its saga releases a lock, and never a timer::

    saga A    activity "request_locks"  -->  update: granted
    saga B    activity "request_locks"  -->  update: waiting
    saga A    signal "release_locks"    -->  the workflow signals B that its request is granted

Sagas on any task queue share the locks, and none of these queues is sure to have a worker. So the workflows have their
own queue, which a process begins to serve when it first needs a lock.

An operator may terminate such a workflow, or reset it to an earlier event. The next run then has no table, or an old
one, and recovers the table from the closed runs.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple
from zlib import crc32

from temporalio import activity, workflow
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import (
    Client,
    WithStartWorkflowOperation,
    WorkflowContinuedAsNewError,
    WorkflowExecutionStatus,
    WorkflowFailureError,
    WorkflowHandle,
)
from temporalio.common import RetryPolicy, WorkflowIDConflictPolicy
from temporalio.exceptions import ApplicationError, FailureError
from temporalio.exceptions import ApplicationErrorCategory as Category
from temporalio.service import RPCError, RPCStatusCode, ServiceClient
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from countermand.saga.history.runs import holds_locks
from countermand.saga.history.steps import decode
from countermand.saga.history.temporal_queries import if_found, update_shared
from countermand.saga.locks.table import LockRelease, LockRequest, LockResponse, LockTable
from countermand.saga.model.local_activities import attempt_timeout, run_local_activity
from countermand.saga.model.lock_names import WaitForEdge, loses_deadlock
from countermand.saga.model.workflow_helpers import recorded_flag, workflow_logger

LOCKS = "countermand/locks"
"""The task queue of the workflows."""

SHARDS = tuple(f"{LOCKS}/{no}" for no in range(8))
"""The ids of the lock workflows. Changing their number would map the locks of open sagas to the wrong ones."""

LOCK_RESPONSE = "countermand.lock_answer"
"""The signal that ends a saga's wait."""

RELEASE_LOCKS = "countermand.release_locks"
LAST_TABLE = "countermand.last_lock_table"

_MAX_EVENTS = 300
"""After a worker dies, every lock waits until another has replayed the history, which must fit into one task."""

REQUEST_LOCKS = "countermand.request_locks"

_ATTEMPT_TIMEOUT = timedelta(seconds=10)
_TASK_TIMEOUT = timedelta(seconds=5)

_NOT_LAST = {WorkflowExecutionStatus.RUNNING, WorkflowExecutionStatus.CONTINUED_AS_NEW}
"""A run that is listed with one of these statuses was not the last before a termination: a later run is missing."""

_LISTED_AT_ATTEMPT = 9
"""After 5 seconds, a run that is not listed is no longer explained by the lag of Temporal's visibility."""


def shard_of(name: str) -> str:
    """The id of the workflow that keeps a lock."""
    return SHARDS[crc32(name.encode(errors="replace")) % len(SHARDS)]


@workflow.defn(name="LocksWorkflow")
class LocksWorkflow:
    """Keeps one shard of a namespace's locks.

    A run that a client starts or a reset creates has no table. It grants nothing, and continues as new with the table
    of the last run that had one, and with the releases that it has received.
    """

    @workflow.init
    def __init__(self, table: LockTable | None) -> None:
        self._table = table
        # The releases that have arrived while this run had no table.
        self._releases: list[LockRelease] = []
        # Who waits for whom in this shard, for the query by which deadlocks are found.
        self._waits: list[WaitForEdge] = []
        # The tasks that signal a grant, and the ids of the requests whose sagas have no other way to know of theirs.
        self._signalling: set[asyncio.Task[None]] = set()
        self._unconfirmed: set[str] = set()

    @workflow.run
    async def run(self, table: LockTable | None) -> None:
        """Keep the lock table, and continue as a new run whenever the history has grown long."""
        if table := self._valid_table():
            # The previous run may have left requests that can be granted now.
            self._advance(table)

        # A run without a table recovers one at once. A cancel only starts a new history, since the locks must remain.
        with suppress(asyncio.CancelledError):
            history_length = workflow.info().get_current_history_length
            await workflow.wait_condition(lambda: not self._table or history_length() > _MAX_EVENTS)
        # The next run would not repeat the signal of a grant, so those that are under way have to be delivered first.
        await workflow.wait_condition(lambda: not self._table or not self._signalling)

        kept = self._valid_table()
        if kept is None:
            kept = await _recover_table()
        for release in self._releases:
            _apply(release, kept)
        workflow.continue_as_new(kept)

    @workflow.update(name="countermand.request_locks")
    def request(self, request: LockRequest) -> LockResponse | None:
        """Respond at once, or with None if there is no table yet. A request that has to wait is granted by a signal."""
        table = self._valid_table()
        if table is None:
            return None
        # If a signal is on its way to this saga, the saga learns of its grant from this response too.
        self._unconfirmed.discard(request.id)
        table.add(request, workflow.time())

        response = self._advance(table, asking=request.id).get(request.id)
        if response is None:
            # The request was not waiting, so it is a repeat of one that holds its locks.
            response = table.grant_of(request)
        # The table's version of the request has its extended deadline.
        stored = table.waiting.get(request.id) or table.holds[request.id]
        return _with_time_left(response, stored)

    @workflow.signal(name=RELEASE_LOCKS)
    def release(self, release: LockRelease) -> None:
        """Release locks, and withdraw requests. Without a table, the release is kept until one has been recovered."""
        if table := self._valid_table():
            _apply(release, table)
            self._advance(table)
        else:
            self._releases.append(release)

    @workflow.query(name="countermand.locks")
    def table(self) -> LockTable | None:
        """All holds and waiting requests."""
        return self._table

    @workflow.query(name="countermand.lock_waits")
    def waits(self) -> list[WaitForEdge]:
        """List which sagas wait for which, so that deadlocks can be found."""
        return self._waits

    def _valid_table(self) -> LockTable | None:
        """The table, unless a reset has set it back: an old table would grant locks that other sagas hold by now.

        A reset can have happened before any workflow task, so each task records its own flag.
        """
        info = workflow.info()
        flag = f"reset before event {info.get_current_history_length()}"
        was_reset = info.run_id != info.original_execution_run_id
        if self._table and recorded_flag(flag, value=was_reset):
            self._table = None
            self._waits = []
        return self._table

    def _advance(self, table: LockTable, asking: str = "") -> dict[str, LockResponse]:
        """Drop the requests that have expired, grant what is free, and signal each grant to its saga.

        Args:
            table: The valid table.
            asking: The id of the request whose update is being handled. That request gets its response from the update,
                so it needs no signal, and it is not dropped even if its time is over.

        Returns:
            The state of every request that was waiting, by its id.
        """
        table.waiting = {
            request_id: request
            for request_id, request in table.waiting.items()
            if request.until > workflow.now() or request_id == asking
        }
        responses = table.advance()
        table.extend_waits(workflow.now())
        self._waits = [response.wait for response in responses.values() if response.wait]

        for request_id, response in responses.items():
            if response.state == "granted" and request_id != asking:
                self._unconfirmed.add(request_id)
                task = asyncio.create_task(self._signal_grant(table.holds[request_id], response))
                self._signalling.add(task)
                task.add_done_callback(self._signalling.remove)
        return responses

    async def _signal_grant(self, request: LockRequest, response: LockResponse) -> None:
        """Signal a grant to the workflow that waits. If that workflow is gone, the next waiter gets the locks."""
        response = _with_time_left(response, request)
        try:
            await workflow.get_external_workflow_handle(request.workflow_id).signal(LOCK_RESPONSE, response)
        except FailureError:
            # A waiter that knew of the grant may have made its call, so its recovery needs the locks. It can know in
            # two ways: it has asked again meanwhile, or it has had this signal from the run before a reset.
            if request.id in self._unconfirmed and self._valid_table():
                self.release(LockRelease(keys=(request.id,), at=request.at))
        finally:
            self._unconfirmed.discard(request.id)


async def _recover_table() -> LockTable:
    """Fetch the table of this workflow's last run that had one. Retried without a limit: no lock works without it."""
    return await run_local_activity(
        LAST_TABLE,
        result_type=LockTable,
        retry_policy=RetryPolicy(timedelta(milliseconds=20), maximum_interval=timedelta(seconds=10)),
        local_retry_threshold=timedelta(seconds=1),
    )


def _with_time_left(response: LockResponse, request: LockRequest) -> LockResponse:
    """Add to a response how long its request may still wait, by this workflow's clock."""
    return response.model_copy(update={"left": max(request.until - workflow.now(), timedelta())})


def _apply(release: LockRelease, table: LockTable) -> None:
    """Apply a release. If another table has granted its locks, that table was lost, which shows only now."""
    if release.table and release.table != table.id:
        workflow_logger.error("The locks of %s were lost with a deleted table, and did not protect them", release.keys)
    table.release(release)


class _LockWorker(NamedTuple):
    """A worker for the lock workflows of one namespace, and the task that runs it."""

    worker: Worker
    running: asyncio.Task[None]


class LockService:
    """A process's access to the locks: the activities that reach the lock workflows, and workers that serve those."""

    def __init__(self) -> None:
        self._users = 0
        self._workers: dict[tuple[ServiceClient, str], _LockWorker] = {}

    @asynccontextmanager
    async def in_use(self) -> AsyncGenerator[None]:
        """Count a saga worker as running during the block. When the last one exits, stop the lock workers."""
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            # Another saga worker may start during a shutdown, and then needs the remaining lock workers.
            while not self._users and self._workers:
                _, stopped = self._workers.popitem()
                await asyncio.gather(stopped.worker.shutdown(), stopped.running)

    @activity.defn(name=REQUEST_LOCKS)
    @attempt_timeout(_ATTEMPT_TIMEOUT)
    async def request(self, shard: str, request: LockRequest, is_only: bool) -> LockResponse:
        """Request locks, and find out whether the request has to give way in a deadlock.

        ``is_only``: this is the saga's only request, so no saga waits for it, and it can't be part of a deadlock.
        """
        client = self._ensure_worker(activity.client())
        response = await self._request_past_ended_sagas(client, shard, request)

        state = response.state
        if response.wait is not None and not is_only and loses_deadlock(response.wait, await _waits(client)):
            state = "deadlocked"
        # The saga has no use for the details of other sagas, which would stay in its history.
        return response.model_copy(update={"state": state, "wait": None, "holds": ()})

    async def _request_past_ended_sagas(self, client: Client, shard: str, request: LockRequest) -> LockResponse:
        """Send a request. If a saga that blocks it has ended without a release, release its locks and ask again."""
        start = partial(
            WithStartWorkflowOperation,
            LocksWorkflow.run,
            None,
            id=shard,
            task_queue=LOCKS,
            id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
            task_timeout=_TASK_TIMEOUT,
        )
        while True:
            response: LockResponse | None = await update_shared(client, start, LocksWorkflow.request, request)
            if response is None:
                # The workflow is recovering its table, and Temporal retries this activity.
                raise ApplicationError(f"{shard} is starting", category=Category.BENIGN)
            abandoned = [hold for hold in response.holds if not await holds_locks(activity.client(), hold.workflow_id)]
            if not abandoned:
                return response
            for hold in abandoned:
                await self.release(shard, LockRelease(keys=(hold.id,), at=hold.at))

    @activity.defn(name=RELEASE_LOCKS)
    @attempt_timeout(_ATTEMPT_TIMEOUT)
    async def release(self, shard: str, release: LockRelease) -> None:
        """Send a release, and start its workflow if that is closed."""
        client = self._ensure_worker(activity.client())
        await client.start_workflow(
            LocksWorkflow.run,
            None,
            id=shard,
            task_queue=LOCKS,
            task_timeout=_TASK_TIMEOUT,
            start_signal=RELEASE_LOCKS,
            start_signal_args=[release],
        )

    async def renew(self, client: Client, run: WorkflowHandle[Any, Any]) -> None:
        """Have a run of a lock workflow continue as a new one with the same table, and wait for that.

        The new run stores its table with the present payload key, so a rotation of keys can retire the old one.
        """
        self._ensure_worker(client)
        # A lock workflow answers a cancel by continuing as new.
        await if_found(run.cancel())
        with suppress(WorkflowContinuedAsNewError, WorkflowFailureError):
            await run.result(follow_runs=False)

    def _ensure_worker(self, client: Client) -> Client:
        """Start this process's lock worker for the client's namespace if needed, and return its plugin-free client."""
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
            # The worker outlives the activity that starts it, so it must not inherit that activity's context.
            running = asyncio.create_task(worker.run(), context=Context())
            self._workers[namespace] = _LockWorker(worker, running)
        return self._workers[namespace].worker.client


async def _waits(client: Client) -> list[WaitForEdge]:
    """Who waits for whom, in all shards.

    A shard that does not exist, or does not answer in time, is left out. A deadlock that is missed for that reason is
    found when its waiter asks again.
    """
    queries = [
        client.get_workflow_handle(shard).query(LocksWorkflow.waits, rpc_timeout=timedelta(seconds=1))
        for shard in SHARDS
    ]
    waits: list[WaitForEdge] = []
    for response in await asyncio.gather(*queries, return_exceptions=True):
        if isinstance(response, list):
            waits += response
    return waits


@activity.defn(name=LAST_TABLE)
@attempt_timeout(_ATTEMPT_TIMEOUT)
async def _last_table() -> LockTable:
    """The table of this workflow's last run that had one; a new table if there was none.

    A run may have been closed before it handled a release. A release is harmless to repeat, so all those that were sent
    to that run, or to a later one, are applied again.
    """
    client = activity.client()
    releases: list[LockRelease] = []
    async for run in _earlier_runs(client, activity.info()):
        events = (await run.fetch_history()).events
        for event in events:
            signal = event.workflow_execution_signaled_event_attributes
            if signal.signal_name == RELEASE_LOCKS:
                releases.append(await decode(client.data_converter, signal.input, LockRelease))

        table = await _table_of(client, run, events)
        if table is not None:
            for release in releases:
                table.release(release)
            return table
    return LockTable(id=str(activity.info().workflow_run_id))


async def _table_of(
    client: Client, run: WorkflowHandle[LocksWorkflow, None], events: Sequence[HistoryEvent]
) -> LockTable | None:
    """The table with which a closed run has ended; None if it had no valid one."""
    start = events[0].workflow_execution_started_event_attributes
    if start.original_execution_run_id != run.run_id:
        # A reset has created this run, so its table is out of date.
        return None
    if any(event.HasField("workflow_task_completed_event_attributes") for event in events):
        return await run.query(LocksWorkflow.table)
    # Temporal refuses to query a run that was closed before its first task. Such a run's table is still its input.
    (given,) = await client.data_converter.decode(start.input.payloads)
    return LockTable.model_validate(given) if given else None


async def _earlier_runs(client: Client, info: activity.Info) -> AsyncGenerator[WorkflowHandle[LocksWorkflow, None]]:
    """The closed runs of the calling workflow, the last one first.

    Temporal's list of runs lags. If the last run were missing from it, an older table would pass for the current one.
    So this raises where the list has a gap, and the activity is retried.

    A gap at the end of the list can be recognized. A run gets its table either here, where it waits until it is listed,
    or from a run that has continued as new. So if the last runs are missing, the newest run that is listed shows as
    running, or as continued as new.
    """
    is_complete = False
    try:
        # Running workflows are listed first, so the list has to begin with the calling run.
        async for run in client.list_workflows(f"WorkflowId = '{info.workflow_id}'", page_size=10):
            if run.run_id == info.workflow_run_id:
                is_complete = True
                continue
            if run.status in _NOT_LAST:
                is_complete = False
            if not is_complete:
                break
            yield client.get_workflow_handle(run.id, run_id=run.run_id)
    except RPCError as error:
        # Temporal's time-skipping test server can't list.
        if error.status is RPCStatusCode.UNIMPLEMENTED:
            return
        raise
    if not is_complete:
        raise ApplicationError(
            f"{info.workflow_id} grants no locks, because its last run is not listed. If that was deleted, let the "
            "open sagas end, and then delete all runs with this id",
            # The worker does not log a benign error, and at first the list may only lag.
            category=Category.BENIGN if info.attempt < _LISTED_AT_ATTEMPT else Category.UNSPECIFIED,
        )
