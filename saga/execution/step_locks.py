"""Takes and releases the locks of a saga's steps, in whichever workflow runs or undoes them.

The locks are rows in a table (``saga/locks``). A saga asks for them through a local activity, until it has them::

    request account:ada     response: "waiting, behind saga run-7"
    request it again        2 s later; the activity checks that run-7 still exists
    request it again        on the signal that run-7 has released the lock; response: "granted"
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import (
    ActivityError,
    ApplicationError,
    FailureError,
    WorkflowAlreadyStartedError,
    is_cancelled_exception,
)

from countermand.saga.execution.step import SagaStep
from countermand.saga.locks.messages import (
    LOCK_IS_FREE,
    RELEASE_LOCKS,
    REQUEST_LOCKS,
    REQUEST_TIMEOUT,
    UNANSWERED,
    LockRelease,
    LockRequest,
    LockResponse,
    lock_owner,
    probe_lock_owner,
    user_digest,
)
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import RETRY_ACTIVITY, RetryActivityInput
from countermand.saga.model.errors import NO_ROOM, NoDatabase, ToolBusy
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.ids import UNLOCK, saga_id_of
from countermand.saga.model.local_activities import run_local_activity
from countermand.saga.model.lock_names import (
    with_stored_names,
)
from countermand.saga.model.reports import LockWait
from countermand.saga.model.types import CallOutcome, StepContext
from countermand.saga.model.workflow_helpers import uninterrupted, wait_until, workflow_logger

LOCK = "lock:"
"""``lock:<step_no>`` is the id of a request for locks."""

_HOLDER_CHECK_INTERVAL = timedelta(seconds=2)
"""After this time, the first waiter checks that the holder still exists. The second waits twice as long, and so on.

So a queue that moves gets no such requests, and one that stalls gets about as many as its first waiter sends.
"""

_ONCE = RetryPolicy(maximum_attempts=1)

_RELEASE_TIMEOUT = timedelta(seconds=3)
"""How long an unavailable database, or a lost worker, may delay the end of a saga."""

_NO_RESPONSE = "busy: the database of the locks is not available; try again later"

_NamesByStep = dict[str, tuple[str, ...]]
"""The names of some locks, by the id of the step that needs them."""


@dataclass
class _PendingLockRequest:
    """A request that a step waits for, and its latest response.

    Attributes:
        outage_timeout: How long it waits for a database that does not respond.
        is_signalled: Whether one of its locks was released since it was last sent.
        is_slow: Whether a local activity got no response in its short time. Regular activities then repeat it.
    """

    request: LockRequest
    step_no: int
    outage_timeout: timedelta
    response: LockResponse = UNANSWERED
    is_signalled: bool = False
    is_slow: bool = False

    @property
    def is_decided(self) -> bool:
        """Whether the request was granted, or has lost a deadlock."""
        return self.response.state in {"granted", "deadlocked"}


class StepLocks:
    """The locks of one workflow. Steps without locks add nothing to its history."""

    def __init__(self) -> None:
        self._held: set[SagaStep] = set()
        self._released: set[SagaStep] = set()
        # The probe lock that each step holds or waits for; None once it is released.
        self._probe_locks: dict[SagaStep, str | None] = {}
        # The requests that are being waited for, by their ids.
        self._open: dict[str, _PendingLockRequest] = {}
        self._releasing: list[asyncio.Task[None]] = []

    @property
    def waits(self) -> tuple[LockWait, ...]:
        """The locks that the workflow is waiting for."""
        waits: list[LockWait] = []
        for pending in self._open.values():
            response = pending.response
            if response.state == "waiting":
                holder = saga_id_of(response.behind)
                waits.append(
                    LockWait(step_no=pending.step_no, lock=response.lock, holder=holder, same_user=response.same_user)
                )
        return tuple(waits)

    async def acquire(self, steps: Iterable[SagaStep], within: timedelta, *, used: timedelta = timedelta()) -> None:
        """Take the locks of some steps of one execution, all or none.

        Args:
            steps: The steps. Those that hold their locks already are skipped.
            within: How long to wait for any one holder.
            used: The part of ``within`` that the call has spent waiting in its own process.

        Raises:
            ToolBusy: One other saga has kept a lock for ``within``, an earlier request may land for longer than
                that, this saga has to give way in a deadlock, or the database is unavailable.
        """
        wanted = [step for step in steps if step.call.locks and step not in self._held]
        if not wanted:
            return
        call = wanted[0].call
        names = {step.call.step_id: step.call.locks for step in wanted}
        # A lock that this saga no longer needs could make the request look like a deadlock.
        await workflow.wait_condition(self._has_delivered_releases)

        request = _request_for(call, names, within).model_copy(update={"waited": used})
        try:
            grant = await self._wait(request, call, outage_timeout=within)
            await _outwait_late_request(max([grant.left, *self._own_late_requests(wanted)]), within - used)
        except ToolBusy, asyncio.CancelledError:
            # This releases by request, and not by step. Say a recovery asks for the locks of a terminated saga's step,
            # and fails. A release by step would also free the locks that the saga itself took, before their undo.
            self._send_release(LockRelease(keys=(request.id,), at=workflow.now()))
            raise
        self._held.update(wanted)
        self._released.difference_update(wanted)

    def _own_late_requests(self, wanted: Sequence[SagaStep]) -> list[timedelta]:
        """For how long this saga's unconfirmed updates may still overwrite what some steps are about to set."""
        names = {name for step in wanted for name in step.call.locks}
        updates = [step for step in self._held if step.is_unconfirmed_update and not names.isdisjoint(step.call.locks)]
        return [until - workflow.now() for step in updates if (until := step.request_lands_until)]

    def release(self, steps: Iterable[SagaStep]) -> None:
        """Release the locks of some steps, whichever workflow took them, or withdraw their requests.

        If a request may still land, the release says until when, and the next holder waits for that.
        """
        locking = [step for step in steps if step.call.locks and step not in self._released]
        if not locking:
            return
        hidden_until = {
            name: until for step in locking if (until := step.request_lands_until) for name in step.call.locks
        }
        self._released.update(locking)
        self._held.difference_update(locking)
        # The saga's own earlier undos have to wait too, so they ask for those locks again.
        self._held = {step for step in self._held if hidden_until.keys().isdisjoint(step.call.locks)}
        keys = tuple(step.call.step_id for step in locking)
        self._send_release(LockRelease(keys=keys, at=workflow.now(), hidden_until=hidden_until))

    def wants_probe_lock(self, name: str) -> bool:
        """Whether a step of this workflow holds a probe lock, or waits for it."""
        return name in self._probe_locks.values()

    async def acquire_probe_lock(
        self, step: SagaStep, name: str, *, within: timedelta, outage_timeout: timedelta
    ) -> datetime | None:
        """Take the lock at which equal calls take turns (``attribution.py``).

        Its owner is the step, not the saga. A step waits for no other lock afterwards, so it can't deadlock.

        Returns:
            Until when a lookup may miss the effect of an earlier holder, if it may.

        Raises:
            ToolBusy: One holder has kept the lock for ``within``, or the database is down for ``outage_timeout``.
        """
        self._probe_locks[step] = name
        owner = probe_lock_owner(step.call)
        request = _request_for(step.call, {owner: (name,)}, within)
        hidden_for = step.tool.timeout + step.tool.late_window(step.call)
        request = request.model_copy(update={"owner": owner, "hidden_for": hidden_for})
        response = await self._wait(request, step.call, outage_timeout=outage_timeout)
        return response.hidden_until

    def release_probe_lock(self, step: SagaStep, *, is_visible: bool = False) -> None:
        """Release a step's probe lock, if it has one. ``is_visible`` says that its probe shows its effect already."""
        # A recovery releases the lock that a terminated saga has taken.
        baseline = step.call.baseline if step.outcome is CallOutcome.UNKNOWN else None
        name = self._probe_locks.get(step, baseline and baseline.lock)
        if name is None:
            return
        self._probe_locks[step] = None
        is_settled = is_visible or step.leaves_no_effect
        # Once a call is done, a late request with its key adds no effect.
        hidden_for = step.tool.visible_within if step.outcome is CallOutcome.DONE else step.window
        hidden_until = {} if is_settled else {name: workflow.now() + hidden_for}
        self._send_release(
            LockRelease(keys=(probe_lock_owner(step.call),), at=workflow.now(), hidden_until=hidden_until)
        )

    async def flush(self) -> None:
        """Wait until all releases are delivered."""
        while self._releasing:
            await uninterrupted(self._releasing.pop())

    def _send_release(self, release: LockRelease) -> None:
        self._releasing.append(asyncio.create_task(_release(release)))

    def _has_delivered_releases(self) -> bool:
        return all(task.done() for task in self._releasing)

    async def _wait(self, request: LockRequest, call: StepContext, *, outage_timeout: timedelta) -> LockResponse:
        """Ask for locks until they are granted, and return the grant. Raises ``ToolBusy``."""
        workflow.set_signal_handler(LOCK_IS_FREE, self._lock_is_free)
        pending = _PendingLockRequest(request, call.step_no, outage_timeout)
        self._open[request.id] = pending
        try:
            await _wait_for_decision(pending)
        finally:
            del self._open[request.id]
        _check_granted(pending.response, call, request.timeout)
        return pending.response

    def _lock_is_free(self, request_id: str) -> None:
        if pending := self._open.get(request_id):
            pending.is_signalled = True


def _request_for(call: StepContext, names: _NamesByStep, timeout: timedelta) -> LockRequest:
    """A new request for locks, on behalf of the saga of ``call``."""
    return LockRequest(
        id=str(workflow.uuid4()),
        owner=lock_owner(call),
        workflow_id=workflow.info().workflow_id,
        user=user_digest(call.principal),
        steps=names,
        at=workflow.now(),
        timeout=timeout,
    )


async def _wait_for_decision(pending: _PendingLockRequest) -> None:
    """Repeat a request until it is decided, or has waited for its timeout: for one holder, or for the database."""
    await _ask_despite_outage(pending)
    left_for_outage = pending.request.timeout
    while not pending.is_decided:
        # The time left comes from a response, since a replay may advance this workflow's clock differently around a
        # local activity. There is more time if the lock has got another holder.
        left = pending.response.left
        if not pending.response.is_answered:
            left = left_for_outage
            left_for_outage = timedelta()
        if left <= timedelta():
            return
        await _repeat(_ask_despite_outage, pending, until=lambda: pending.is_decided, within=left)


async def _ask_despite_outage(pending: _PendingLockRequest) -> None:
    """Send a request. Raises ``ToolBusy`` if the database is down for an ``outage_timeout`` shorter than its own.

    Say a call would wait 25 minutes for an equal one. Each outage in that time still gets only 30 seconds.
    """
    await _ask(pending)
    ends_sooner = not pending.response.is_answered and pending.outage_timeout < pending.request.timeout
    if ends_sooner and workflow.patched("an outage of the locks has its own deadline"):
        await _repeat(_ask, pending, until=lambda: pending.response.is_answered, within=pending.outage_timeout)
        _check_answered(pending.response)


async def _repeat(
    ask: Callable[[_PendingLockRequest], Awaitable[None]],
    pending: _PendingLockRequest,
    *,
    until: Callable[[], bool],
    within: timedelta,
) -> None:
    """Repeat a request until a condition holds, for up to ``within``.

    It is also repeated without a signal now and then, because a holder that has ended without a release sends none.
    """
    timeout = asyncio.create_task(workflow.sleep(within, summary="waits for a lock"))
    try:
        waited = timedelta()
        while not until() and not timeout.done():
            # Each request adds events to the history, so the pauses of a long wait grow.
            first = _HOLDER_CHECK_INTERVAL * pending.response.ahead
            pause = Backoff(first.total_seconds(), factor=1.25).after_waiting(waited)
            waited += pause
            await wait_until(lambda: pending.is_signalled or timeout.done(), within=pause, summary="checks the holder")
            # This asks after the timeout too, so that a call is never refused for a holder that is gone.
            await ask(pending)
    finally:
        timeout.cancel()


async def _ask(pending: _PendingLockRequest) -> None:
    """Send a request, for the first time or again, and record the response."""
    pending.is_signalled = False
    args = [pending.request, workflow.now()]
    if not pending.is_slow:
        activity_id = f"{LOCK}{pending.step_no}"
        pending.response = await _response_of(
            run_local_activity(
                REQUEST_LOCKS, *args, result_type=LockResponse, activity_id=activity_id, retry_policy=_ONCE
            )
        )
        pending.is_slow = pending.response == UNANSWERED
    if pending.is_slow:
        pending.response = await _response_of(
            workflow.execute_activity(
                REQUEST_LOCKS,
                args=args,
                result_type=LockResponse,
                start_to_close_timeout=REQUEST_TIMEOUT,
                retry_policy=_ONCE,
            )
        )


async def _response_of(asking: Awaitable[LockResponse]) -> LockResponse:
    try:
        return await asking
    except FailureError as error:
        if is_cancelled_exception(error):
            raise asyncio.CancelledError from error
        reason = error.cause or error
        if isinstance(reason, ApplicationError) and reason.type == NoDatabase.__name__:
            raise ToolBusy(reason.message) from error
        return UNANSWERED


def _check_answered(response: LockResponse) -> None:
    if response.full_disk:
        raise ToolBusy(for_developer(NO_ROOM, response.full_disk))
    if not response.is_answered:
        raise ToolBusy(_NO_RESPONSE)


def _check_granted(response: LockResponse, call: StepContext, within: timedelta) -> None:
    """Raise ``ToolBusy`` unless the last response to a request grants it."""
    if response.state == "granted":
        return
    _check_answered(response)
    # Only the log names the holder. A model reads the error, and the holder may be another user's saga.
    workflow_logger.warning(
        "saga %s gave up waiting for a lock that saga %s holds: finish or stop that one, or let the tool's locks= "
        "name only the object that it changes",
        call.saga_id,
        saga_id_of(response.behind),
    )
    lock = with_stored_names(response.lock, call.principal)
    if response.state == "waiting":
        raise ToolBusy.timed_out(lock, within)
    raise ToolBusy.deadlocked(lock)


async def _outwait_late_request(left: timedelta, within: timedelta) -> None:
    """Wait until no earlier request can land any more. Raises ``ToolBusy`` if that takes over ``within``."""
    if left <= timedelta():
        return
    if left > within:
        raise ToolBusy.after_unanswered_request(left)
    await workflow.sleep(left, summary="an earlier request may still land")


async def _release(release: LockRelease) -> None:
    """Release locks with one activity. If it fails, a workflow that outlives this one retries it.

    Not as a local activity: if the workflow task that commits a saga were lost, its rollback would have no locks.
    """
    try:
        await workflow.execute_activity(
            RELEASE_LOCKS,
            release,
            start_to_close_timeout=_RELEASE_TIMEOUT,
            retry_policy=_ONCE,
        )
    except ActivityError:
        # The run before a reset may have started it.
        with suppress(WorkflowAlreadyStartedError):
            await workflow.start_child_workflow(
                RETRY_ACTIVITY,
                RetryActivityInput(activity=RELEASE_LOCKS, args=(release,)),
                id=f"{UNLOCK}{workflow.uuid4()}",
                parent_close_policy=workflow.ParentClosePolicy.ABANDON,
            )
