"""``countermand approvals``: list tool calls that wait for approval, and decide about them."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from cyclopts import App, Parameter
from rich.table import Table
from temporalio.client import Client

from countermand.agents.batch.state import MAX_CONCURRENCY, MAX_WAITING
from countermand.cli.options.sagas import By, checked_id, temporal_client, who_decides
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    USAGE,
    CommandError,
    Json,
    print_json,
    print_result,
    stderr,
    stdout,
)
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.policy.approvals import (
    ApprovalStatus,
    NotApprovable,
    PendingApprovals,
    decide_approval,
    pending_approvals,
    review_digest,
    reviewed_among,
)

approvals = App(name="approvals")
Id = Annotated[str | None, Parameter(help="The approval's id, as shown by 'approvals list'.")]


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class DecisionOptions:
    """The options that ``grant`` and ``refuse`` share."""

    batch: Annotated[
        str | None, Parameter(help="Decide the calls that 'approvals list --batch' has shown. Needs its --digest.")
    ] = None
    digest: Annotated[
        str | None, Parameter(help="Decide only if the call, or the batch's calls, have this digest.")
    ] = None
    by: By = None
    reason: Annotated[
        str, Parameter(help="The agent sees the reason for a refusal. A graph's interrupt() returns that of a grant.")
    ] = ""


@approvals.command(name="list")
async def list_(
    *,
    batch: Annotated[str | None, Parameter(help="Only those of this batch, to decide them together.")] = None,
    json_output: Json = False,
) -> int:
    """List the calls that wait for approval. Exits with 1 if the list may be incomplete, because a worker is missing.

    Example: countermand approvals list --batch monday
    """
    async with temporal_client() as client:
        pending = await _pending_in(client, batch) if batch else await pending_approvals(client)
    waiting = pending.requests
    if json_output:
        print_json(waiting)
    elif waiting:
        stdout().print(_table_of(waiting))
    elif not pending.unanswered:
        stdout().print("No call is waiting for approval.")

    _check_complete(pending)
    if batch and waiting:
        command = f"countermand approvals grant --batch {batch} --digest {review_digest(waiting)}"
        stderr().print(f"To grant exactly these calls (or else 'refuse'): {command}", soft_wrap=True)
    return COMMITTED


async def _pending_in(client: Client, batch: str) -> PendingApprovals:
    return await pending_approvals(client, batch=checked_id("--batch", batch), limit=MAX_CONCURRENCY + MAX_WAITING)


def _check_complete(pending: PendingApprovals) -> None:
    if pending.unanswered:
        raise CommandError(
            f"{counted(len(pending.unanswered), 'saga')} such as {pending.unanswered[0]} may wait for an approval, but "
            "no worker answers: start your application, or 'countermand worker app:agent'"
        )


def _table_of(waiting: Sequence[ApprovalRequest]) -> Table:
    table = Table("approval", "agent", "call", "cost", "undo", "rule", "expires")
    for request in waiting:
        table.add_row(
            request.id,
            request.agent,
            f"{request.tool} {request.args}",
            str(request.cost or ""),
            request.undo,
            "\n".join([request.rule, *request.origins]),
            request.expires.isoformat(timespec="seconds"),
        )
    return table


@approvals.command
async def grant(
    approval: Id = None, /, *, options: DecisionOptions = DecisionOptions(), json_output: Json = False
) -> int:
    """Approve a waiting call, or those of a batch.

    Example: countermand approvals grant chat-1a2b3c4d/t2:a1
    """
    return await _decide(approval, ApprovalStatus.GRANTED, options, as_json=json_output)


@approvals.command
async def refuse(
    approval: Id = None, /, *, options: DecisionOptions = DecisionOptions(), json_output: Json = False
) -> int:
    """Refuse a waiting call, or those of a batch.

    Example: countermand approvals refuse chat-1a2b3c4d/t2:a1 --reason "too expensive"
    """
    return await _decide(approval, ApprovalStatus.REFUSED, options, as_json=json_output)


async def _decide(approval: str | None, wanted: ApprovalStatus, options: DecisionOptions, *, as_json: bool) -> int:
    """Send decisions, and show those that hold. Fails if an earlier, different decision has come first."""
    if bool(approval) == bool(options.batch) or (options.batch and not options.digest):
        raise CommandError("name an approval, or pass --batch with the --digest of 'approvals list --batch'", USAGE)
    who = who_decides(options.by)

    async def decide(approval_id: str, digest: str | None) -> bool:
        granted = wanted is ApprovalStatus.GRANTED
        decision = await decide_approval(
            client, approval_id, granted=granted, by=who, reason=options.reason, digest=digest
        )
        time = decision.at.isoformat(timespec="seconds")
        print_result(decision, f"{approval_id}: {decision.answer} by {decision.by}, {time}", as_json=as_json)
        return decision.answer is wanted

    async def decide_one_of_many(request: ApprovalRequest) -> bool:
        try:
            return await decide(request.id, request.digest)
        except NotApprovable as error:
            stderr().print(str(error), style="red", soft_wrap=True)
            return False

    async with temporal_client() as client:
        if approval:
            return COMMITTED if await decide(approval, options.digest) else ERROR
        pending = await _pending_in(client, options.batch or "")
        _check_complete(pending)
        reviewed = reviewed_among(pending.requests, options.digest or "")
        return COMMITTED if all(await bounded_gather(decide_one_of_many, reviewed)) else ERROR
