"""Run a recorded saga again in a new world, optionally with faults."""

from collections.abc import Sequence
from pathlib import Path

from countermand import Frozen, Toolset
from countermand.testing import RerunResult, rerun
from order_desk.client import providers_at
from order_desk.pack import DEMO
from order_desk.testing import WorldUnderTest
from order_desk.world.faults import FaultRequest, without_execution
from order_desk.world.ledger import LedgerEntry
from order_desk.world.server import serve_world


class LedgerLine(Frozen):
    """One effect in the providers' ledger, without ids and times. ``amount`` is in minor units of ``currency``."""

    operation: str
    direction: str
    kind: str
    step_no: int | None
    amount: int | None
    currency: str | None


class WorldRerun(RerunResult):
    """The result of a run, with its effects in the world."""

    ledger: tuple[LedgerLine, ...]


async def run_in_world(
    bundle: Path,
    tools: Toolset,
    *,
    faults: Sequence[FaultRequest] = (),
    workflows: Sequence[type] = (),
    own_tools: bool = False,
) -> WorldRerun:
    """As ``rerun``, with ``faults`` added to the recorded ones. Only the demo's tools act, unless ``own_tools``."""
    may_act = [name for name, tool in tools.items() if own_tools or DEMO.get(name) is tool]
    async with serve_world() as served, providers_at(served.url):
        world = WorldUnderTest(served.url)
        for fault in faults:
            await world.fault(**fault.model_dump(mode="json"))
        result = await rerun(bundle, tools, may_act=may_act, workflows=workflows)
        return WorldRerun(**dict(result), ledger=tuple(_line(entry, result.saga.id) for entry in await world.ledger()))


def _line(entry: LedgerEntry, saga_id: str) -> LedgerLine:
    number = without_execution(entry.key or "").removeprefix(f"{saga_id}:").partition(":")[0]
    return LedgerLine(
        operation=entry.operation,
        direction=entry.direction,
        kind=entry.kind,
        step_no=int(number) if number.isdecimal() else None,
        amount=entry.amount,
        currency=entry.currency,
    )
