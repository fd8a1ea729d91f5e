"""A custom toolset as a user would write it, with its ledger in memory."""

from langchain_core.tools import tool
from pydantic import Field

from countermand import ProbeResult, StepContext, UndoResult
from countermand.saga.model.tool_options import Guarantees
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


async def refund(call: StepContext, account: str, _result: PaidOut | None) -> UndoResult:
    """Refund a payment."""
    if account in closed_accounts:
        # A validation error is not retried.
        PaidOut.model_validate({})
    was_paid = call.step_key in paid_keys
    paid_keys.discard(call.step_key)
    return UndoResult(effective=was_paid)


async def _find(call: StepContext, account: str) -> ProbeResult[PaidOut]:
    if call.step_key in paid_keys:
        return ProbeResult(ProbeAnswer.LANDED, PaidOut(account=account))
    return ProbeResult(ProbeAnswer.NOT_LANDED)


@compensable(
    undo=refund,
    probe=_find,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
).on_worker
@tool(args_schema=PayOut)
async def spend(call: StepContext, account: str) -> PaidOut:
    """Pay out money."""
    paid_keys.add(call.key)
    return PaidOut(account=account)


TOOLS = Toolset(spend)
