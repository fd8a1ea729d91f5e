"""Takes and releases the locks of a saga's steps, in whichever workflow runs or undoes them."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from itertools import groupby

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import FailureError, is_cancelled_exception

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import Step
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.locks.service import REQUEST_LOCKS
from countermand.saga.locks.table import Answer, Release, Request
from countermand.saga.locks.workflow import ANSWER, RELEASE_LOCKS, shard_of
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
        self._tables: dict[str, str] = {}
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
        """Take the locks of some steps of one execution, all or none.

        Raises:
            ToolBusy: Another saga holds one after ``within``, or this saga has to give way in a deadlock.
        """
        wanted = [step for step in steps if step.call.locks and step not in self._held]
        if not wanted:
            return
        call, left = wanted[0].call, within
        workflow.set_signal_handler(ANSWER, self._receive)
        asked: dict[str, str] = {}
        try:
            for shard, names in _by_shard(wanted).items():
                request = Request(
                    id=str(workflow.uuid4()),
                    owner=f"{call.saga_id}:{call.execution}",
                    workflow_id=workflow.info().workflow_id,
                    user=digest([call.principal.tenant, call.principal.user]),
                    steps=names,
                    at=workflow.now(),
                    until=workflow.now() + left,
                )
                asked[shard], self._step_nos[request.id] = request.id, call.step_no
                answer, left = await self._wait(shard, request, left)
                if answer.state != "granted":
                    holder = saga_id_of(answer.behind)
                    workflow.logger.warning("Saga %s gave up waiting for a lock held by %s", call.saga_id, holder)
                    lock, is_late = answer.lock, answer.state == "waiting"
                    raise ToolBusy.timed_out(lock, within) if is_late else ToolBusy.deadlocked(lock)
                self._tables.setdefault(shard, answer.table)
        except (ToolBusy, asyncio.CancelledError):
            # By request and not by step, so that a recovery keeps the locks that its saga took.
            for shard, request_id in asked.items():
                self._answers.pop(request_id, None)
                self._send(shard, [request_id])
            raise
        self._held.update(wanted)

    def release(self, steps: Iterable[Step]) -> None:
        """Release the locks of some steps, whichever workflow took them, or withdraw their requests.

        A signal takes effect only with the workflow task that sends it, so no lock is released for a lost commit.
        """
        locking = [step for step in steps if step.call.locks and step not in self._released]
        self._released.update(locking)
        for shard, step_keys in _by_shard(locking).items():
            self._send(shard, step_keys)

    async def flush(self) -> None:
        """Wait until all releases are delivered."""
        while self._releasing:
            await uninterrupted(self._releasing.pop())

    def _send(self, shard: str, keys: Iterable[str]) -> None:
        release = Release(keys=tuple(keys), at=workflow.now(), table=self._tables.get(shard, ""))
        self._releasing.append(asyncio.create_task(_release(shard, release)))

    async def _wait(self, shard: str, request: Request, within: timedelta) -> tuple[Answer, timedelta]:
        """The last answer to a request, and the time that is left."""

        def is_decided() -> bool:
            return self._answers[request.id].state != "waiting"

        self._answers[request.id] = Answer(request=request.id, state="waiting")
        # Counted and not read from the clock, which a replay may advance differently around a local activity.
        waited = timedelta()
        while not is_decided():
            self._receive(await _ask(shard, request, self._step_nos[request.id], is_only=len(self._step_nos) == 1))
            if is_decided() or waited >= within:
                break
            pause = min(max(_ASK_AGAIN, waited / 4), within - waited)
            try:
                await workflow.wait_condition(is_decided, timeout=pause, timeout_summary="waits for a lock")
            except TimeoutError:
                waited += pause
        return self._answers.pop(request.id), within - waited

    def _receive(self, answer: Answer) -> None:
        if answer.request in self._answers and self._answers[answer.request].state == "waiting":
            self._answers[answer.request] = answer


def _by_shard(steps: Iterable[Step]) -> dict[str, dict[str, tuple[str, ...]]]:
    """The names of locks by workflow and step key. In this order, two calls can't deadlock with each other."""
    shards: dict[str, dict[str, tuple[str, ...]]] = {}
    for step in steps:
        for shard, names in groupby(sorted(step.call.locks, key=shard_of), shard_of):
            shards.setdefault(shard, {})[step.call.step_key] = tuple(names)
    return dict(sorted(shards.items()))


async def _ask(shard: str, request: Request, step_no: int, *, is_only: bool) -> Answer:
    try:
        return await workflow.execute_local_activity(
            REQUEST_LOCKS,
            args=[shard, request, is_only],
            result_type=Answer,
            activity_id=f"{LOCK}{step_no}",
            start_to_close_timeout=_REQUEST_TIMEOUT,
            retry_policy=_REQUEST_RETRIES,
        )
    except FailureError as error:
        if is_cancelled_exception(error):
            raise asyncio.CancelledError from error
        return Answer(request=request.id, state="waiting", lock=min(request.names), behind="(unknown)")


async def _release(shard: str, release: Release) -> None:
    try:
        await workflow.get_external_workflow_handle(shard).signal(RELEASE_LOCKS, release)
    except FailureError:
        # That workflow is closed. If it can't be started either, a waiter releases them once this saga has ended.
        with suppress(FailureError):
            await workflow.execute_local_activity(
                RELEASE_LOCKS,
                args=[shard, release],
                start_to_close_timeout=_REQUEST_TIMEOUT,
                retry_policy=_REQUEST_RETRIES,
            )
