"""Takes and releases the locks of a saga's steps, in whichever workflow runs or undoes them."""

import asyncio
import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import groupby

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, FailureError, is_cancelled_exception

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import Step
from countermand.saga.locks.service import ANSWER, RELEASE_LOCKS, REQUEST_LOCKS, Answer, Release, Request, shard_of
from countermand.saga.model.errors import ToolBusy, ToolRefused
from countermand.saga.model.ids import StepKey, saga_id_of
from countermand.saga.model.in_workflow import despite_late_heartbeats, uninterrupted, wait_until
from countermand.saga.model.locks import FIND_ACTION, Action, Earlier, lock_text
from countermand.saga.model.reports import Compensation, LockWait
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject, Outcome

LOCK = "lock:"
"""``lock:<step_no>`` is the id of a request for locks."""

_ASK_AGAIN = timedelta(seconds=2)
"""After this time, the first waiter checks that the holder still exists. The second waits twice as long, and so on.

So a queue that moves gets no such requests, and one that stalls gets about as many as its first waiter sends.
"""

_REQUEST_TIMEOUT = timedelta(seconds=10)
_REQUEST_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=100), maximum_attempts=5)

_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_attempts=4)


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
        """The locks that the workflow is waiting for."""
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

    async def acquire(self, steps: Iterable[Step], within: timedelta, *, used: timedelta = timedelta()) -> None:
        """Take the locks of some steps of one execution, all or none. A part of ``within`` may be ``used`` already.

        Raises:
            ToolBusy: One other saga has kept a lock for ``within``, or this saga has to give way in a deadlock.
        """
        wanted = [step for step in steps if step.call.locks and step not in self._held]
        if not wanted:
            return
        call, left = wanted[0].call, max(within - used, timedelta())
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
                    patience=within,
                )
                asked[shard], self._step_nos[request.id] = request.id, call.step_no
                answer = await self._wait(shard, request, left)
                left = answer.left or timedelta()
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
        self._released.difference_update(wanted)

    def release(self, steps: Iterable[Step]) -> None:
        """Release the locks of some steps, whichever workflow took them, or withdraw their requests.

        A signal takes effect only with the workflow task that sends it, so no lock is released for a lost commit.
        """
        locking = [step for step in steps if step.call.locks and step not in self._released]
        self._released.update(locking)
        self._held.difference_update(locking)
        for shard, step_keys in _by_shard(locking).items():
            self._send(shard, step_keys)

    async def flush(self) -> None:
        """Wait until all releases are delivered."""
        while self._releasing:
            await uninterrupted(self._releasing.pop())

    def _send(self, shard: str, keys: Iterable[str]) -> None:
        release = Release(keys=tuple(keys), at=workflow.now(), table=self._tables.get(shard, ""))
        self._releasing.append(asyncio.create_task(_release(shard, release)))

    async def _wait(self, shard: str, request: Request, within: timedelta) -> Answer:
        """Ask for locks, and wait for the table's signal for as long as the table allows. Return the last answer.

        If the table does not answer, the wait lasts ``within``.
        """

        def is_decided() -> bool:
            return self._answers[request.id].state != "waiting"

        async def ask() -> Answer:
            self._receive(await _ask(shard, request, self._step_nos[request.id], is_only=len(self._step_nos) == 1))
            return self._answers[request.id]

        async def wait_for(left: timedelta, answer: Answer) -> Answer:
            timeout = asyncio.create_task(workflow.sleep(left, summary="waits for a lock"))
            try:
                waited = timedelta()
                while not (is_decided() or timeout.done()):
                    pause = max(_ASK_AGAIN * answer.place, waited / 4)
                    waited += pause
                    await wait_until(lambda: is_decided() or timeout.done(), within=pause, summary="checks the holder")
                    # After the timeout too: the holder may have ended without a release.
                    answer = answer if is_decided() else await ask()
            finally:
                timeout.cancel()
            return answer

        self._answers[request.id] = Answer(request=request.id, state="waiting")
        answer = await ask()
        # By the table's clock, since a replay may advance this workflow's differently around a local activity.
        left = within if answer.left is None else answer.left
        while not is_decided() and left > timedelta():
            answer = await wait_for(left, answer)
            # The table gives more time if the lock has got another holder.
            left = answer.left or timedelta()
        return self._answers.pop(request.id)

    def _receive(self, answer: Answer) -> None:
        if answer.request in self._answers and self._answers[answer.request].state == "waiting":
            self._answers[answer.request] = answer


def _by_shard(steps: Iterable[Step]) -> dict[str, dict[str, tuple[str, ...]]]:
    """Group the steps' lock names by shard and step key. Shards are sorted, so that two calls can't deadlock."""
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


# ``once_per`` in a workflow: whether a call was made before, by this saga or by another.


async def find_earlier(tool: AnyTool, args: JsonObject, tenant: str, steps: Sequence[Step]) -> Earlier:
    """Look up the state of a call's ``once_per`` action, without locking it. Raises ``ToolRefused`` on failure."""
    earlier = await _find_earlier(tool, args, tenant)
    return _among(steps, earlier.name) or earlier


async def claim_or_repeat(step: Step, steps: Sequence[Step]) -> None:
    """Claim a step's ``once_per`` action, or give the step the earlier call's result. The step must hold its lock.

    Raises:
        ToolRefused: The earlier call is undecided, in doubt, or was undone just now.
    """
    earlier = _among(steps, step.action, before=step.no)
    if earlier is None:
        # The policy has not judged a call that was admitted as a repeat, so that one must not be made.
        step.claims = not step.repeated
        claim = StepKey(step.call.saga_id, step.call.execution, step.no) if step.claims else None
        earlier = await _find_earlier(step.tool, step.args, step.call.principal.tenant, claim)
    same = f"a call with the same {', '.join(step.tool.once_per)}"
    if earlier.state == "done":
        step.outcome, step.result, step.repeated = Outcome.DONE, earlier.result, True
    elif earlier.state == "undecided":
        raise ToolBusy(f"busy: the outcome of {same} is not known yet; try again later")
    elif earlier.state == "in_doubt":
        raise ToolRefused(f"not run, because {same} may have had its effect")
    elif step.repeated:
        raise ToolRefused(f"not run: {same} was undone just now; call it again")


def _among(steps: Sequence[Step], name: str, before: int | None = None) -> Earlier | None:
    """Look up an action in the saga's own steps. A later step counts as undecided: ``undo_to`` may undo it alone."""
    for step in steps:
        if step.action == name and step.claims and not step.leaves_no_effect:
            done = step.outcome is Outcome.DONE and step.compensation is Compensation.NONE
            if done and (before is None or step.no < before):
                return Earlier(name=name, state="done", result=step.result)
            return Earlier(name=name, state="undecided")
    return None


async def _find_earlier(tool: AnyTool, args: JsonObject, tenant: str, claim: StepKey | None = None) -> Earlier:
    values: list[str | None] = []
    for name in sorted(tool.once_per):
        if isinstance(value := args.get(name), list | dict):
            raise ToolRefused(f"{name} identifies the action, so it must be a single value")
        values.append(None if value is None else lock_text(value))
    find = partial(
        workflow.execute_activity,
        FIND_ACTION,
        Action(tool=tool.first_name, tenant=tenant, values=digest(json.dumps(values)), claim=claim),
        result_type=Earlier,
        summary=f"was {tool.name} done before?",
        start_to_close_timeout=timedelta(minutes=1),
        retry_policy=_RETRIES,
    )
    try:
        return await despite_late_heartbeats(find)
    except ActivityError as error:
        if is_cancelled_exception(error):
            raise asyncio.CancelledError from error
        # Its text may name another user's saga.
        raise ToolRefused("not run, because the record of earlier calls is not available") from error
