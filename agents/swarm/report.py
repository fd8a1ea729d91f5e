"""Reads a swarm: its progress, and the report of all its lines."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from typing import TypeVar

from pydantic import Field
from temporalio.client import Client, WorkflowExecution, WorkflowExecutionStatus, WorkflowFailureError, WorkflowHandle
from temporalio.service import RPCError, RPCStatusCode

from countermand.agents.swarm.lines import Amounts, Line, end_if_closed, load_lines, money_moved, saga_id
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
"""The memo of a swarm's workflow that holds the name of the batch's file."""

POLL_INTERVAL = timedelta(milliseconds=300)
"""The time between two queries for the progress of a running swarm."""

MAX_SILENCE = timedelta(seconds=30)
"""How long a client retries while no worker responds for a swarm; running sagas continue meanwhile."""

QUERY_TIMEOUT = timedelta(seconds=10)

_UNSETTLED = {Ending.COMPENSATING, Ending.NEEDS_ATTENTION}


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
    executions = {
        execution.id: execution
        async for execution in client.list_workflows(f"WorkflowId STARTS_WITH {quoted(f'{batch_id}/')}")
    }
    attempts: dict[int, list[EndedAttempt]] = {}
    for attempt in await read_ended_attempts(client, known):
        if attempt.place not in withdrawn:
            attempts.setdefault(attempt.place, []).append(attempt)
    report_lines = await bounded_gather(
        lambda item: _report_line(client, batch_id, lines[item[0]], item[1], executions), attempts.items()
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
    """Add the totals to a batch's lines."""
    return SwarmReport(
        batch=batch_id,
        lines=tuple(lines),
        waiting=total - len(lines),
        states={
            state: _sums([line for line in lines if line.state is state]) for state in {line.state for line in lines}
        },
        total=_sums(lines),
        failures=_failures((line.tool, line.cause) for line in lines if line.cause),
        began=min((execution.start_time for execution in executions), default=None),
        ended=max((execution.close_time for execution in executions if execution.close_time), default=None),
    )


async def read_failures(client: Client, batch_id: str) -> tuple[Failures, ...]:
    """Why a batch's lines failed, the most frequent cause first; without lines that Temporal no longer has."""
    known = await read_swarm_with_retries(client, batch_id)
    if known is None:
        return ()
    last, withdrawn = {ended.place: ended for ended in await read_ended_attempts(client, known)}, {*known.withdrawn}
    failed = [
        last[place]
        for place in sorted(last.keys() - withdrawn)
        if last[place].state not in {Ending.COMMITTED, Ending.NO_EFFECT}
    ]
    lines = await load_lines(client, known.batch) if failed else ()
    sagas = await bounded_gather(
        lambda ended: if_found(_read_saga(client, saga_id(batch_id, lines[ended.place], ended.attempt), ended.state)),
        failed,
    )
    return _failures((_failed_tool(report), report.cause) for report, _ in filter(None, sagas) if report.cause)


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
    report, result = await _read_saga(client, saga_id(batch_id, line, ended.attempt), ended.state)
    return LineReport(
        number=line.number, id=line.id, text=result.text if result else "", ending=_ending(report, result), saga=report
    )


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
    sagas = [saga_id(batch_id, line, attempt.attempt) for attempt in attempts]
    results = [await _read_saga(client, saga, attempt.state) for saga, attempt in zip(sagas, attempts, strict=True)]
    money = [_money(report, result, tools_of(client)) for report, result in results if result]
    report, result = results[-1]
    execution = executions.get(sagas[-1])
    return ReportLine(
        number=line.number,
        id=line.id,
        saga=sagas[-1],
        attempt=attempts[-1].attempt,
        state=_ending(report, result),
        text=line.text,
        said=result.text if result else "",
        cause=report.cause,
        tool=_failed_tool(report),
        seconds=(execution.close_time - execution.start_time).total_seconds()
        if execution and execution.close_time
        else None,
        taken=_total(taken for taken, _ in money),
        returned=_total(returned for _, returned in money),
        residuals=report.residuals,
    )


def _money(report: SagaReport, result: TurnResult, tools: Toolset) -> tuple[Amounts, Amounts]:
    """What a saga took and returned, including the refunds of a rollback that finished after its line."""
    taken, returned = money_moved(result, tools)
    finished_later = report.state is SagaState.COMPENSATED and result.saga.state is not SagaState.COMPENSATED
    return taken, taken if finished_later else returned


def _failed_tool(report: SagaReport) -> str:
    """The tool that ended a saga; if an agent gave up, the last tool that refused a call."""
    if report.cause is None:
        return ""
    if report.cause.step_no is not None:
        return report.steps[report.cause.step_no - 1].tool if report.steps else ""
    return next((step.tool for step in reversed(report.steps) if step.outcome is Outcome.REFUSED), "")


def _ending(report: SagaReport, result: TurnResult | None) -> Ending:
    return ending_of(report.state, no_effect=result is not None and result.no_effect)


async def _read_saga(client: Client, saga: str, state: Ending) -> tuple[SagaReport, TurnResult | None]:
    """A saga's report and result; a terminated saga has no result, and its report comes from its recovery."""
    try:
        result = await client.get_workflow_handle_for(GraphTurn.run, saga).result()
    except WorkflowFailureError:
        detail = await read_saga(client, saga)
        fields = detail.model_dump(include={"cause", "cancelled", "residuals"})
        return SagaReport.model_validate(fields | {"id": saga, "state": detail.state or state}), None
    unsettled = result.saga.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}
    if unsettled and await read_state(client, saga) is not result.saga.state:
        # The rollback continued after the line had ended.
        detail = await read_saga(client, saga)
        if detail.state is not None:
            return result.saga.model_copy(update={"state": detail.state, "residuals": detail.residuals}), result
    return result.saga, result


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
        now = await handle.describe()
        if now.status is WorkflowExecutionStatus.RUNNING:
            return await handle.query(Swarm.status, rpc_timeout=QUERY_TIMEOUT)
        return await handle.result() if now.status is WorkflowExecutionStatus.COMPLETED else None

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
    handle, ended = handle_of(client, known.batch.id), EndedAttempts()
    while more := await _with_retries(
        lambda: _answer(known.batch.id, handle.query(Swarm.ended, len(ended), rpc_timeout=QUERY_TIMEOUT))
    ):
        ended.extend(more)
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
    """The state that the newest run of a terminated swarm started with; None if there is no run."""
    return await if_found(read_start_input(client, f"{SWARM}{batch_id}", SwarmState))


# Finds the lines of a batch whose rollback finished after the swarm had recorded their end.


async def find_late_rollbacks(client: Client, known: SwarmStatus | SwarmState) -> list[LateRollback]:
    """Return the attempts that ended with an unfinished rollback, and have been undone completely since."""
    last = (await read_ended_attempts(client, known)).last()
    unsettled = [attempt for attempt in last.values() if attempt.state in _UNSETTLED]
    lines = await if_found(load_lines(client, known.batch)) if unsettled else None
    if lines is None:
        return []

    async def check(attempt: EndedAttempt) -> LateRollback | None:
        saga = saga_id(known.batch.id, lines[attempt.place], attempt.attempt)
        if await read_state(client, saga) is not SagaState.COMPENSATED:
            return None
        end = await if_found(end_if_closed(client, saga))
        if end is None:
            return None
        return LateRollback(attempt=attempt, returned=Counter(end.taken) - Counter(end.returned))

    return [rollback for rollback in await bounded_gather(check, unsettled) if rollback]


async def up_to_date(client: Client, known: SwarmState) -> SwarmState:
    """Return a stopped swarm's state, updated with the rollbacks that finished after their lines had ended."""
    return known.after(await find_late_rollbacks(client, known))
