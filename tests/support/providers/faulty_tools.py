"""Tools that call the simulated providers and fail as their arguments say, attempt by attempt."""

import asyncio
import hashlib
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Literal

from pydantic import BaseModel

from countermand import ProbeResult, StepContext, ToolRefused, ToolUnavailable, UndoResult
from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import EffectKind, FrozenModel
from order_desk import client
from order_desk.world.models import cloud, dns, inventory, mail, payments
from order_desk.world.models.common import UndoResponse
from tests.support.sagas.moments import moments_of

CallFault = Literal[
    "none", "refused", "busy", "lost_before", "lost_after", "breaks_before", "breaks_after",
    "hangs_before", "hangs_after", "late",
]  # fmt: skip
"""How an attempt fails. ``late``: it hangs until it times out, and takes effect only after its undo has finished."""

START_TO_CLOSE = timedelta(seconds=0.6)


class CallFaults(FrozenModel):
    """The faults of a step's calls: one for each attempt, none for later attempts."""

    forward: tuple[CallFault, ...] = ()
    undo: tuple[CallFault, ...] = ()
    probe: tuple[CallFault, ...] = ()


class Made(FrozenModel):
    """The resource that a step created."""

    id: str


@dataclass(frozen=True)
class Operation[WireT: BaseModel]:
    """A provider's operation, and the one that undoes it."""

    do: str
    undo: str
    answer: type[WireT]
    body: Callable[[str], BaseModel]
    made: Callable[[WireT], str]
    undo_answer: type[BaseModel] | None = None

    async def act(self, call: StepContext) -> Made:
        """Run the operation."""
        return Made(id=self.made(await client.execute(self.do, self.answer, self.body(call.key), key=call.key)))

    async def undone(self, call: StepContext) -> UndoResult:
        """Undo the operation."""
        return client.as_undone(
            await client.undo(self.undo, UndoResponse[self.undo_answer or self.answer], call.step_key, call.key)
        )

    async def landed(self, call: StepContext) -> ProbeResult[Made]:
        """Find out whether the operation landed."""
        return await client.probe(self.do, call.step_key, self.answer, lambda answer: Made(id=self.made(answer)))


def _host(key: str) -> str:
    return f"h{hashlib.sha256(key.encode()).hexdigest()[:20]}.example.dev"


STOCK = Operation(
    "inventory.reserve",
    "inventory.release",
    inventory.Reservation,
    lambda key: inventory.Reserve(plan="small", reference=key),
    lambda made: made.id,
)
MONEY = Operation(
    "payments.authorize",
    "payments.void",
    payments.Payment,
    lambda key: payments.Authorize(amount=100, currency="eur", reference=key),
    lambda made: made.id,
)
CLUSTER = Operation(
    "cloud.create_cluster",
    "cloud.terminate_cluster",
    cloud.Cluster,
    lambda key: cloud.CreateCluster(plan="small", region="eu-west", reference=key),
    lambda made: made.id,
)
ROUTE = Operation(
    "dns.register",
    "dns.unregister",
    dns.Registered,
    lambda key: dns.Register(name=_host(key), values=["192.0.2.1"], expected_version="any"),
    lambda made: made.record.id,
    dns.Restored,
)
MAIL = Operation(
    "mail.send",
    "",
    mail.Message,
    lambda key: mail.Send(to=["ada@example.com"], subject=key, body="placed"),
    lambda made: made.id,
)


async def _with_fault[T](
    faults: tuple[CallFault, ...], call: StepContext, kind: str, work: Callable[[], Coroutine[None, None, T]]
) -> T:
    """Do the work with the fault of this attempt."""
    moments = moments_of(call.saga_id)
    fault = faults[call.attempt - 1] if call.attempt <= len(faults) else "none"
    await moments.reach(f"{call.step_no} {kind} begins")
    match fault:
        case "refused":
            raise ToolRefused(f"{kind} of step {call.step_no} is refused")
        case "busy":
            raise ToolUnavailable("too many requests", retry_after=timedelta(milliseconds=20))
        case "lost_before":
            raise ToolUnavailable("no response")
        case "breaks_before":
            raise RuntimeError("a bug in the tool")
        case "hangs_before":
            await asyncio.Event().wait()
        case "late":
            _land_late(call, work)
            await asyncio.Event().wait()
        case _:
            pass
    answer = await work()
    await moments.reach(f"{call.step_no} {kind} ends")
    match fault:
        case "lost_after":
            raise ToolUnavailable("the response was lost")
        case "breaks_after":
            raise RuntimeError("a bug in the tool")
        case "hangs_after":
            await asyncio.Event().wait()
        case _:
            pass
    return answer


def _land_late[T](call: StepContext, work: Callable[[], Coroutine[None, None, T]]) -> None:
    moments = moments_of(call.saga_id)

    async def land() -> None:
        await moments.when(f"{call.step_no} undo ends", "ended")
        try:
            await work()
        except ToolRefused:
            moments.reached.append(f"{call.step_no} late call is refused")
        else:
            moments.reached.append(f"{call.step_no} late call is answered")

    moments.late.append(asyncio.create_task(land()))


def faulty_tool[WireT: BaseModel](
    name: str,
    operation: Operation[WireT],
    *,
    effect: EffectKind = EffectKind.COMPENSABLE,
    optional: bool = False,
    attempts: int = 2,
    start_to_close: timedelta = START_TO_CLOSE,
) -> ToolSpec[CallFaults, Made]:
    """Declare a tool for a provider's operation whose calls fail as its arguments say."""

    async def forward(call: StepContext, args: CallFaults) -> Made:
        return await _with_fault(args.forward, call, "do", lambda: operation.act(call))

    async def undo(call: StepContext, args: CallFaults, _result: Made | None) -> UndoResult:
        return await _with_fault(args.undo, call, "undo", lambda: operation.undone(call))

    async def probe(call: StepContext, args: CallFaults) -> ProbeResult[Made]:
        return await _with_fault(args.probe, call, "probe", lambda: operation.landed(call))

    can_undo = effect is EffectKind.COMPENSABLE
    return ToolSpec(
        name=name,
        description=name,
        effect=effect,
        approval="never",
        args=CallFaults,
        result=Made,
        forward=forward,
        undo=undo if can_undo else None,
        undo_name=f"undo_{name}" if can_undo else None,
        probe=probe,
        idempotent=True,
        undo_by=UndoBy.FENCED_KEY,
        lands_within=start_to_close,
        visible_within=start_to_close,
        declared_timeout=start_to_close,
        max_attempts=attempts,
        optional=optional,
    )


async def _look(call: StepContext, args: CallFaults) -> Made:
    async def look() -> Made:
        return Made(id=(await client.read("inventory.catalog", inventory.Catalogue)).plans[0].sku)

    return await _with_fault(args.forward, call, "do", look)


hold_stock = faulty_tool("hold_stock", STOCK)
hold_money = faulty_tool("hold_money", MONEY)
hold_money_patiently = faulty_tool("hold_money_patiently", MONEY, attempts=5)
# Many sagas on a busy machine need more than START_TO_CLOSE.
hold_stock_slowly = faulty_tool("hold_stock_slowly", STOCK, start_to_close=timedelta(seconds=30))
hold_money_slowly = faulty_tool("hold_money_slowly", MONEY, start_to_close=timedelta(seconds=30))
make_cluster = faulty_tool("make_cluster", CLUSTER)
write_route = faulty_tool("write_route", ROUTE)
try_stock = faulty_tool("try_stock", STOCK, optional=True)
send_note = faulty_tool("send_note", MAIL, effect=EffectKind.IRREVERSIBLE)
# On a busy machine, a mail can take longer than START_TO_CLOSE, and then no saga can undo it.
send_note_patiently = replace(
    faulty_tool("send_note_patiently", MAIL, effect=EffectKind.IRREVERSIBLE, start_to_close=timedelta(seconds=30)),
    lands_within=START_TO_CLOSE,
    visible_within=START_TO_CLOSE,
)
look_up = ToolSpec(
    name="look_up",
    description="look_up",
    effect=EffectKind.READ,
    args=CallFaults,
    result=Made,
    forward=_look,
    declared_timeout=START_TO_CLOSE,
    max_attempts=2,
)

TOOLS = Toolset(
    hold_stock_slowly,
    hold_money_slowly,
    hold_stock,
    hold_money,
    hold_money_patiently,
    make_cluster,
    write_route,
    try_stock,
    send_note,
    send_note_patiently,
    look_up,
)
