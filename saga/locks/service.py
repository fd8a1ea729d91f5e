"""The locks: their table, the workflows that keep it, and the activities by which sagas reach those.

Sagas on any task queue share the locks, and none of these queues is sure to have a worker. So the workflows have their
own queue, which a process begins to serve when it first needs a lock.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal
from zlib import crc32

from pydantic import BaseModel
from temporalio import activity, workflow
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

from countermand.saga.history.requests import if_found, update_shared
from countermand.saga.history.runs import holds_locks
from countermand.saga.history.steps import decode
from countermand.saga.model.in_workflow import recorded_answer
from countermand.saga.model.locks import Wait, loses_deadlock
from countermand.saga.model.types import Frozen

LOCKS = "countermand/locks"
"""The task queue of the workflows."""

SHARDS = tuple(f"{LOCKS}/{no}" for no in range(8))
"""The ids of the lock workflows. Changing their number would map the locks of open sagas to the wrong ones."""

ANSWER = "countermand.lock_answer"
"""The signal that ends a saga's wait."""

RELEASE_LOCKS = "countermand.release_locks"
LAST_TABLE = "countermand.last_lock_table"

_MAX_EVENTS = 300
"""After a worker dies, every lock waits until another has replayed the history, which must fit into one task."""

REQUEST_LOCKS = "countermand.request_locks"

_TASK_TIMEOUT = timedelta(seconds=5)
_NOT_LAST = {WorkflowExecutionStatus.RUNNING, WorkflowExecutionStatus.CONTINUED_AS_NEW}
_LISTED_AT_ATTEMPT = 9
"""After 5 seconds, a run that is not listed is no longer explained by the lag of Temporal's visibility."""


# A lock table: who holds what, and who is next. It knows nothing of Temporal.


class Request(Frozen):
    """Asks one table for the locks of some steps, all or none. Repeating it keeps its place in the queue.

    Attributes:
        id: Unique to one wait.
        owner: The saga's execution. Its steps share its locks.
        workflow_id: The workflow that waits: the saga's own, or that of its recovery, revocation or residuals.
        steps: The names of the locks, by step key.
        at: When it was made.
        until: When it stops waiting, unless one of its locks gets another holder before.
        patience: How long it waits for one holder.
        user: A digest of the saga's tenant and user.
        since: When it arrived, in Unix seconds.
        granted: When it got its locks.
    """

    id: str
    owner: str
    workflow_id: str
    steps: dict[str, tuple[str, ...]]
    at: datetime
    until: datetime
    patience: timedelta = timedelta()
    user: str = ""
    since: float = 0
    granted: datetime | None = None

    @property
    def names(self) -> list[str]:
        """The names of all locks that it asks for."""
        return sorted({name for names in self.steps.values() for name in names})


class Release(Frozen):
    """Releases lock requests, named by id or step key. ``table`` is the table that granted them, if known.

    Requests made after ``at``, such as a revocation's, are unaffected. So a release may arrive late, or twice.
    """

    keys: tuple[str, ...]
    at: datetime
    table: str = ""


class Answer(Frozen):
    """The state of a request. Unless it is granted, it waits for ``lock``, behind the workflow ``behind``.

    Attributes:
        place: Its place among the sagas that wait for that lock, from 1.
        left: How long it may still wait; None if the table has not answered.
    """

    request: str
    state: Literal["granted", "waiting", "deadlocked"]
    table: str = ""
    lock: str = ""
    behind: str = ""
    same_user: bool = False
    place: int = 1
    left: timedelta | None = None
    wait: Wait | None = None
    holds: tuple[Request, ...] = ()


class LockTable(BaseModel):
    """Granted and waiting requests by id, in order of arrival. ``id`` stays the same until the table is lost."""

    id: str
    holds: dict[str, Request] = {}
    waiting: dict[str, Request] = {}

    def add(self, request: Request, now: float) -> None:
        """Queue a request, unless it is known."""
        if request.id not in self.holds and request.id not in self.waiting:
            # Without ties, the newest request of a deadlock is never one that another has queued behind.
            since = max([now, *(other.since + 1e-6 for other in self.waiting.values())])
            self.waiting[request.id] = request.model_copy(update={"since": since})

    def release(self, release: Release) -> None:
        """Drop the requests that a release names, and remove the steps that it names from other requests."""
        keys = set(release.keys)
        for requests in (self.holds, self.waiting):
            for request in [request for request in requests.values() if request.at <= release.at]:
                if request.id in keys or request.steps.keys() <= keys:
                    del requests[request.id]
                elif not keys.isdisjoint(request.steps):
                    steps = {key: names for key, names in request.steps.items() if key not in keys}
                    requests[request.id] = request.model_copy(update={"steps": steps})

    def advance(self) -> dict[str, Answer]:
        """Grant what is free. Returns the state of every request that was waiting."""
        queues = defaultdict[str, list[Request]](list)
        ahead: dict[tuple[str, str], list[Request]] = {}
        places: dict[tuple[str, str], int] = {}
        # A saga has one place in a lock's queue. It waits for the first one there, and for the one before it.
        for request in (*self.holds.values(), *self.waiting.values()):
            for name in request.names:
                if (name, request.owner) not in ahead:
                    ahead[name, request.owner] = queues[name][:1] + queues[name][-1:]
                    places[name, request.owner] = len(queues[name])
                    queues[name].append(request)
        answers: dict[str, Answer] = {}
        for request in [*self.waiting.values()]:
            blockers = [(name, other) for name in request.names for other in ahead[name, request.owner]]
            place = max(places[name, request.owner] for name in request.names)
            answers[request.id] = self._decide(request, blockers, place)
        return answers

    def extend_waits(self, now: datetime) -> None:
        """Let each request wait for its ``patience`` from when one of its locks has last got another holder.

        Say six sagas each keep a lock for 12 s. The last waits for a minute, but never 30 s for the same holder.
        """
        first_holds: dict[str, Request] = {}
        for hold in self.holds.values():
            if hold.granted is None:
                self.holds[hold.id] = hold.model_copy(update={"granted": now})
            for name in hold.names:
                first_holds.setdefault(name, self.holds[hold.id])
        for request in self.waiting.values():
            holds = [first_holds[name] for name in request.names if name in first_holds]
            grants = [hold.granted for hold in holds if hold.granted and hold.owner != request.owner]
            if grants and (until := max(grants) + request.patience) > request.until:
                self.waiting[request.id] = request.model_copy(update={"until": until})

    def _decide(self, request: Request, blockers: list[tuple[str, Request]], place: int) -> Answer:
        if not blockers:
            self.holds[request.id] = self.waiting.pop(request.id)
            return Answer(request=request.id, state="granted", table=self.id)
        lock, first = min(blockers, key=lambda blocker: blocker[1].id not in self.holds)
        return Answer(
            request=request.id,
            state="waiting",
            lock=lock,
            behind=first.workflow_id,
            place=place,
            same_user=first.user == request.user,
            wait=Wait(request.since, request.owner, tuple(sorted({other.owner for _, other in blockers}))),
            holds=tuple({other.id: other for _, other in blockers if other.id in self.holds}.values()),
        )


# ``LocksWorkflow`` keeps a lock table. Only the end of a step or of its saga releases a lock, and never a timer.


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
        self._releases: list[Release] = []
        self._waits: list[Wait] = []
        self._unconfirmed: set[str] = set()
        self._answering: set[asyncio.Task[None]] = set()

    @workflow.run
    async def run(self, table: LockTable | None) -> None:
        """Keep the lock table, and continue as a new run whenever the history has grown long."""
        if table := self._valid_table():
            self._advance(table)
        # A cancel only starts a new history.
        with suppress(asyncio.CancelledError):
            length = workflow.info().get_current_history_length
            await workflow.wait_condition(lambda: not self._table or length() > _MAX_EVENTS)
        await workflow.wait_condition(lambda: not self._table or not self._answering)
        kept: LockTable = self._valid_table() or await workflow.execute_local_activity(
            LAST_TABLE,
            result_type=LockTable,
            start_to_close_timeout=timedelta(seconds=10),
            retry_policy=RetryPolicy(timedelta(milliseconds=20), maximum_interval=timedelta(seconds=10)),
            local_retry_threshold=timedelta(seconds=1),
        )
        for release in self._releases:
            _apply(release, kept)
        workflow.continue_as_new(kept)

    @workflow.update(name="countermand.request_locks")
    def request(self, request: Request) -> Answer | None:
        """Answer at once, or with None if there is no table yet. A request that has to wait is granted by a signal."""
        if not (table := self._valid_table()):
            return None
        self._unconfirmed.discard(request.id)
        table.add(request, workflow.time())
        held = Answer(request=request.id, state="granted", table=table.id)
        answer = self._advance(table, asking=request.id).get(request.id, held)
        return _with_time_left(answer, table.waiting.get(request.id) or table.holds[request.id])

    @workflow.signal(name=RELEASE_LOCKS)
    def release(self, release: Release) -> None:
        """Release locks, and withdraw requests."""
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
    def waits(self) -> list[Wait]:
        """List which sagas wait for which, so that deadlocks can be found."""
        return self._waits

    def _valid_table(self) -> LockTable | None:
        """The table, unless a reset has set it back. That can have happened before any workflow task."""
        info = workflow.info()
        question = f"reset before event {info.get_current_history_length()}"
        if self._table and recorded_answer(question, answer=info.run_id != info.original_execution_run_id):
            self._table, self._waits = None, []
        return self._table

    def _advance(self, table: LockTable, asking: str = "") -> dict[str, Answer]:
        table.waiting = {key: one for key, one in table.waiting.items() if one.until > workflow.now() or key == asking}
        answers = table.advance()
        table.extend_waits(workflow.now())
        self._waits = [answer.wait for answer in answers.values() if answer.wait]
        for key, answer in answers.items():
            if answer.state == "granted" and key != asking:
                self._unconfirmed.add(key)
                task = asyncio.create_task(self._answer(table.holds[key], answer))
                self._answering.add(task)
                task.add_done_callback(self._answering.remove)
        return answers

    async def _answer(self, request: Request, answer: Answer) -> None:
        answer = _with_time_left(answer, request)
        try:
            await workflow.get_external_workflow_handle(request.workflow_id).signal(ANSWER, answer)
        except FailureError:
            # The waiter is gone. If it has asked again meanwhile, it may have made its call, which a recovery undoes.
            # After a reset, it may have had this signal from the earlier run.
            if request.id in self._unconfirmed and self._valid_table():
                self.release(Release(keys=(request.id,), at=request.at))
        finally:
            self._unconfirmed.discard(request.id)


def _with_time_left(answer: Answer, request: Request) -> Answer:
    return answer.model_copy(update={"left": max(request.until - workflow.now(), timedelta())})


def _apply(release: Release, table: LockTable) -> None:
    if release.table not in {"", table.id}:
        workflow.logger.error("The locks of %s were lost with a deleted table, and did not protect them", release.keys)
    table.release(release)


class LockService:
    """A process's access to the locks."""

    def __init__(self) -> None:
        self._users = 0
        self._workers: dict[tuple[ServiceClient, str], tuple[Worker, asyncio.Task[None]]] = {}

    @asynccontextmanager
    async def in_use(self) -> AsyncGenerator[None]:
        """Count a saga worker as running during the block. When the last one exits, stop the lock workers."""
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
        """Request locks, first releasing any blocking ones whose sagas have ended.

        ``is_only``: this is the saga's only request, so nobody waits for it, and deadlock detection is skipped.
        """
        client = self._served(activity.client())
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
            answer: Answer | None = await update_shared(client, start, LocksWorkflow.request, request)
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

    async def renew(self, client: Client, run: WorkflowHandle[Any, Any]) -> None:
        """Have a run of a lock workflow continue as a new one with the same table, and wait for that."""
        self._served(client)
        await if_found(run.cancel())
        with suppress(WorkflowContinuedAsNewError, WorkflowFailureError):
            await run.result(follow_runs=False)

    def _served(self, client: Client) -> Client:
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
