"""The report of a batch, line by line and in total.

A line's row has only its attempts' outcomes and money. Answers and causes come from the sagas' results, or from their
records if those are newer or the histories have expired.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import NamedTuple

from pydantic import Field
from temporalio.client import Client, WorkflowExecution

from countermand.agents.batch.failures import FailureGroup, current_report, failed_tool, group_failures
from countermand.agents.batch.lines import InvalidBatchLine
from countermand.agents.batch.outcomes import read_result
from countermand.agents.batch.snapshot import read_snapshot
from countermand.agents.batch.state import INVALID, BatchItem, EndedAttempt
from countermand.agents.batch.store import HAS_STARTED
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.audit.database import JobItemRow
from countermand.saga.history.temporal_queries import bounded_gather, quoted
from countermand.saga.model.reports import Residual, RollbackCause, SagaReport
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.money import Amounts


class BatchLineResult(FrozenModel):
    """The result of one line of a batch, as ``countermand batch run --json`` prints it.

    Attributes:
        number: The line's number in its file.
        id: The id that the line gave, or one derived from its text.
        text: The answer to the line's request.
        ending: How the line ended.
        saga: The report of its saga.
    """

    number: int
    id: str
    text: str
    ending: TurnOutcome
    saga: SagaReport


class BatchReportLine(FrozenModel):
    """A line after its last attempt. ``seconds`` is that attempt's duration; money includes all attempts."""

    number: int
    id: str
    saga: str
    attempt: int
    state: TurnOutcome
    text: str
    said: str = Field(description="The agent's last message; empty if the saga was terminated, or has expired.")
    cause: RollbackCause | None
    tool: str = Field(description="The tool whose step caused the failure; empty if none did.")
    seconds: float | None
    taken: Amounts
    returned: Amounts
    residuals: tuple[Residual, ...]


class OutcomeTotals(FrozenModel):
    """The totals of lines with the same outcome. Money is in minor units by currency."""

    lines: int
    taken: Amounts
    returned: Amounts

    @property
    def net_taken(self) -> Amounts:
        """What was taken and not returned."""
        return dict(Counter(self.taken) - Counter(self.returned))


class BatchReport(FrozenModel):
    """A batch's report; ``waiting`` counts the lines that have not ended."""

    batch: str
    lines: tuple[BatchReportLine, ...]
    invalid: tuple[InvalidBatchLine, ...] = Field(default=(), description="The rows that can't run.")
    waiting: int
    states: dict[TurnOutcome, OutcomeTotals]
    total: OutcomeTotals
    failures: tuple[FailureGroup, ...] = Field(description="The most frequent first.")
    began: datetime | None
    ended: datetime | None


class _LineSaga(NamedTuple):
    """The saga of one attempt at a line, in its current state. ``answer`` is the agent's last message."""

    report: SagaReport
    answer: str


async def read_report(client: Client, batch_id: str) -> BatchReport:
    """The report of a batch, whether or not it has ended. Raises as ``read_snapshot``."""
    batch = await read_snapshot(client, batch_id, HAS_STARTED, JobItemRow.state == INVALID)
    sagas_of_batch = "WorkflowId STARTS_WITH " + quoted(f"{batch_id}/")
    executions = {execution.id: execution async for execution in client.list_workflows(sagas_of_batch)}

    ended = [item for item in batch.items if item.has_ended]
    report_lines = await bounded_gather(lambda item: report_line(client, item, executions), ended)
    report = summarize(
        batch_id,
        sorted(report_lines, key=lambda line: line.number),
        list(executions.values()),
        total=batch.status.lines,
    )
    invalid = [item.line.problem for item in batch.items if item.state == INVALID]
    return report.model_copy(update={"invalid": (*invalid,)})


def summarize(
    batch_id: str, lines: list[BatchReportLine], executions: list[WorkflowExecution], *, total: int
) -> BatchReport:
    """Add the totals to the lines that have ended.

    ``executions`` are the workflows of the batch's sagas, and ``total`` also counts the lines that have not ended.
    """
    totals_by_state: dict[TurnOutcome, OutcomeTotals] = {}
    for state in {line.state for line in lines}:
        totals_by_state[state] = _outcome_totals([line for line in lines if line.state is state])

    close_times = [execution.close_time for execution in executions if execution.close_time]
    return BatchReport(
        batch=batch_id,
        lines=tuple(lines),
        waiting=total - len(lines),
        states=totals_by_state,
        total=_outcome_totals(lines),
        failures=group_failures((line.tool, line.cause) for line in lines),
        began=min((execution.start_time for execution in executions), default=None),
        ended=max(close_times, default=None),
    )


async def read_line(client: Client, attempt: EndedAttempt) -> BatchLineResult:
    """The result of one attempt at a line, with the agent's last message."""
    item = attempt.item
    saga = await _read_attempt(client, attempt.saga, attempt.state)
    return BatchLineResult(
        number=item.line.number, id=item.shown_id, text=saga.answer, ending=attempt.state, saga=saga.report
    )


def _outcome_totals(lines: list[BatchReportLine]) -> OutcomeTotals:
    return OutcomeTotals(
        lines=len(lines),
        taken=_total(line.taken for line in lines),
        returned=_total(line.returned for line in lines),
    )


def _total(amounts: Iterable[Amounts]) -> Amounts:
    return dict(sum(map(Counter[str], amounts), Counter[str]()))


async def report_line(client: Client, item: BatchItem, executions: Mapping[str, WorkflowExecution]) -> BatchReportLine:
    """Report a line by its last attempt, with the money of all its attempts."""
    outcome = TurnOutcome(item.state)
    last = await _read_attempt(client, item.saga, outcome)
    line = item.line
    money = item.money
    return BatchReportLine(
        number=line.number,
        id=item.shown_id,
        saga=last.report.id,
        attempt=item.attempt,
        state=outcome,
        text=line.text,
        said=last.answer,
        cause=last.report.cause,
        tool=failed_tool(last.report),
        seconds=_duration(executions.get(last.report.id)),
        taken=money.taken,
        returned=money.returned,
        residuals=last.report.residuals,
    )


def _duration(execution: WorkflowExecution | None) -> float | None:
    """The seconds that a workflow took; None if Temporal's list, which lags a little, does not show it as closed."""
    if execution is None or execution.close_time is None:
        return None
    return (execution.close_time - execution.start_time).total_seconds()


async def _read_attempt(client: Client, saga_id: str, outcome: TurnOutcome) -> _LineSaga:
    """Read the saga of an attempt whose current outcome is known."""
    result = await read_result(client, saga_id, TurnResult)
    return _LineSaga(await current_report(client, saga_id, outcome, result), result.text if result else "")
