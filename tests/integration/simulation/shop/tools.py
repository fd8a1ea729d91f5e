"""The shop's tool, declared with the public decorators."""

from datetime import timedelta
from functools import cache, partial
from typing import Any, Literal

import httpx
from temporalio import activity

from countermand import (
    Call,
    Failed,
    Matches,
    ProbeResult,
    StepContext,
    ToolRefused,
    UndoResult,
    compensable,
    irreversible,
    read_only,
)
from countermand.saga.model.activity_inputs import STEP
from countermand.saga.model.toolset import Toolset
from countermand.tools import ProbeAnswer
from tests.integration.simulation.shop.provider import Caller, Receipt, shop
from tests.integration.simulation.shop.scenario import Declaration

SAGA = "saga-"
"""A saga's id is this and its number."""


def caller_of(step: StepContext) -> Caller:
    """It stands for the step's key, if the tool sends that."""
    return Caller(int(step.saga_id.removeprefix(SAGA)), step.step_no)


def running_caller() -> Caller:
    """The step whose tool is running."""
    # A parameter of type ``StepContext`` would make each declaration take longer than its sagas.
    info = activity.info()
    return Caller(int(str(info.workflow_id).removeprefix(SAGA)), int(info.activity_id.removeprefix(STEP)))


async def place_order(item: str, idempotency_key: str) -> Receipt:
    """Order an item."""
    return await shop.get().place(running_caller(), item, idempotency_key)


@read_only
async def confirm() -> str:
    """Refuse, so that the saga rolls back."""
    raise ToolRefused("the customer has changed their mind")


async def _cancel(call: Call) -> UndoResult:
    return UndoResult(effective=await shop.get().cancel(caller_of(call.step), call.result.id))


async def _cancel_by_key(call: Call) -> UndoResult:
    return UndoResult(effective=await shop.get().cancel(caller_of(call.step), None))


async def _find(probe: str, rows: int, call: Call) -> object:
    found = await shop.get().look_up(caller_of(call.step), call.args["item"], by_key=probe == "key")
    if probe == "matches":
        return Matches({order.id: order for order in found})
    if not found:
        return None
    if probe == "exists":
        return any(order.status == "paid" for order in found)
    if probe == "key" and found[-1].status == "declined":
        return Failed(reason="declined")
    return found[-1] if found[-1].rows == rows else ProbeResult(ProbeAnswer.INCOMPLETE, found[-1])


def _is_paid(call: Call) -> bool:
    return call.result.status == "paid"


def _is_declined(call: Call) -> bool:
    return call.result.status == "declined"


def _busy_if_503(call: Call) -> Literal["busy"] | None:
    return "busy" if isinstance(call.error, httpx.HTTPStatusError) and call.error.response.status_code == 503 else None


@cache
def tools_for(declared: Declaration, rows: int) -> Toolset:
    """The tools of a scenario whose orders have so many rows."""
    options: dict[str, Any] = {"success": _is_paid, "refusals": [_is_declined], "idempotent": declared.key}
    for name in ("timeout", "lands_within", "visible_within"):
        if (seconds := getattr(declared, name)) is not None:
            options[name] = timedelta(seconds=seconds)
    if declared.probe:
        options["probe"] = partial(_find, declared.probe, rows)
        options["probe_by"] = "key" if declared.probe == "key" else "values"
    if declared.busy:
        options["classify"] = _busy_if_503
    if declared.resumes:
        options["resumes"] = True
    if declared.locks:
        options["locks"] = "item:{args.item}"

    if declared.irreversible:
        declare = irreversible(approval="never", **options)
    elif declared.undo_by_key:
        declare = compensable(undo=_cancel_by_key, undo_by="key", **options)
    else:
        declare = compensable(undo=_cancel, undo_by="id" if declared.undo_by_id else "values", **options)
    return Toolset(declare(place_order), confirm)
