"""A custom toolset as a user would write it, with its ledger in memory."""

from langchain_core.tools import tool
from pydantic import Field

from countermand import Call, ProbeResult, StepContext, UndoResult
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel
from countermand.tools import ProbeAnswer
from countermand.tools.decorators import compensable

paid_keys: set[str] = set()
"""Idempotency keys of the active payments."""


class PayOut(FrozenModel):
    """Pay out money."""

    account: str = Field(description="The recipient. No refund is possible while it is in ``closed_accounts``.")


class PaidOut(FrozenModel):
    """A completed payment."""

    account: str


closed_accounts: set[str] = set()


async def refund(call: Call) -> UndoResult:
    """Refund a payment."""
    if call.args["account"] in closed_accounts:
        # A validation error is not retried.
        PaidOut.model_validate({})
    was_paid = call.key in paid_keys
    paid_keys.discard(call.key)
    return UndoResult(effective=was_paid)


async def _find(call: Call) -> ProbeResult[PaidOut]:
    if call.key in paid_keys:
        return ProbeResult(ProbeAnswer.LANDED, PaidOut(account=call.args["account"]))
    return ProbeResult(ProbeAnswer.NOT_LANDED)


@compensable(
    undo=refund,
    undo_by="fenced_key",
    probe=_find,
    probe_by="key",
    idempotent=True,
    price="free",
).on_worker
@tool(args_schema=PayOut)
async def spend(call: StepContext, account: str) -> PaidOut:
    """Pay out money."""
    paid_keys.add(call.key)
    return PaidOut(account=account)


TOOLS = Toolset(spend)
