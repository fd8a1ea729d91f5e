"""Finds out in a workflow whether a step's ``once_per`` action was done before, by this saga or by another.

The name of an action is also a lock (``step_locks``), so only one saga at a time can claim it.
"""

import asyncio
import json
from collections.abc import Sequence
from datetime import timedelta
from functools import partial

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import (
    ActivityError,
    ApplicationError,
    is_cancelled_exception,
)

from countermand.saga.audit.entries import digest
from countermand.saga.execution.activity_scheduling import despite_outage
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.errors import NO_ROOM, DiskFull, ToolBusy, ToolRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.ids import StepId
from countermand.saga.model.lock_names import (
    FIND_ACTION,
    OncePerLookup,
    OncePerStatus,
    arguments_in,
)
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, JsonObject, Principal
from countermand.saga.model.workflow_helpers import despite_late_heartbeats

_FIND_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_attempts=4)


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
        is_waiting = step.outcome is None and not step.once_per.claims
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
        is_done = step.outcome is CallOutcome.DONE and step.record.compensation is CompensationStatus.NONE
        is_earlier = before is None or step.no < before
        if is_done and is_earlier:
            return OncePerStatus(name=name, state="done", result=step.record.result, args=digest(step.args))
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
        if isinstance(error.cause, ApplicationError) and error.cause.type == DiskFull.__name__:
            raise ToolRefused(for_developer(NO_ROOM, error.cause.message)) from error
        # The error's own text is left out, because it may name another user's saga.
        raise ToolRefused("the record of earlier calls, or their provider, is not available") from error
