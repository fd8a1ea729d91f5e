"""``LocksWorkflow`` keeps the lock table. It has no timer: only the end of a step or of its saga releases a lock."""

import asyncio
from contextlib import suppress

from temporalio import workflow
from temporalio.exceptions import FailureError

from countermand.saga.locks.table import Answer, Hold, LockTable, Request

LOCKS = "countermand/locks"
"""The workflow's id, and its task queue."""

ANSWER = "countermand.lock_answer"
"""The signal that ends a saga's wait."""

_MAX_EVENTS = 300
"""After a worker dies, every lock waits until another has replayed the history, which must fit into one task."""


@workflow.defn(name="LocksWorkflow")
class LocksWorkflow:
    """The locks of all sagas in a namespace; one table, so that it sees every deadlock."""

    @workflow.init
    def __init__(self, table: LockTable) -> None:
        self._table = table
        self._unconfirmed: set[str] = set()
        self._answering: set[asyncio.Task[None]] = set()

    @workflow.run
    async def run(self, table: LockTable) -> None:
        """Run forever."""
        # A cancel must not release every lock.
        with suppress(asyncio.CancelledError):
            await workflow.wait_condition(lambda: workflow.info().get_current_history_length() > _MAX_EVENTS)
        await workflow.wait_condition(lambda: not self._answering and workflow.all_handlers_finished())
        workflow.continue_as_new(table)

    @workflow.update(name="countermand.request_locks")
    def request(self, request: Request) -> Answer:
        """Answer at once. A request that has to wait gets its last answer as a signal."""
        self._unconfirmed.discard(request.id)
        self._table.waiting[request.id] = request
        return self._advance(asking=request.id)[request.id]

    @workflow.signal(name="countermand.release_locks")
    def release(self, step_keys: list[str]) -> None:
        """Release the locks of some steps, and withdraw their requests."""
        self._table.release(step_keys)
        self._advance()

    @workflow.signal(name="countermand.release_abandoned")
    def release_abandoned(self, holds: list[Hold]) -> None:
        """Release the holds of sagas that have ended, unless a revocation has taken them over since."""
        self.release([hold.step_key for hold in holds if self._table.holds.get(hold.step_key) == hold])

    @workflow.query(name="countermand.locks")
    def table(self) -> LockTable:
        """All holds and waiting requests."""
        return self._table

    def _advance(self, asking: str = "") -> dict[str, Answer]:
        waiting = self._table.waiting.items()
        self._table.waiting = {
            key: request for key, request in waiting if request.until > workflow.now() or key == asking
        }
        answers = self._table.advance()
        for request, answer in answers:
            if answer.state != "waiting" and request.id != asking:
                self._unconfirmed.add(request.id)
                task = asyncio.create_task(self._answer(request, answer))
                self._answering.add(task)
                task.add_done_callback(self._answering.remove)
        return {request.id: answer for request, answer in answers}

    async def _answer(self, request: Request, answer: Answer) -> None:
        try:
            await workflow.get_external_workflow_handle(request.workflow_id).signal(ANSWER, answer)
        except FailureError:
            # The waiter is gone. If it has asked again meanwhile, it may have made its call, which a recovery undoes.
            if request.id in self._unconfirmed:
                holds = (self._table.holds.get(key) for key in request.steps)
                self.release([hold.step_key for hold in holds if hold and hold.workflow_id == request.workflow_id])
        finally:
            self._unconfirmed.discard(request.id)
