"""``once_per`` in a workflow: whether a call was made before, by this saga or by another."""

import asyncio
import json
from collections.abc import Sequence
from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, is_cancelled_exception

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import Step
from countermand.saga.model.errors import ToolBusy, ToolRefused
from countermand.saga.model.idempotency_keys import StepKey
from countermand.saga.model.lock_names import lock_text
from countermand.saga.model.once import FIND_ACTION, Action, Earlier
from countermand.saga.model.reports import Compensation
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject, Outcome

_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_attempts=4)


async def find_earlier(tool: AnyTool, args: JsonObject, tenant: str, steps: Sequence[Step]) -> Earlier:
    """What is known of a call's action now, without its lock. Raises ``ToolRefused`` if that can't be found out."""
    earlier = await _ask(tool, args, tenant)
    return _among(steps, earlier.name) or earlier


async def claim_or_repeat(step: Step, steps: Sequence[Step]) -> None:
    """Holding its lock, give a step the result of the earlier call, or else the right to make its own.

    Raises:
        ToolRefused: It gets neither.
    """
    earlier = _among(steps, step.action, before=step.no)
    if earlier is None:
        # The policy has not judged a call that was admitted as a repeat, so that one must not be made.
        step.claims = not step.repeated
        claim = StepKey(step.call.saga_id, step.call.execution, step.no) if step.claims else None
        earlier = await _ask(step.tool, step.args, step.call.principal.tenant, claim)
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
    """What the saga's own steps say. A step can't rely on a later one, which ``undo_to`` may undo without it."""
    for step in steps:
        if step.action == name and step.claims and not step.settled:
            done = step.outcome is Outcome.DONE and step.compensation is Compensation.NONE
            if done and (before is None or step.no < before):
                return Earlier(name=name, state="done", result=step.result)
            return Earlier(name=name, state="undecided")
    return None


async def _ask(tool: AnyTool, args: JsonObject, tenant: str, claim: StepKey | None = None) -> Earlier:
    values: list[str | None] = []
    for name in sorted(tool.once_per):
        if isinstance(value := args.get(name), list | dict):
            raise ToolRefused(f"{name} identifies the action, so it must be a single value")
        values.append(None if value is None else lock_text(value))
    try:
        return await workflow.execute_activity(
            FIND_ACTION,
            Action(tool=tool.name, tenant=tenant, values=digest(json.dumps(values)), claim=claim),
            result_type=Earlier,
            summary=f"was {tool.name} done before?",
            start_to_close_timeout=timedelta(minutes=1),
            heartbeat_timeout=HEARTBEAT_TIMEOUT,
            retry_policy=_RETRIES,
        )
    except ActivityError as error:
        if is_cancelled_exception(error):
            raise asyncio.CancelledError from error
        # Its text may name another user's saga.
        raise ToolRefused("not run, because the record of earlier calls is not available") from error
