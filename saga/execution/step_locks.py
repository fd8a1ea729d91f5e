"""Takes and releases the locks of a saga's steps, in whichever workflow runs or undoes them.

The locks are rows in a table (``saga/locks``). A saga asks for them through a local activity, until it has them::

    request account:ada     response: "waiting, behind saga run-7"
    request it again        2 s later; the activity checks that run-7 still exists
    request it again        on the signal that run-7 has released the lock; response: "granted"

The second part of the module looks up ``once_per`` actions, whose names are locks too.
"""

import asyncio
import json
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import (
    ActivityError,
    ApplicationError,
    FailureError,
    WorkflowAlreadyStartedError,
    is_cancelled_exception,
)

from countermand.saga.audit.entries import digest
from countermand.saga.execution.activity_scheduling import despite_outage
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
from countermand.saga.model.errors import NoDatabase, ToolBusy, ToolRefused
from countermand.saga.model.ids import UNLOCK, StepId, saga_id_of
from countermand.saga.model.local_activities import run_local_activity
from countermand.saga.model.lock_names import (
    FIND_ACTION,
    OncePerLookup,
    OncePerStatus,
    arguments_in,
    with_stored_names,
)
from countermand.saga.model.reports import CompensationStatus, LockWait
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, JsonObject, Principal, StepContext
from countermand.saga.model.workflow_helpers import despite_late_heartbeats, uninterrupted, wait_until, workflow_logger

LOCK = "lock:"
"""``lock:<step_no>`` is the id of a request for locks."""

_HOLDER_CHECK_INTERVAL = timedelta(seconds=2)
"""After this time, the first waiter checks that the holder still exists. The second waits twice as long, and so on.

So a queue that moves gets no such requests, and one that stalls gets about as many as its first waiter sends.
"""

_ONCE = RetryPolicy(maximum_attempts=1)

_RELEASE_TIMEOUT = timedelta(seconds=3)
"""How long an unavailable database, or a lost worker, may delay the end of a saga."""


_FIND_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_attempts=4)

_NamesByStep = dict[str, tuple[str, ...]]
"""The names of some locks, by the id of the step that needs them."""


@dataclass
class _PendingLockRequest:
    """A request that a step waits for, and its latest response.

    Attributes:
        is_signalled: Whether one of its locks was released since it was last sent.
        is_slow: Whether a local activity got no response in its short time. Regular activities then repeat it.
    """

    request: LockRequest
    step_no: int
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
            grant = await self._wait(request, call)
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

    async def acquire_probe_lock(self, step: SagaStep, name: str, within: timedelta) -> datetime | None:
        """Take the lock at which equal calls take turns (``attribution.py``). Raises ``ToolBusy`` after ``within``.

        Its owner is the step, not the saga. A step waits for no other lock afterwards, so it can't deadlock.

        Returns:
            Until when a lookup may miss the effect of an earlier holder, if it may.
        """
        self._probe_locks[step] = name
        owner = probe_lock_owner(step.call)
        request = _request_for(step.call, {owner: (name,)}, within)
        hidden_for = step.tool.timeout + step.tool.late_window(step.call)
        response = await self._wait(request.model_copy(update={"owner": owner, "hidden_for": hidden_for}), step.call)
        return response.hidden_until

    def release_probe_lock(self, step: SagaStep, *, is_visible: bool = False) -> None:
        """Release a step's probe lock, if it has one. ``is_visible`` says that its probe shows its effect already."""
        # A recovery releases the lock that a terminated saga has taken.
        baseline = step.call.baseline if step.forward.outcome is CallOutcome.UNKNOWN else None
        name = self._probe_locks.get(step, baseline and baseline.lock)
        if name is None:
            return
        self._probe_locks[step] = None
        is_settled = is_visible or step.leaves_no_effect
        # Once a call is done, a late request with its key adds no effect.
        hidden_for = step.tool.visible_within if step.forward.outcome is CallOutcome.DONE else step.window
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

    async def _wait(self, request: LockRequest, call: StepContext) -> LockResponse:
        """Ask for locks until they are granted, and return the grant. Raises ``ToolBusy``."""
        workflow.set_signal_handler(LOCK_IS_FREE, self._lock_is_free)
        pending = _PendingLockRequest(request, call.step_no)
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
    await _ask(pending)
    left_for_outage = pending.request.timeout
    while not pending.is_decided:
        # The time left comes from a response, since a replay may advance this workflow's clock differently around a
        # local activity. There is more time if the lock has got another holder.
        left = pending.response.left
        if pending.response == UNANSWERED:
            left = left_for_outage
            left_for_outage = timedelta()
        if left <= timedelta():
            return
        await _wait_for_grant(pending, left)


async def _wait_for_grant(pending: _PendingLockRequest, within: timedelta) -> None:
    """Repeat a request until it is decided, for up to ``within``.

    It is also repeated without a signal now and then, because a holder that has ended without a release sends none.
    """
    timeout = asyncio.create_task(workflow.sleep(within, summary="waits for a lock"))
    try:
        waited = timedelta()
        while not pending.is_decided and not timeout.done():
            # Each request adds events to the history, so the pauses of a long wait grow.
            first = _HOLDER_CHECK_INTERVAL * pending.response.ahead
            pause = Backoff(first.total_seconds(), factor=1.25).after_waiting(waited)
            waited += pause
            await wait_until(lambda: pending.is_signalled or timeout.done(), within=pause, summary="checks the holder")
            # This asks after the timeout too, so that a call is never refused for a holder that is gone.
            await _ask(pending)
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


def _check_granted(response: LockResponse, call: StepContext, within: timedelta) -> None:
    """Raise ``ToolBusy`` unless the last response to a request grants it."""
    if response.state == "granted":
        return
    if response.state == "unanswered":
        raise ToolBusy("busy: the database of the locks is not available; try again later")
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


# ``once_per`` in a workflow: whether a call was made before, by this saga or by another.


async def find_once_per_status(
    tool: ToolSpec, args: JsonObject, principal: Principal, steps: Sequence[SagaStep], recovery_timeout: timedelta
) -> OncePerStatus:
    """Look up the state of a call's ``once_per`` action, without locking it.

    Raises:
        ToolRefused: The lookup has failed, or the action was done, and its result is not this call's.
    """
    earlier = await _look_up_action(_lookup_of(tool, args, principal, steps), recovery_timeout)
    for step in steps:
        if _id_of(step) == earlier.gone and not step.once_per.is_gone:
            _mark_gone(step, steps)
    # This saga's own steps are more recent than any record of them.
    earlier = _among_own_steps(steps, earlier.name) or earlier
    _check_is_repeat(earlier, tool, args)
    return earlier


def _mark_gone(original: SagaStep, steps: Sequence[SagaStep]) -> None:
    """Record that a step's effect no longer exists. The equal calls that wait behind it can then only be repeats.

    No limit has counted them, because only one of equal calls can have an effect. So they must not make a second one.
    """
    original.once_per.mark_gone()
    for step in steps:
        is_waiting = step.forward.outcome is None and not step.once_per.claims
        is_equal = step.once_per.action == original.once_per.action
        if is_waiting and is_equal and workflow.patched("calls behind a gone effect are repeats"):
            step.once_per.mark_duplicate()


def _check_is_repeat(earlier: OncePerStatus, tool: ToolSpec, args: JsonObject) -> None:
    """Raise ``ToolRefused`` if an action was done, but not as this call asks: a refund of 5 euros is none of 20."""
    if earlier.state == "withheld":
        raise ToolRefused(f"{_same_call(tool)} was made before, and its result is not available to this user")
    has_other_args = earlier.args not in {"", digest(args)}
    if has_other_args and workflow.patched("once_per compares arguments"):
        raise ToolRefused(f"{_same_call(tool)} was made before with other arguments, and stays in effect")


def _same_call(tool: ToolSpec) -> str:
    return f"a call with the same {', '.join(arguments_in(tool.once_per)) or 'user'}"


async def claim_or_repeat(step: SagaStep, steps: Sequence[SagaStep], recovery_timeout: timedelta) -> None:
    """Claim a step's ``once_per`` action, or give the step the earlier call's result. The step must hold its lock.

    Raises:
        ToolRefused: The earlier call is undecided, in doubt, or was undone just now; or this call is not its repeat.
    """
    earlier = _among_own_steps(steps, step.once_per.action, before=step.no)
    if earlier is None:
        step.once_per.claim_unless_duplicate()
        claim = _id_of(step) if step.once_per.claims else None
        lookup = _lookup_of(step.tool, step.args, step.call.principal, steps, claim)
        earlier = await _look_up_action(lookup, recovery_timeout)

    _check_is_repeat(earlier, step.tool, step.args)
    same = _same_call(step.tool)
    if earlier.state == "done":
        step.forward.succeed(earlier.result)
        step.once_per.mark_duplicate()
    elif earlier.state == "undecided":
        raise ToolBusy(f"busy: the outcome of {same} is not known yet; try again later")
    elif earlier.state == "in_doubt":
        raise ToolRefused(f"not run, because {same} may have had its effect")
    elif step.once_per.is_duplicate:
        # The action is free again, but this call was admitted only as a repeat.
        raise ToolRefused(f"not run: {same} was undone just now; call it again")


def _among_own_steps(steps: Sequence[SagaStep], name: str, before: int | None = None) -> OncePerStatus | None:
    """The state of an action that one of the saga's own steps has claimed; None if no such step may have an effect.

    ``before`` is the number of the step that asks. It can't reuse the result of a later step, which a rollback
    undoes first.
    """
    for step in steps:
        # A step that has only reused a result has no claim, and one that was refused or undone has freed the action.
        if step.once_per.action != name or not step.once_per.claims or step.leaves_no_effect or step.once_per.is_gone:
            continue
        is_done = step.forward.outcome is CallOutcome.DONE and step.undo.status is CompensationStatus.NONE
        is_earlier = before is None or step.no < before
        if is_done and is_earlier:
            return OncePerStatus(name=name, state="done", result=step.forward.result, args=digest(step.args))
        return OncePerStatus(name=name, state="undecided")
    return None


def _digest_of_action(tool: ToolSpec, args: JsonObject, principal: Principal) -> str:
    """The digest of the arguments that identify a ``once_per`` action. Raises ``ToolRefused`` for a list or object."""
    for name in arguments_in(tool.once_per):
        if isinstance(args.get(name), list | dict):
            raise ToolRefused(f"{name} identifies the action, so it must be a single value")
    return digest(json.dumps(tool.action_of(args, principal)))


def _id_of(step: SagaStep) -> StepId:
    return StepId(step.call.saga_id, step.call.execution, step.no)


def _lookup_of(
    tool: ToolSpec, args: JsonObject, principal: Principal, steps: Sequence[SagaStep], claim: StepId | None = None
) -> OncePerLookup:
    """The lookup of a call's action. With ``claim``, it also claims the action for that step if it is free."""
    values = _digest_of_action(tool, args, principal)
    claimants = [step for step in steps if step.once_per.claims and step.tool.first_name == tool.first_name]
    equal = [step for step in claimants if _digest_of_action(step.tool, step.args, principal) == values]
    return OncePerLookup(
        tool=tool.first_name,
        tenant=principal.tenant,
        user=principal.user,
        values=values,
        claim=claim,
        finished=tuple(_id_of(step) for step in equal if step.is_finished),
    )


async def _look_up_action(lookup: OncePerLookup, recovery_timeout: timedelta) -> OncePerStatus:
    """Look up an action in the records of all sagas, and wait for as long as its effect may only be hidden."""
    find = partial(
        workflow.execute_activity,
        FIND_ACTION,
        lookup,
        result_type=OncePerStatus,
        summary=f"was {lookup.tool} done before?",
        start_to_close_timeout=timedelta(minutes=1),
        retry_policy=_FIND_RETRIES,
    )
    try:
        while True:
            status: OncePerStatus = await despite_outage(partial(despite_late_heartbeats, find), recovery_timeout)
            if status.look_again_in is None:
                return status
            await workflow.sleep(status.look_again_in, summary="the earlier effect may be hidden")
    except ActivityError as error:
        if is_cancelled_exception(error):
            raise asyncio.CancelledError from error
        # The error's own text is left out, because it may name another user's saga.
        raise ToolRefused("the record of earlier calls, or their provider, is not available") from error
