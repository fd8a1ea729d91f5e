"""``LocksWorkflow`` keeps a lock table. Only the end of a step or of its saga releases a lock, and never a timer."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from zlib import crc32

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import FailureError

from countermand.saga.locks.table import Answer, LockTable, Release, Request
from countermand.saga.model.recorded_answers import recorded_answer
from countermand.saga.model.wait_graph import Wait

LOCKS = "countermand/locks"
"""The task queue of the workflows."""

SHARDS = tuple(f"{LOCKS}/{no}" for no in range(8))
"""Their ids. With another number of them, the locks of open sagas would be looked for in the wrong place."""

ANSWER = "countermand.lock_answer"
"""The signal that ends a saga's wait."""

RELEASE_LOCKS = "countermand.release_locks"
LAST_TABLE = "countermand.last_lock_table"

_MAX_EVENTS = 300
"""After a worker dies, every lock waits until another has replayed the history, which must fit into one task."""


def shard_of(name: str) -> str:
    """The id of the workflow that keeps a lock."""
    return SHARDS[crc32(name.encode(errors="replace")) % len(SHARDS)]


@workflow.defn(name="LocksWorkflow")
class LocksWorkflow:
    """A share of a namespace's locks.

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
        """Run forever."""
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
        return self._advance(table, asking=request.id).get(request.id, held)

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
        """Who waits for whom."""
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
        self._waits = [answer.wait for answer in answers.values() if answer.wait]
        for key, answer in answers.items():
            if answer.state == "granted" and key != asking:
                self._unconfirmed.add(key)
                task = asyncio.create_task(self._answer(table.holds[key], answer))
                self._answering.add(task)
                task.add_done_callback(self._answering.remove)
        return answers

    async def _answer(self, request: Request, answer: Answer) -> None:
        try:
            await workflow.get_external_workflow_handle(request.workflow_id).signal(ANSWER, answer)
        except FailureError:
            # The waiter is gone. If it has asked again meanwhile, it may have made its call, which a recovery undoes.
            # After a reset, it may have had this signal from the earlier run.
            if request.id in self._unconfirmed and self._valid_table():
                self.release(Release(keys=(request.id,), at=request.at))
        finally:
            self._unconfirmed.discard(request.id)


def _apply(release: Release, table: LockTable) -> None:
    if release.table not in {"", table.id}:
        workflow.logger.error("The locks of %s were lost with a deleted table, and did not protect them", release.keys)
    table.release(release)
