"""Takes and releases the locks of a saga's steps, in whichever workflow runs or undoes them."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import FailureError, is_cancelled_exception

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import Step
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.locks.service import REQUEST_LOCKS
from countermand.saga.locks.table import Answer, Request
from countermand.saga.locks.workflow import ANSWER, LOCKS, LocksWorkflow
from countermand.saga.model.errors import ToolBusy
from countermand.saga.model.reports import LockWait
from countermand.saga.model.workflow_ids import saga_id_of

LOCK = "lock:"
"""``lock:<step_no>`` is the id of a request for locks."""

_ASK_AGAIN = timedelta(seconds=2)
"""The shortest time after which a waiter checks that the holder still exists."""

_REQUEST_TIMEOUT = timedelta(seconds=10)
_REQUEST_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=100), maximum_attempts=5)


class StepLocks:
    """The locks of one workflow. Steps without locks add nothing to its history."""

    def __init__(self) -> None:
        self._held: set[Step] = set()
        self._released: set[Step] = set()
        self._answers: dict[str, Answer] = {}
        self._step_nos: dict[str, int] = {}
        self._releasing: list[asyncio.Task[None]] = []

    @property
    def waits(self) -> tuple[LockWait, ...]:
        """The locks that it waits for now."""
        waiting = (answer for answer in self._answers.values() if answer.state == "waiting" and answer.lock)
        return tuple(
            LockWait(
                step_no=self._step_nos[answer.request],
                lock=answer.lock,
                holder=saga_id_of(answer.behind),
                same_user=answer.same_user,
            )
            for answer in waiting
        )

    async def acquire(self, steps: Iterable[Step], within: timedelta) -> None:
        """Take the locks of some steps of one execution, all at once.

        Raises:
            ToolBusy: Another saga holds one after ``within``, or this saga has to give way in a deadlock.
        """
        wanted = [step for step in steps if step.call.locks and step not in self._held]
        if not wanted:
            return
        call, workflow_id = wanted[0].call, workflow.info().workflow_id
        request = Request(
            id=f"{workflow_id}:{call.execution}:{len(self._step_nos)}",
            owner=f"{call.saga_id}:{call.execution}",
            workflow_id=workflow_id,
            user=digest([call.principal.tenant, call.principal.user]),
            steps={step.call.step_key: step.call.locks for step in wanted},
            until=workflow.now() + within,
        )
        self._step_nos[request.id] = call.step_no
        workflow.set_signal_handler(ANSWER, self._receive)
        self._answers[request.id] = Answer(request=request.id, state="waiting")
        try:
            answer = await self._wait(request, within)
        finally:
            del self._answers[request.id]
        if answer.state != "granted":
            workflow.logger.warning(
                "Saga %s gave up waiting for a lock held by %s", call.saga_id, saga_id_of(answer.behind)
            )
        if answer.state == "deadlocked":
            raise ToolBusy.deadlocked(answer.lock)
        if answer.state == "waiting":
            raise ToolBusy.timed_out(answer.lock, within)
        self._held.update(wanted)

    def release(self, steps: Iterable[Step]) -> None:
        """Release the locks of some steps, whichever workflow took them, or withdraw their requests.

        A signal takes effect only with the workflow task that sends it, so no lock is released for a lost commit.
        """
        if locking := [step for step in steps if step.call.locks and step not in self._released]:
            self._released.update(locking)
            self._releasing.append(asyncio.create_task(_send_release(locking)))

    async def flush(self) -> None:
        """Wait until all releases are delivered."""
        while self._releasing:
            await uninterrupted(self._releasing.pop())

    async def _wait(self, request: Request, within: timedelta) -> Answer:
        def is_decided() -> bool:
            return self._answers[request.id].state != "waiting"

        # Counted and not read from the clock, which a replay may advance differently around a local activity.
        waited = timedelta()
        while not is_decided():
            self._receive(await _ask(request, self._step_nos[request.id]))
            if is_decided() or waited >= within:
                break
            pause = min(max(_ASK_AGAIN, waited / 4), within - waited)
            with suppress(TimeoutError):
                await workflow.wait_condition(is_decided, timeout=pause, timeout_summary="waits for a lock")
            waited += pause
        return self._answers[request.id]

    def _receive(self, answer: Answer) -> None:
        if answer.request in self._answers and self._answers[answer.request].state == "waiting":
            self._answers[answer.request] = answer


async def _ask(request: Request, step_no: int) -> Answer:
    try:
        return await workflow.execute_local_activity(
            REQUEST_LOCKS,
            request,
            result_type=Answer,
            activity_id=f"{LOCK}{step_no}",
            start_to_close_timeout=_REQUEST_TIMEOUT,
            retry_policy=_REQUEST_RETRIES,
        )
    except FailureError as error:
        if is_cancelled_exception(error):
            raise asyncio.CancelledError from error
        return Answer(request=request.id, state="waiting", lock=min(request.names), behind="(unknown)")


async def _send_release(steps: Sequence[Step]) -> None:
    # Without that workflow there are no locks.
    with suppress(FailureError):
        keys = [step.call.step_key for step in steps]
        await workflow.get_external_workflow_handle(LOCKS).signal(LocksWorkflow.release, keys)
