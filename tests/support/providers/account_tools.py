"""Tools of the same name for several accounts, in a module that Temporal's sandbox could not import."""

from collections import defaultdict
from pathlib import Path

from countermand import Call, FrozenModel, ProbeResult, StepContext, UndoResult, compensable
from countermand.saga.model.tool_spec import ToolSpec
from countermand.tools import ProbeAnswer

FOLDER = Path(__file__).resolve().parent
"""The sandbox forbids ``resolve``."""

charged: defaultdict[str, list[str]] = defaultdict(list)
"""The accounts that each saga has ever charged."""


class Charge(FrozenModel):
    """Charge the account."""


def make_charge(account: str) -> ToolSpec[Charge, Charge]:
    async def refund_account(_call: Call) -> UndoResult:
        return UndoResult(effective=True)

    async def find(_call: Call) -> ProbeResult[Charge]:
        return ProbeResult(ProbeAnswer.UNKNOWN)

    @compensable(
        success=lambda _call: True,
        undo=refund_account,
        undo_by="fenced_key",
        probe=find,
        probe_by="key",
        idempotent=True,
        price="free",
    ).on_worker
    async def charge(call: StepContext) -> Charge:
        charged[call.saga_id].append(account)
        return Charge()

    return charge.declaration


CHARGES = {account: make_charge(account) for account in "ab"}
