"""Connects a run with the saga of its thread's checkpoint: it continues that saga, or settles it and begins another."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import takewhile
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver

from countermand.application.calls.ledger import Ledger
from countermand.application.calls.pending import is_for_pending
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.engine import Engine
from countermand.application.engine.remote import RemoteSaga
from countermand.application.engine.waiting import Mode
from countermand.application.graphs.notices import Graph
from countermand.application.langgraph_internals import PregelTask
from countermand.saga.audit.entries import digest
from countermand.saga.driven.application import Progress
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import UNFINISHED, Cause, CauseKind, SagaReport, SagaState
from countermand.saga.model.types import Frozen, Principal
from countermand.saga.policy.session import SessionState
from countermand.saga.recovery.namespace import retention
from countermand.saga.recovery.revoke import revoked_among
from countermand.saga.recovery.sagas import SagaNotFound, read_saga
from countermand.tools.langchain.invocation import error_in

STAMP = "countermand"
"""The entry of a run's metadata that holds its ``Stamp``. LangGraph copies it into each checkpoint."""

_REMEMBERED = 50
"""Of how many committed sagas a thread learns that they were revoked."""


class Stamp(Frozen):
    """A checkpoint's saga, which exists only if it had a step; its run; and what the thread's earlier sagas did."""

    saga: str
    run: str
    earlier: SessionState = SessionState()
    may_stay_open: bool = False
    committed: tuple[str, ...] = ()
    rolling_back: tuple[str, ...] = ()


@dataclass(frozen=True)
class Origin:
    """The last checkpoint that a run has written, and the number of ``edits`` (updates and forks) since."""

    stamp: Stamp
    step: int
    edits: int
    written: datetime


async def find_origin(saver: BaseCheckpointSaver[Any], config: RunnableConfig, mode: Mode) -> Origin | None:
    """Where a run starts from; None for a new thread, or one that has not run in a transaction."""
    edits, at = 0, config
    while at and (saved := await mode.call(saver.get_tuple, saver.aget_tuple, at)):
        if saved.metadata.get("source") not in {"update", "fork"}:
            if (stamp := saved.metadata.get(STAMP)) is None:
                break
            written = datetime.fromisoformat(saved.checkpoint["ts"])
            return Origin(Stamp.model_validate_json(stamp), saved.metadata.get("step", -1), edits, written)
        edits, at = edits + 1, saved.parent_config
    return None


async def awaits_provider(
    transaction: Transaction, graph: Graph, thread: RunnableConfig, stamp: Stamp, mode: Mode
) -> bool:
    """Whether the thread's saga is open, and its run is interrupted for nothing but pending steps."""
    state = await mode.call(graph.get_state, graph.aget_state, thread)
    if transaction.started or not state.interrupts or not all(map(is_for_pending, state.interrupts)):
        return False
    if any(map(error_in, takewhile(lambda message: message.type != "ai", reversed(state.values["messages"])))):
        # Behind a new message, a parallel call that other middleware has blocked would not count as refused.
        return False
    progress = await mode.wait(transaction.engine.submit(transaction.saga(stamp.saga).resume()))
    return progress is not None and progress.ended is None


async def settle(transaction: Transaction, stamp: Stamp, mode: Mode) -> tuple[list[SagaReport], Stamp]:
    """Before new input: the rollbacks and revocations that the thread has to learn of, and which may follow."""
    last = await _continue_or_end(transaction, stamp, mode)
    return await mode.wait(transaction.engine.submit(_news(transaction.engine, stamp, last)))


async def _news(engine: Engine, stamp: Stamp, last: SagaReport | None) -> tuple[list[SagaReport], Stamp]:
    client, undone = await engine.client(), [last] if last and last.state is not SagaState.COMMITTED else []
    committed = [*stamp.committed, *([last.id] if last and not undone else [])][-_REMEMBERED:]
    rolling_back: list[str] = []
    for saga_id in [*stamp.rolling_back, *(report.id for report in undone if report.state in UNFINISHED)]:
        with suppress(SagaNotFound):
            if (saga := await read_saga(client, saga_id)).state in UNFINISHED:
                rolling_back.append(saga_id)
            else:
                undone.append(saga.as_report())
    if committed:
        undone += await revoked_among(client, committed)
    kept = tuple(saga_id for saga_id in committed if all(report.id != saga_id for report in undone))
    return undone, stamp.model_copy(update={"committed": kept, "rolling_back": tuple(rolling_back)})


async def _continue_or_end(transaction: Transaction, stamp: Stamp, mode: Mode) -> SagaReport | None:
    """Continue the thread's saga if it waits for a message, or else end it and return its report."""
    remote = transaction.saga(stamp.saga)
    if stamp.may_stay_open and not transaction.started:
        progress = await mode.wait(transaction.engine.submit(remote.resume()))
        if progress is not None and progress.awaits_message:
            transaction.earlier = transaction.earlier.merged(stamp.earlier)
            _adopt(transaction, remote, progress)
            return None
    cause = Cause(kind=CauseKind.NOT_COMMITTED, message="the thread got new input before the run had ended")
    ended = await mode.wait(transaction.engine.submit(remote.end(cause)))
    transaction.earlier = transaction.earlier.merged(ended.session if ended else stamp.earlier)
    return ended.report if ended else None


async def resume(transaction: Transaction, origin: Origin, mode: Mode) -> None:
    """Make the checkpoint's saga the transaction's. If that was rolled back, so is the transaction.

    Raises:
        CountermandError: The transaction already has another saga, or the checkpoint is too old to tell.
    """
    engine, remote = transaction.engine, transaction.saga(origin.stamp.saga)
    if transaction.started:
        raise CountermandError(
            "a run that is resumed continues its own saga: resume it before the block's first effect"
        )
    progress = await mode.wait(engine.submit(remote.resume()))
    transaction.earlier = transaction.earlier.merged(origin.stamp.earlier)
    if progress is None:
        client = await mode.wait(engine.submit(engine.client()))
        if datetime.now(UTC) - origin.written > await mode.wait(engine.submit(retention(client))):
            raise CountermandError(
                "the checkpoint is older than Temporal's histories, so its effects may have been undone: send new input"
            )
        transaction.remote = transaction.saga(remote.id)
    elif progress.ended is None:
        _adopt(transaction, remote, progress)
    elif progress.ended.report.state is SagaState.COMMITTED:
        transaction.earlier = transaction.earlier.merged(progress.ended.session)
        transaction.ledger.load(progress, committed_in=remote.id)
    elif not _precedes_calls(origin, progress):
        transaction.remote, transaction.ended = remote, progress.ended


def _adopt(transaction: Transaction, remote: RemoteSaga, progress: Progress) -> None:
    remote.start = remote.start.model_copy(update={"principal": progress.principal})
    transaction.remote, transaction.started = remote, True
    transaction.ledger.load(progress)
    transaction.engine.submit(remote.hold())
    if isinstance(transaction.terms.principal, Principal):
        # The run may commit without another call.
        try:
            transaction.check_principal(transaction.terms.principal)
        except CountermandError as error:
            transaction.failure = error


def _precedes_calls(origin: Origin, progress: Progress) -> bool:
    """Whether a run can start over from a checkpoint: it knows nothing of a saga of which nothing remains."""
    ledger = Ledger()
    ledger.load(progress)
    # A checkpoint also holds the results of the next superstep's finished tasks.
    later = (
        entry.position
        and entry.position[0].graph == origin.stamp.run
        and entry.position[0].step > origin.step + 1 + origin.edits
        for entry in ledger.entries
    )
    return progress.ended is not None and progress.ended.report.state is SagaState.COMPENSATED and all(later)


async def join_task(transaction: Transaction, settings: dict[str, Any], mode: Mode) -> bool:
    """Whether a block begins in a task of a graph without a saga. If the task runs again, its saga continues."""
    if (task := PregelTask.of(settings)) is None:
        return False
    *before, saga_id = (f"run-{digest([task.id, number])[-32:]}" for number in range(task.next_call() + 1))
    if task.is_retried:
        for earlier in before:
            progress = await mode.wait(transaction.engine.submit(transaction.saga(earlier).resume()))
            if progress and progress.ended and progress.ended.report.state is SagaState.COMMITTED:
                transaction.ledger.load(progress, committed_in=earlier)
    if task.is_resumed:
        await resume(transaction, Origin(Stamp(saga=saga_id, run=""), 0, 0, datetime.now(UTC)), mode)
    else:
        transaction.remote = transaction.saga(saga_id)
    return True
