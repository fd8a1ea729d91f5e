"""``countermand approvals``: list tool calls that wait for approval, and decide about them."""

import getpass
from typing import Annotated

from cyclopts import App, Parameter
from rich.table import Table

from countermand.cli.options.sagas import By, checked_id, temporal_client
from countermand.cli.terminal.console import COMMITTED, ERROR, Json, print_json, stdout
from countermand.runtime.client import load_approver
from countermand.saga.policy.approvals import ApprovalStatus, decide_approval, pending_approvals
from countermand.settings import Settings

approvals = App(name="approvals")
Id = Annotated[str, Parameter(help="The approval's id, as shown by 'approvals list'.")]
Reason = Annotated[
    str, Parameter(help="The agent sees the reason for a refusal. A graph's interrupt() returns that of a grant.")
]
Digest = Annotated[str | None, Parameter(help="Decide only if the call's arguments have this digest.")]


@approvals.command(name="list")
async def list_(*, json_output: Json = False) -> int:
    """List the calls that wait for approval.

    Example: countermand approvals list --json
    """
    async with temporal_client() as client:
        waiting = await pending_approvals(client)
    if json_output:
        print_json([request.model_dump(mode="json") for request in waiting])
        return COMMITTED
    table = Table("approval", "agent", "call", "cost", "undo", "rule", "expires")
    for request in waiting:
        table.add_row(
            request.id,
            request.agent or "",
            f"{request.tool} {request.args}",
            str(request.cost or ""),
            request.undo,
            "\n".join([request.rule, *request.origins]),
            request.expires.isoformat(timespec="seconds"),
        )
    stdout().print(table if waiting else "No call is waiting for approval.")
    return COMMITTED


@approvals.command
async def grant(
    approval: Id, /, *, by: By = None, reason: Reason = "", digest: Digest = None, json_output: Json = False
) -> int:
    """Approve a waiting call.

    Example: countermand approvals grant chat-1a2b3c4d/t2:3
    """
    return await _decide(approval, ApprovalStatus.GRANTED, by=by, reason=reason, digest=digest, json_output=json_output)


@approvals.command
async def refuse(
    approval: Id, /, *, by: By = None, reason: Reason = "", digest: Digest = None, json_output: Json = False
) -> int:
    """Refuse a waiting call.

    Example: countermand approvals refuse chat-1a2b3c4d/t2:3 --reason "too expensive"
    """
    return await _decide(approval, ApprovalStatus.REFUSED, by=by, reason=reason, digest=digest, json_output=json_output)


async def _decide(
    approval: str, wanted: ApprovalStatus, *, by: str | None, reason: str, digest: str | None, json_output: bool
) -> int:
    """Send a decision, and show the decision that holds. Fails if an earlier, different decision has come first."""
    who = checked_id("--by", by or getpass.getuser())
    signer = load_approver(Settings())
    async with temporal_client() as client:
        decision = await decide_approval(
            client,
            approval,
            granted=wanted is ApprovalStatus.GRANTED,
            by=who,
            reason=reason,
            digest=digest,
            signer=signer,
        )
    if json_output:
        print_json(decision.model_dump(mode="json"))
    else:
        stdout().print(f"{approval}: {decision.answer} by {decision.by}, {decision.at.isoformat(timespec='seconds')}")
    return COMMITTED if decision.answer is wanted else ERROR
