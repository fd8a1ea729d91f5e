"""Tools of the same name for several accounts, in a module that Temporal's sandbox could not import."""

from collections import defaultdict
from pathlib import Path

from countermand import FrozenModel, ProbeResult, StepContext, UndoResult, compensable
from countermand.saga.model.tool_options import Guarantees
from countermand.saga.model.tool_spec import ToolSpec
from countermand.tools import ProbeAnswer

FOLDER = Path(__file__).resolve().parent
"""The sandbox forbids ``resolve``."""

charged: defaultdict[str, list[str]] = defaultdict(list)
"""The accounts that each saga has ever charged."""


class Charge(FrozenModel):
    """Charge the account."""


def make_charge(account: str) -> ToolSpec[Charge, Charge]:
    async def refund_account(_call: StepContext, _result: Charge | None) -> UndoResult:
        return UndoResult(effective=True)

    async def find(_call: StepContext) -> ProbeResult[Charge]:
        return ProbeResult(ProbeAnswer.UNKNOWN)

    @compensable(
        undo=refund_account,
        probe=find,
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
    ).on_worker
    async def charge(call: StepContext) -> Charge:
        charged[call.saga_id].append(account)
        return Charge()

    return charge.declaration


CHARGES = {account: make_charge(account) for account in "ab"}
