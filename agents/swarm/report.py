"""Reads a swarm: its progress, and the report of all its lines.

A swarm keeps only how each attempt has ended, so a report reads the answers and causes from the lines' sagas. Those can
also be ahead of the swarm. Say a line ends as ``compensating``, because a provider is down, and its refund succeeds an
hour later. The swarm never hears of that. This module finds such *late rollbacks*, so that the line can be tried again.

``known`` is what Temporal has of a swarm: a ``SwarmStatus`` while it runs, and a ``SwarmState`` after it has ended. A
line's *place* is its position in the batch. A line is *withdrawn* if a corrected file has left it out.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from typing import NamedTuple, TypeVar

from pydantic import Field
from temporalio.client import Client, WorkflowExecution, WorkflowExecutionStatus, WorkflowFailureError, WorkflowHandle
from temporalio.service import RPCError, RPCStatusCode

from countermand.agents.swarm.lines import Amounts, Line, MoneyMoved, end_if_closed, load_lines, money_moved, saga_id
from countermand.agents.swarm.state import EndedAttempt, EndedAttempts, LateRollback, SwarmState, SwarmStatus
from countermand.agents.swarm.workflow import Swarm
from countermand.agents.turn.ending import Ending, ending_of
from countermand.agents.turn.messages import TurnResult
from countermand.agents.turn.workflow import GraphTurn
from countermand.saga.history.requests import bounded_gather, if_found, quoted, read_start_input
from countermand.saga.history.runs import describe_workflow
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import SWARM
from countermand.saga.model.reports import Cause, CauseKind, Residual, SagaReport, SagaState
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import Frozen, Outcome
from countermand.saga.recovery.sagas import read_saga, read_state

T = TypeVar("T")

FILE_MEMO = "file"
"""The key of the file's name in the Temporal memo of a swarm's workflow, which a list of workflows shows."""

POLL_INTERVAL = timedelta(milliseconds=300)
"""The time between two queries for the progress of a running swarm."""

MAX_SILENCE = timedelta(seconds=30)
"""How long a client retries while no worker responds for a swarm; running sagas continue meanwhile."""

QUERY_TIMEOUT = timedelta(seconds=10)

_UNFINISHED_ROLLBACK = {Ending.COMPENSATING, Ending.NEEDS_ATTENTION}


# The report of a batch, line by line and in total, read from the results of its sagas.


class LineReport(Frozen):
    """The result of one line of a batch, as ``countermand swarm run --json`` prints it.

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
    ending: Ending
    saga: SagaReport


class ReportLine(Frozen):
    """A line after its last attempt. ``seconds`` is that attempt's duration; money includes all attempts."""

    number: int
    id: str
    saga: str
    attempt: int
    state: Ending
    text: str
    said: str = Field(description="The agent's last message; empty if the saga was terminated.")
    cause: Cause | None
    tool: str = Field(description="The tool whose step caused the failure; empty if none did.")
    seconds: float | None
    taken: Amounts
    returned: Amounts
    residuals: tuple[Residual, ...]


class Failures(Frozen):
    """Lines that failed at the same tool for the same kind of cause, with the message of the first of them."""

    tool: str
    kind: CauseKind
    lines: int
    message: str


class Sums(Frozen):
    """The totals of lines with the same outcome. Money is in minor units by currency."""

    lines: int
    taken: Amounts
    returned: Amounts

    @property
    def net_taken(self) -> Amounts:
        """What was taken and not returned."""
        return dict(Counter(self.taken) - Counter(self.returned))


class SwarmReport(Frozen):
    """A batch's report; ``waiting`` counts the lines that have not ended."""

    batch: str
    lines: tuple[ReportLine, ...]
    waiting: int
    states: dict[Ending, Sums]
    total: Sums
    failures: tuple[Failures, ...] = Field(description="The most frequent first.")
    began: datetime | None
    ended: datetime | None


class _LineSaga(NamedTuple):
    """The saga of one attempt at a line.

    Attributes:
        report: The saga's current report, which may be newer than that in ``result``.
        result: What the saga's workflow has returned; None if it was terminated.
    """

    report: SagaReport
    result: TurnResult | None

    @property
    def ending(self) -> Ending:
        return ending_of(self.report.state, no_effect=self.result is not None and self.result.no_effect)

    @property
    def answer(self) -> str:
        return self.result.text if self.result else ""

    def money(self, tools: Toolset) -> MoneyMoved:
        """What the saga took and returned, including the refunds of a rollback that finished after its line."""
        if self.result is None:
            # The amounts come from the tool messages in the result, which a terminated saga lacks.
            return MoneyMoved(taken={}, returned={})
        moved = money_moved(self.result, tools)
        is_compensated = self.report.state is SagaState.COMPENSATED
        was_compensated = self.result.saga.state is SagaState.COMPENSATED
        if is_compensated and not was_compensated:
            # The result predates the last undos. A complete rollback has returned all that the saga took.
            return MoneyMoved(taken=moved.taken, returned=moved.taken)
        return moved


async def read_report(client: Client, batch_id: str) -> SwarmReport:
    """The report of a batch, whether or not it has ended.

    Raises:
        NoSuchSwarm: The batch is unknown.
    """
    known = await read_swarm(client, batch_id)
    if known is None:
        raise NoSuchSwarm(batch_id)
    lines = await load_lines(client, known.batch)
    withdrawn = {*known.withdrawn}
    sagas_of_batch = "WorkflowId STARTS_WITH " + quoted(f"{batch_id}/")
    executions = {execution.id: execution async for execution in client.list_workflows(sagas_of_batch)}

    attempts_by_place: dict[int, list[EndedAttempt]] = {}
    for attempt in await read_ended_attempts(client, known):
        if attempt.place not in withdrawn:
            attempts_by_place.setdefault(attempt.place, []).append(attempt)

    report_lines = await bounded_gather(
        lambda place: _report_line(client, batch_id, lines[place], attempts_by_place[place], executions),
        attempts_by_place,
    )
    return summarize(
        batch_id,
        sorted(report_lines, key=lambda line: line.number),
        list(executions.values()),
        total=known.batch.lines - len(withdrawn),
    )


def summarize(
    batch_id: str, lines: list[ReportLine], executions: list[WorkflowExecution], *, total: int
) -> SwarmReport:
    """Add the totals to the lines that have ended.

    ``executions`` are the workflows of the batch's sagas, and ``total`` also counts the lines that have not ended.
    """
    sums_by_state: dict[Ending, Sums] = {}
    for state in {line.state for line in lines}:
        sums_by_state[state] = _sums([line for line in lines if line.state is state])

    close_times = [execution.close_time for execution in executions if execution.close_time]
    return SwarmReport(
        batch=batch_id,
        lines=tuple(lines),
        waiting=total - len(lines),
        states=sums_by_state,
        total=_sums(lines),
        failures=_failures((line.tool, line.cause) for line in lines if line.cause),
        began=min((execution.start_time for execution in executions), default=None),
        ended=max(close_times, default=None),
    )


async def read_failures(client: Client, batch_id: str) -> tuple[Failures, ...]:
    """Why a batch's lines failed, the most frequent cause first; without lines that Temporal no longer has."""
    known = await read_swarm_with_retries(client, batch_id)
    if known is None:
        return ()

    attempts = await read_ended_attempts(client, known)
    last = attempts.last()
    places = sorted(last.keys() - set(known.withdrawn))
    # The saga of a line without effects has committed too, so it has no cause to report.
    failed = [last[place] for place in places if last[place].state not in {Ending.COMMITTED, Ending.NO_EFFECT}]
    if not failed:
        return ()

    lines = await load_lines(client, known.batch)
    sagas = await bounded_gather(
        lambda ended: if_found(_read_attempt(client, batch_id, lines[ended.place], ended)), failed
    )
    reports = [saga.report for saga in sagas if saga is not None]
    return _failures((_failed_tool(report), report.cause) for report in reports if report.cause)


def _failures(failed: Iterable[tuple[str, Cause]]) -> tuple[Failures, ...]:
    """Count causes by their tool and kind; the most frequent come first."""
    causes_by_kind: dict[tuple[str, CauseKind], list[Cause]] = {}
    for tool, cause in failed:
        causes_by_kind.setdefault((tool, cause.kind), []).append(cause)
    failures = [
        Failures(tool=tool, kind=kind, lines=len(causes), message=causes[0].message)
        for (tool, kind), causes in causes_by_kind.items()
    ]
    return tuple(sorted(failures, key=lambda group: group.lines, reverse=True))


async def read_line(client: Client, batch_id: str, line: Line, ended: EndedAttempt) -> LineReport:
    """The result of one attempt at a line, with the agent's last message."""
    saga = await _read_attempt(client, batch_id, line, ended)
    return LineReport(number=line.number, id=line.id, text=saga.answer, ending=saga.ending, saga=saga.report)


def _sums(lines: list[ReportLine]) -> Sums:
    return Sums(
        lines=len(lines),
        taken=_total(line.taken for line in lines),
        returned=_total(line.returned for line in lines),
    )


def _total(amounts: Iterable[Amounts]) -> Amounts:
    total = Counter[str]()
    for amount in amounts:
        total.update(amount)
    return dict(total)


async def _report_line(
    client: Client, batch_id: str, line: Line, attempts: list[EndedAttempt], executions: dict[str, WorkflowExecution]
) -> ReportLine:
    """Report a line by its last attempt, with the money of all its attempts."""
    sagas = [await _read_attempt(client, batch_id, line, attempt) for attempt in attempts]
    money = [saga.money(tools_of(client)) for saga in sagas]
    last = sagas[-1]
    last_id = saga_id(batch_id, line, attempts[-1].attempt)
    return ReportLine(
        number=line.number,
        id=line.id,
        saga=last_id,
        attempt=attempts[-1].attempt,
        state=last.ending,
        text=line.text,
        said=last.answer,
        cause=last.report.cause,
        tool=_failed_tool(last.report),
        seconds=_duration(executions.get(last_id)),
        taken=_total(moved.taken for moved in money),
        returned=_total(moved.returned for moved in money),
        residuals=last.report.residuals,
    )


def _duration(execution: WorkflowExecution | None) -> float | None:
    """The seconds that a workflow took; None if Temporal's list, which lags a little, does not show it as closed."""
    if execution is None or execution.close_time is None:
        return None
    return (execution.close_time - execution.start_time).total_seconds()


def _failed_tool(report: SagaReport) -> str:
    """The tool that ended a saga; if an agent gave up, the last tool that refused a call."""
    if report.cause is None:
        return ""
    if report.cause.step_no is not None:
        # The report that is made for a terminated saga has no steps.
        return report.steps[report.cause.step_no - 1].tool if report.steps else ""
    refused = [step.tool for step in report.steps if step.outcome is Outcome.REFUSED]
    return refused[-1] if refused else ""


async def _read_attempt(client: Client, batch_id: str, line: Line, ended: EndedAttempt) -> _LineSaga:
    """Read the saga of an attempt that has ended, in its current state."""
    saga = saga_id(batch_id, line, ended.attempt)
    try:
        result = await client.get_workflow_handle_for(GraphTurn.run, saga).result()
    except WorkflowFailureError:
        # The saga was terminated, so its report comes from its recovery. If Temporal has no state for the saga, the
        # ending that the swarm recorded is used.
        detail = await read_saga(client, saga)
        fields = detail.model_dump(include={"cause", "cancelled", "residuals"})
        report = SagaReport.model_validate(fields | {"id": saga, "state": detail.state or ended.state})
        return _LineSaga(report, result=None)

    report = result.saga
    was_unfinished = report.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}
    if was_unfinished and await read_state(client, saga) is not report.state:
        # The rollback continued after the line had ended.
        detail = await read_saga(client, saga)
        if detail.state is not None:
            report = report.model_copy(update={"state": detail.state, "residuals": detail.residuals})
    return _LineSaga(report, result)


# Reading the progress of a swarm: while it runs, after it has ended, and after it was terminated.


class NoSuchSwarm(CountermandError):
    """The batch has no swarm, or none that can do this; its file can start one."""

    def __init__(
        self, batch_id: str, problem: str = "is unknown, or its swarm was terminated: run its file to continue"
    ) -> None:
        super().__init__(f"batch {batch_id!r} {problem}")


class SwarmUnresponsive(CountermandError):
    """No worker responds for the swarm; it continues when one is available."""


def handle_of(client: Client, batch_id: str) -> WorkflowHandle[Swarm, SwarmState]:
    """The swarm's workflow, in its newest run."""
    return client.get_workflow_handle_for(Swarm.run, f"{SWARM}{batch_id}")


async def read_swarm(client: Client, batch_id: str) -> SwarmStatus | SwarmState | None:
    """A running swarm's status, or the final state of one that has completed; None if there is neither.

    Raises:
        SwarmUnresponsive: It is running, but no worker responds for it.
    """
    handle = handle_of(client, batch_id)

    async def read() -> SwarmStatus | SwarmState | None:
        description = await handle.describe()
        if description.status is WorkflowExecutionStatus.RUNNING:
            return await handle.query(Swarm.status, rpc_timeout=QUERY_TIMEOUT)
        if description.status is WorkflowExecutionStatus.COMPLETED:
            return await handle.result()
        return None

    return await if_found(_answer(batch_id, read()))


async def read_swarm_with_retries(client: Client, batch_id: str) -> SwarmStatus | SwarmState | None:
    """Call ``read_swarm`` until it answers, for up to ``MAX_SILENCE``."""
    return await _with_retries(lambda: read_swarm(client, batch_id))


async def read_ended_attempts(client: Client, known: SwarmStatus | SwarmState) -> EndedAttempts:
    """All attempts of a swarm that have ended.

    Raises:
        SwarmUnresponsive: The swarm is running, but no worker has responded for ``MAX_SILENCE``.
    """
    if isinstance(known, SwarmState):
        return known.ended

    handle = handle_of(client, known.batch.id)
    ended = EndedAttempts()

    async def read_next_part() -> tuple[EndedAttempt, ...]:
        return await _answer(known.batch.id, handle.query(Swarm.ended, len(ended), rpc_timeout=QUERY_TIMEOUT))

    while part := await _with_retries(read_next_part):
        ended.extend(part)
    return ended


async def _answer(batch_id: str, request: Awaitable[T]) -> T:
    """Await a request about a swarm. Any error of Temporal except NOT_FOUND is raised as ``SwarmUnresponsive``."""
    try:
        return await request
    except RPCError as error:
        if error.status is RPCStatusCode.NOT_FOUND:
            raise
        raise SwarmUnresponsive(
            f"no worker responds for batch {batch_id!r}: check that one is running ({error})"
        ) from error


async def _with_retries(read: Callable[[], Awaitable[T]]) -> T:
    """Repeat a read while the swarm is unresponsive, for up to ``MAX_SILENCE``: its worker may be restarting."""
    until = asyncio.get_running_loop().time() + MAX_SILENCE.total_seconds()
    while True:
        try:
            return await read()
        except SwarmUnresponsive:
            if asyncio.get_running_loop().time() > until:
                raise
        await asyncio.sleep(POLL_INTERVAL.total_seconds())


async def newest_run(client: Client, batch_id: str) -> tuple[str | None, WorkflowExecutionStatus | None] | None:
    """The id and the status of a swarm's newest run, which change if another client resumes it; None without a run."""
    now = await describe_workflow(client, f"{SWARM}{batch_id}")
    return None if now is None else (now.run_id, now.status)


async def read_start_state(client: Client, batch_id: str) -> SwarmState | None:
    """The input of a swarm's newest run, the only state that a terminated swarm leaves; None if there is no run."""
    return await if_found(read_start_input(client, f"{SWARM}{batch_id}", SwarmState))


# Finds the lines of a batch whose rollback finished after the swarm had recorded their end.


async def find_late_rollbacks(client: Client, known: SwarmStatus | SwarmState) -> list[LateRollback]:
    """Return the attempts that ended with an unfinished rollback, and have been undone completely since."""
    attempts = await read_ended_attempts(client, known)
    unfinished = [attempt for attempt in attempts.last().values() if attempt.state in _UNFINISHED_ROLLBACK]
    if not unfinished:
        return []
    lines = await if_found(load_lines(client, known.batch))
    if lines is None:
        # The batch's pages have expired, and the ids of its sagas can't be derived without its lines.
        return []

    async def check(attempt: EndedAttempt) -> LateRollback | None:
        saga = saga_id(known.batch.id, lines[attempt.place], attempt.attempt)
        if await read_state(client, saga) is not SagaState.COMPENSATED:
            return None
        end = await if_found(end_if_closed(client, saga))
        if end is None:
            return None
        # ``end`` has the amounts as they were when the line ended. The finished rollback has returned the rest.
        return LateRollback(attempt=attempt, returned=Counter(end.taken) - Counter(end.returned))

    return [rollback for rollback in await bounded_gather(check, unfinished) if rollback]


async def up_to_date(client: Client, known: SwarmState) -> SwarmState:
    """Return an ended swarm's state, updated with the rollbacks that finished after their lines had ended."""
    return known.after(await find_late_rollbacks(client, known))
