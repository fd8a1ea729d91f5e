"""A tool whose downstream has no tombstones: its probe and its undo rely on the current state."""

from datetime import timedelta

from countermand import ProbeResult, StepContext, UndoResult
from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import EffectKind
from countermand.tools import ProbeAnswer
from order_desk import client
from order_desk.world.models import inventory
from order_desk.world.models.common import Page, Undo, UndoResponse
from tests.support.providers.faulty_tools import STOCK, CallFaults, Made
from tests.support.sagas.moments import moments_of

START_TO_CLOSE = timedelta(seconds=1)


async def _held(call: StepContext) -> inventory.Reservation | None:
    listed = await client.read("inventory.list_reservations", Page[inventory.Reservation], limit="100")
    return next((one for one in listed.data if one.key == call.step_key and one.status == "held"), None)


async def _do(call: StepContext, _args: CallFaults) -> Made:
    return await STOCK.act(call)


async def _undo(call: StepContext, _args: CallFaults, _result: Made | None) -> UndoResult:
    held = await _held(call)
    if held is None:
        return UndoResult(effective=False)
    released = UndoResponse[inventory.Reservation]
    return client.as_undone(await client.execute("inventory.release", released, Undo(id=held.id), key=call.key))


async def _probe(call: StepContext, _args: CallFaults) -> ProbeResult[Made]:
    held = await _held(call)
    await moments_of(call.saga_id).reach(f"{call.step_no} probe ends")
    return ProbeResult(ProbeAnswer.NOT_LANDED) if held is None else ProbeResult(ProbeAnswer.LANDED, Made(id=held.id))


hold_unfenced = ToolSpec(
    name="hold_unfenced",
    description="hold_unfenced",
    effect=EffectKind.COMPENSABLE,
    args=CallFaults,
    result=Made,
    forward=_do,
    undo=_undo,
    undo_name="undo_hold_unfenced",
    probe=_probe,
    declared_timeout=START_TO_CLOSE,
    max_attempts=1,
    idempotent=True,
    lands_within=START_TO_CLOSE,
    visible_within=START_TO_CLOSE,
    undo_by=UndoBy.KEY,
)

TOOLS = Toolset(hold_unfenced)
