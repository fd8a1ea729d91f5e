"""Why the lines of a batch have failed, counted by their reasons."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from temporalio.client import Client

from countermand.agents.batch.outcomes import LineResult, read_result
from countermand.agents.batch.snapshot import read_snapshot
from countermand.agents.batch.state import EndedAttempt
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.audit.database import JobItemRow
from countermand.saga.history.runs import read_closed
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.model.reports import CauseKind, RollbackCause, SagaReport
from countermand.saga.model.types import CallOutcome, FrozenModel
from countermand.saga.records.facts import reason_of
from countermand.saga.recovery.saga_reader import detail_of

if TYPE_CHECKING:
    from countermand.agents.chat.turn_io import TurnResult

_FAILURES = {*TurnOutcome} - {TurnOutcome.COMMITTED, TurnOutcome.NO_EFFECT, TurnOutcome.UNDECLARED, TurnOutcome.REVOKED}


class FailureGroup(FrozenModel):
    """Lines that failed at the same tool for the same reason, with the message of the first of them."""

    tool: str
    kind: CauseKind
    lines: int
    message: str


async def read_failures(client: Client, batch_id: str) -> tuple[FailureGroup, ...]:
    """Why a batch's lines have failed, the most frequent reason first."""
    batch = await read_snapshot(client, batch_id, JobItemRow.state.in_(_FAILURES))
    failed = [item.ended_attempts[-1] for item in batch.items if item.state in _FAILURES]

    async def report_of(attempt: EndedAttempt) -> SagaReport:
        result = await read_result(client, attempt.saga, LineResult)
        return await current_report(client, attempt.saga, attempt.state, result)

    return group_failures((failed_tool(report), report.cause) for report in await bounded_gather(report_of, failed))


def group_failures(failed: Iterable[tuple[str, RollbackCause | None]]) -> tuple[FailureGroup, ...]:
    """Count causes by their tool, kind and reason; the most frequent come first. A revocation is no failure."""
    groups: dict[tuple[str, CauseKind, str], list[RollbackCause]] = {}
    for tool, cause in failed:
        if cause and cause.kind is not CauseKind.REVOKED:
            groups.setdefault((tool, cause.kind, reason_of(cause.message)), []).append(cause)
    failures = [
        FailureGroup(tool=tool, kind=kind, lines=len(causes), message=causes[0].message)
        for (tool, kind, _), causes in groups.items()
    ]
    return tuple(sorted(failures, key=lambda group: group.lines, reverse=True))


def failed_tool(report: SagaReport) -> str:
    """The tool that ended a saga; if an agent gave up, the last tool that refused a call."""
    if report.cause is None:
        return ""
    if report.cause.step_no is not None:
        return next((step.tool for step in report.steps if step.no == report.cause.step_no), "")
    return next((step.tool for step in reversed(report.steps) if step.outcome is CallOutcome.REFUSED), "")


async def current_report(
    client: Client, saga_id: str, outcome: TurnOutcome, result: LineResult | TurnResult | None
) -> SagaReport:
    """The report of an attempt whose current outcome is known: from its result, unless that is outdated or gone."""
    if result is None or result.ending is not outcome:
        record = await read_closed(client, saga_id)
        if record is not None:
            return detail_of(record).as_report()
    if result is not None:
        return result.saga

    # The saga was terminated and is not recovered yet; or it had no step with an effect, and has expired.
    return SagaReport(id=saga_id, state=outcome.saga_state)
