"""Reads the current state of a batch, without a worker.

The state of a batch workflow is only the starting point, because its lines' sagas may be ahead of it:

1. A batch that is running or was terminated has left only the state with which its last run began. The lines that it
   has started since are found by their ids.
2. The sagas' records take precedence. They show that a line was revoked, or that its rollback finished after the line
   ended. They also outlive the workflow's history.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import pairwise
from typing import NamedTuple

from temporalio.client import Client, WorkflowExecutionDescription, WorkflowExecutionStatus, WorkflowHandle

from countermand.agents.batch.lines import BatchLine, load_lines, parse_saga_id, saga_id
from countermand.agents.batch.outcomes import MoneyMoved, line_outcome_of, read_result, recorded_money, recorded_outcome
from countermand.agents.batch.state import BatchState, EndedAttempt
from countermand.agents.batch.workflow import PAUSED_MEMO, BatchWorkflow
from countermand.agents.chat.turn_io import LINE_WAITS, BatchLineWait
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.history.restore_markers import termination_reason
from countermand.saga.history.runs import describe_workflow, read_closed
from countermand.saga.history.temporal_queries import bounded_gather, if_found, read_start_input
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import BATCH
from countermand.saga.model.toolset import tools_of

_UNDONE = {TurnOutcome.COMPENSATED, TurnOutcome.REVOKED, TurnOutcome.PARTLY_COMPENSATED}
"""The outcomes after which an attempt returns no more money."""


class BatchNotFound(CountermandError):
    """Temporal does not have the batch; its file can start it."""

    def __init__(self, batch_id: str) -> None:
        super().__init__(
            f"batch {batch_id!r} is unknown, or its lines are no longer stored: run its file, which repeats no line"
        )


@dataclass(frozen=True)
class BatchSnapshot:
    """A batch at one moment.

    Attributes:
        state: Its settings and its progress.
        lines: Its lines, by their indexes.
        run: The newest run of its workflow.
        cancelling: The sagas of the running lines that were asked to roll back.
    """

    state: BatchState
    lines: Sequence[BatchLine]
    run: WorkflowExecutionDescription
    cancelling: Sequence[str]

    @property
    def is_active(self) -> bool:
        """Whether its workflow is at work, or will be as soon as a worker serves it."""
        has_work = bool(self.state.running or self.state.queue)
        return has_work and self.run.status is WorkflowExecutionStatus.RUNNING and not self.state.paused

    def saga_of(self, attempt: EndedAttempt) -> str:
        """The id of an attempt's saga."""
        return saga_id(self.state.batch.id, self.lines[attempt.place], attempt.attempt)


def handle_of(client: Client, batch_id: str) -> WorkflowHandle[BatchWorkflow, BatchState]:
    """A handle to the latest run of the batch's workflow."""
    return client.get_workflow_handle_for(BatchWorkflow.run, f"{BATCH}{batch_id}")


async def read_start_state(client: Client, batch_id: str) -> BatchState | None:
    """The input of a batch workflow's newest run, which has its settings; None if there is no run."""
    return await if_found(read_start_input(client, f"{BATCH}{batch_id}", BatchState))


async def read_snapshot(client: Client, batch_id: str) -> BatchSnapshot:
    """Read a batch.

    Raises:
        BatchNotFound: Temporal does not have its workflow, or its lines.
        AuditError: The records can't be read, or one was edited.
    """
    run = await describe_workflow(client, f"{BATCH}{batch_id}")
    if run is None:
        raise BatchNotFound(batch_id)
    is_completed = run.status is WorkflowExecutionStatus.COMPLETED
    if is_completed:
        state = await client.get_workflow_handle_for(BatchWorkflow.run, run.id, run_id=run.run_id).result()
    else:
        state = await read_start_input(client, run.id, BatchState, run_id=run.run_id)

    lines = await if_found(load_lines(client, state.batch))
    if lines is None:
        raise BatchNotFound(batch_id)
    started = [] if is_completed else await _find_started(client, state, lines)
    if not is_completed:
        state = await _with_started_lines(client, state, started)
        state = state.model_copy(update={"paused": await _why_paused(client, run) or state.paused})
    state = with_changes(state, await read_changes(client, state, lines))
    # A new workflow finds the lines to hold back by itself, since a corrected file may give them other users.
    state = state.model_copy(update={"users": {index: user for index in state.running if (user := lines[index].user)}})
    return BatchSnapshot(state, lines, run, [line.saga.id for line in started if line.is_cancelling])


async def _why_paused(client: Client, run: WorkflowExecutionDescription) -> str:
    """Why a run that has not completed starts no lines; empty if it does."""
    if run.status is WorkflowExecutionStatus.RUNNING:
        return await run.memo_value(PAUSED_MEMO, "")
    return await termination_reason(client, run) or "its workflow was stopped"


# What the lines' workflows know.


class _StartedLine(NamedTuple):
    """A line whose next attempt has a saga."""

    line_index: int
    attempt: int
    saga: WorkflowExecutionDescription

    @property
    def is_cancelling(self) -> bool:
        return self.saga.close_time is None and self.saga.raw_description.workflow_extended_info.cancel_requested


async def _with_started_lines(client: Client, state: BatchState, started: Sequence[_StartedLine]) -> BatchState:
    """Add the attempts that a run has started or seen end, to the state with which that run began."""
    running = [line for line in started if line.saga.close_time is None]
    waits: dict[str, BatchLineWait] = {}
    for line in running:
        if wait := await line.saga.memo_value(LINE_WAITS, None, type_hint=BatchLineWait):
            waits[line.saga.id] = wait
    sagas = {line.line_index: line.saga.id for line in running}
    # A line that was running and has no saga any more has ended long ago. Unless it has a record, it had no effect.
    state = state.with_queue({*state.queue, *state.running} - sagas.keys() - set(state.omitted))
    state = state.model_copy(update={"running": sagas, "waits": waits})

    async def read_outcome(line: _StartedLine) -> AttemptUpdate:
        outcome = line_outcome_of(await read_result(client, line.saga.id), tools_of(client))
        return AttemptUpdate(EndedAttempt(line.line_index, line.attempt, outcome.state), outcome.money)

    closed = [line for line in started if line.saga.close_time is not None]
    return with_changes(state, await bounded_gather(read_outcome, closed))


async def _find_started(client: Client, state: BatchState, lines: Sequence[BatchLine]) -> list[_StartedLine]:
    """Describe the sagas of the lines that were running when a run began, and of those that it has started."""
    earlier_attempts = state.ended.last_numbers()

    async def describe(indexes: Sequence[int]) -> list[_StartedLine]:
        attempts = {index: earlier_attempts.get(index, 0) + 1 for index in indexes}
        ids = [saga_id(state.batch.id, lines[index], attempt) for index, attempt in attempts.items()]
        sagas = await bounded_gather(lambda saga: describe_workflow(client, saga), ids)
        return [_StartedLine(*attempt, saga) for attempt, saga in zip(attempts.items(), sagas, strict=True) if saga]

    started = await describe([*state.running])
    successors = _successors([*state.running, *state.queue], lines)
    # Lines that follow no other start in the order of the queue, and a start that is under way takes a slot. So after
    # as many of them without a saga as there are slots, no later one has a saga.
    queue = sorted({*state.queue} - {*successors.values()})
    slots = state.settings.concurrency
    for first in range(0, len(queue), slots):
        found = await describe(queue[first : first + slots])
        if not found:
            break
        started += found

    reached = {*state.running, *(line.line_index for line in started)}
    while found := await describe([successors[index] for index in reached if index in successors]):
        started += found
        reached = {line.line_index for line in found}
    return started


def _successors(indexes: Sequence[int], lines: Sequence[BatchLine]) -> dict[int, int]:
    """Map each of these lines to the next one of its user, which can only start after it."""
    by_user = defaultdict[str, list[int]](list)
    for index in indexes:
        if user := lines[index].user:
            by_user[user].append(index)
    return dict(pair for of_user in by_user.values() for pair in pairwise(of_user))


# What the lines' records know.


class AttemptUpdate(NamedTuple):
    """An attempt that a batch's state lacks, or has with another outcome.

    Attributes:
        attempt: The attempt, with its current outcome.
        money: The part of its money that the state's totals don't include yet.
        request: The ``request_digest`` of its line when it ran; empty if that is not known.
    """

    attempt: EndedAttempt
    money: MoneyMoved
    request: str = ""


def with_changes(state: BatchState, changes: Sequence[AttemptUpdate]) -> BatchState:
    """The state with the changes applied, which are in the order of each line's attempts."""
    money = reduce(MoneyMoved.plus, (change.money for change in changes), MoneyMoved())
    return state.with_ended([change.attempt for change in changes], money)


async def read_changes(client: Client, state: BatchState, lines: Sequence[BatchLine]) -> list[AttemptUpdate]:
    """Compare a batch's state with the records of its sagas. Only a record that differs is read, and verified."""
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    indexes = {line.id: index for index, line in enumerate(lines)}
    last_attempts = state.ended.last()
    running = set(state.running.values())
    differing: list[tuple[int, int]] = []
    for saga, saga_state in (await records_of(client).states_in_batch(state.batch.id)).items():
        line_id, number = parse_saga_id(saga) or ("", 0)
        if line_id not in indexes or saga in running:
            continue
        last = last_attempts.get(indexes[line_id])
        is_new = last is None or number > last.attempt
        if is_new or (last and number == last.attempt and last.state.saga_state is not saga_state):
            differing.append((indexes[line_id], number))

    async def read(attempt: tuple[int, int]) -> AttemptUpdate | None:
        index, number = attempt
        last = last_attempts.get(index)
        known = last.state if last and last.attempt == number else None
        return await _read_change(client, saga_id(state.batch.id, lines[index], number), index, number, known)

    return [change for change in await bounded_gather(read, sorted(differing)) if change]


async def _read_change(
    client: Client, saga: str, index: int, number: int, known: TurnOutcome | None
) -> AttemptUpdate | None:
    """Read an attempt's record. ``known`` is the outcome that the batch's state has for the attempt, if any."""
    record = await read_closed(client, saga)
    if record is None:
        return None
    outcome = recorded_outcome(record)
    money = recorded_money(record, tools_of(client))

    if known is not None:
        # The sums have what the saga has returned. Its later refunds are added once, when they are complete.
        is_completed_now = outcome in _UNDONE and known not in _UNDONE
        money = money.since(await _counted_money(client, saga, known, money)) if is_completed_now else MoneyMoved()
    return AttemptUpdate(EndedAttempt(index, number, outcome), money, record.request)


async def _counted_money(client: Client, saga: str, known: TurnOutcome, recorded: MoneyMoved) -> MoneyMoved:
    """The money that the batch's totals already include for an attempt."""
    result = await read_result(client, saga)
    if result is None and known is TurnOutcome.COMMITTED:
        # Its history has expired.
        return MoneyMoved(taken=recorded.taken)
    return line_outcome_of(result, tools_of(client)).money
