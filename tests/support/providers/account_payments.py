"""A payment provider with 64-bit account numbers."""

from collections.abc import Mapping
from typing import Annotated

from langchain_core.tools import tool
from pydantic import Field

from countermand import Call, ProbeResult, StepContext, UndoResult
from countermand.saga.model.policy import Money
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.tools import ProbeAnswer
from countermand.tools.decorators import compensable

PAYMENTS: dict[str, int] = {}
"""The provider's active payments in minor units, by idempotency key."""

NOTES: Mapping[str, str] = {"broken": "caf\ud800"}


class Pay(FrozenModel):
    """A payment to make."""

    account: int
    amount: int = Field(ge=1, strict=True)
    currency: Annotated[str, Field(pattern="^[a-z]{3}$")] = "usd"
    note: str = ""


class Paid(FrozenModel):
    """A completed payment."""

    id: int
    amount: int
    rate: float
    note: str = ""
    details: JsonObject = Field(default={})


async def refund_payout(call: Call) -> UndoResult:
    """Refund a payout."""
    return UndoResult(effective=PAYMENTS.pop(call.key, None) is not None, detail="\ud800")


async def _find(call: Call) -> ProbeResult[Paid]:
    if call.key not in PAYMENTS:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    return ProbeResult(ProbeAnswer.LANDED, _paid(Pay(**call.args)))


async def _price(call: Call) -> Money:
    return Money(amount=call.args["amount"], currency=call.args["currency"])


@compensable(
    undo=refund_payout,
    undo_by="fenced_key",
    probe=_find,
    probe_by="key",
    idempotent=True,
    price=_price,
    alternatives=[],
).on_worker
@tool(args_schema=Pay)
async def pay_out(call: StepContext, account: int, amount: int, currency: str, note: str) -> Paid:
    """Pay out money."""
    PAYMENTS[call.key] = amount
    return _paid(Pay(account=account, amount=amount, currency=currency, note=note))


def _paid(args: Pay) -> Paid:
    rate = float("nan") if args.note == "nan" else 1.5
    details: JsonObject = {}
    for _ in range(250 if args.note == "deep" else 0):
        details = {"more": details}
    return Paid(id=2**60 + 1, amount=args.amount, rate=rate, note=NOTES.get(args.note, args.note), details=details)


TOOLS = Toolset(pay_out)
