# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false
"""Connects a run with the saga of its thread's checkpoint: it continues that saga, or settles it and begins another."""

from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import takewhile
from typing import Any, Self, cast

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.constants import END
from langgraph.pregel import NodeBuilder
from langgraph.types import StateSnapshot

from countermand.application.calls.ledger import Ledger
from countermand.application.calls.step import is_for_pending
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.caller import Caller
from countermand.application.engine.remote import RemoteSaga
from countermand.application.langgraph_internals import CHECKPOINTER, Graph
from countermand.application.notices import closing_messages
from countermand.saga.driven.application import Progress
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import UNFINISHED, Cause, CauseKind, SagaReport, SagaState, undid_nothing
from countermand.saga.model.types import Frozen, Principal
from countermand.saga.policy.session import SessionState
from countermand.saga.recovery.namespace import retention
from countermand.saga.recovery.revoke import revoked_among
from countermand.saga.recovery.sagas import SagaNotFound, read_saga
from countermand.tools.langchain.invocation import error_in

STAMP = "countermand"
"""The entry of a run's metadata that holds its ``Stamp``. LangGraph copies it into each checkpoint."""

WRITER = "countermand_rollback"
"""The name of the node that adds a notice to a thread."""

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
    run_id: object


@dataclass
class Thread:
    """A thread of a graph. Its checkpointer is used in the caller's thread or loop.

    Attributes:
        graph: The graph, with the checkpointer of the run.
        checkpoint_id: The checkpoint that the run names, if it does not start from the newest.
    """

    graph: Graph
    id: str
    checkpoint_id: str | None

    @classmethod
    def of(cls, graph: Graph, config: RunnableConfig) -> Self | None:
        """The thread of a run; None if it has no checkpointer."""
        bound = (graph.config or {}).get("configurable", {})
        own: dict[str, Any] = {**bound, **config, **(config.get("configurable") or {})}
        settings: dict[str, Any] = own if "thread_id" in own else {**ensure_config().get("configurable", {}), **own}
        saver = None if graph.checkpointer is False else settings.get(CHECKPOINTER, graph.checkpointer)
        if not (isinstance(saver, BaseCheckpointSaver) and "thread_id" in settings):
            return None
        # ``Pregel.copy`` would lose the list of the types that its checkpoints may contain.
        graph = copy(graph)
        graph.checkpointer = saver
        return cls(graph, str(settings["thread_id"]), settings.get("checkpoint_id"))

    @property
    def config(self) -> RunnableConfig:
        """The address of its checkpoint."""
        checkpoint = {"checkpoint_id": self.checkpoint_id} if self.checkpoint_id else {}
        return {"configurable": {"thread_id": self.id, "checkpoint_ns": "", **checkpoint}}

    async def origin(self, caller: Caller) -> Origin | None:
        """Where a run starts from; None for a new thread, or one that has not run in a wrapped graph."""
        saver, edits, at = cast("BaseCheckpointSaver[Any]", self.graph.checkpointer), 0, self.config
        while at and (saved := await caller.call(saver.get_tuple, saver.aget_tuple, at)):
            metadata = saved.metadata
            if metadata.get("source") not in {"update", "fork"}:
                if (stamp := metadata.get(STAMP)) is None:
                    break
                written, run_id = datetime.fromisoformat(saved.checkpoint["ts"]), metadata.get("run_id")
                return Origin(Stamp.model_validate_json(stamp), metadata.get("step", -1), edits, written, run_id)
            edits, at = edits + 1, saved.parent_config
        return None

    async def state(self, caller: Caller) -> StateSnapshot:
        """The state at its checkpoint."""
        return await caller.call(self.graph.get_state, self.graph.aget_state, self.config)

    async def tell(self, report: SagaReport, notice: str, caller: Caller, *, run_id: object) -> bool:
        """Append a notice to the state's ``messages``, if it has any. Returns False if it has this notice already.

        Args:
            report: The saga that was rolled back.
            notice: The text.
            caller: Uses the checkpointer.
            run_id: The server's id of the run that the notice is about. The server deletes a run's checkpoints by it,
                and LangGraph drops the input of a run whose id is on the last checkpoint.
        """
        if "messages" not in self.graph.channels:
            return True
        messages: list[object] = [*(await self.state(caller)).values.get("messages", ())]
        if not (added := closing_messages(messages, report, notice)):
            return False
        kept = messages if isinstance(self.graph.channels["messages"], LastValue) else []
        # An update as one of the graph's own nodes would run that node's conditional edges.
        graph = copy(self.graph)
        graph.nodes = {**graph.nodes, WRITER: NodeBuilder().subscribe_only("messages").write_to("messages").build()}
        at, of_run = self.config, {"run_id": run_id or report.id}
        # As END, an update keeps the writes of finished tasks, and drops the tasks that would run next.
        for values, node in ((None, END), ([*kept, *added], WRITER), (None, END)):
            # A copy, since LangGraph 1.2.0 writes into the metadata that it is given.
            config: RunnableConfig = {"configurable": at.get("configurable", {}) | of_run, "metadata": {**of_run}}
            at = await caller.call(graph.update_state, graph.aupdate_state, config, values, node)
        self.checkpoint_id = self.checkpoint_id and at.get("configurable", {})["checkpoint_id"]
        return True


async def awaits_provider(transaction: Transaction, state: StateSnapshot, stamp: Stamp) -> bool:
    """Whether the thread's saga is open, and its run is interrupted for nothing but pending steps."""
    if not state.interrupts or not all(map(is_for_pending, state.interrupts)):
        return False
    if any(map(error_in, takewhile(lambda message: message.type != "ai", reversed(state.values["messages"])))):
        # Behind a new message, a parallel call that other middleware has blocked would not count as refused.
        return False
    return await is_open(transaction, stamp)


async def is_open(transaction: Transaction, stamp: Stamp) -> bool:
    """Whether a transaction could continue the saga of a checkpoint."""
    if stamp.saga == transaction.remote.id or transaction.remote.started:
        return stamp.run in transaction.ledger.paused
    progress = await transaction.saga(stamp.saga).resume()
    return progress is not None and progress.ended is None


async def settle(transaction: Transaction, stamp: Stamp) -> tuple[list[SagaReport], Stamp]:
    """Before new input: the rollbacks and revocations that the thread has to learn of, and which may follow."""
    last, client = await _continue_or_end(transaction, stamp), await transaction.engine.client()
    undone = [last] if last and last.state is not SagaState.COMMITTED else []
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
    news = [report for report in undone if not undid_nothing(report)]
    return news, stamp.model_copy(update={"committed": kept, "rolling_back": tuple(rolling_back)})


async def _continue_or_end(transaction: Transaction, stamp: Stamp) -> SagaReport | None:
    """Continue the thread's saga if it waits for a message, or else end it and return its report."""
    remote = transaction.saga(stamp.saga)
    if stamp.may_stay_open and not transaction.remote.started:
        progress = await remote.resume()
        if progress is not None and progress.awaits_message:
            transaction.earlier = transaction.earlier.merged(stamp.earlier)
            await _adopt(transaction, remote, progress)
            return None
    cause = Cause(kind=CauseKind.NOT_COMMITTED, message="the thread got new input before the run had ended")
    ended = await remote.end(cause)
    transaction.earlier = transaction.earlier.merged(ended.session if ended else stamp.earlier)
    return ended.report if ended else None


async def resume(transaction: Transaction, origin: Origin) -> None:
    """Make the checkpoint's saga the transaction's. If that was rolled back, so is the transaction.

    Raises:
        CountermandError: The transaction already has another saga, or the checkpoint is too old to tell.
    """
    if transaction.remote.started:
        raise CountermandError(
            "a run that is resumed continues its own saga: resume it before the block's first effect"
        )
    remote = transaction.saga(origin.stamp.saga)
    progress = await remote.resume()
    transaction.earlier = transaction.earlier.merged(origin.stamp.earlier)
    if progress is None:
        if datetime.now(UTC) - origin.written > await retention(await transaction.engine.client()):
            raise CountermandError(
                "the checkpoint is older than Temporal's histories, so its effects may have been undone: send new input"
            )
        transaction.remote = transaction.saga(remote.id)
    elif progress.ended is None:
        await _adopt(transaction, remote, progress)
    elif progress.ended.report.state is SagaState.COMMITTED:
        transaction.earlier = transaction.earlier.merged(progress.ended.session)
        transaction.ledger.load(progress, committed_in=remote.id)
    elif not (undid_nothing(progress.ended.report) or _precedes_calls(origin, progress)):
        transaction.remote, remote.ended = remote, progress.ended


async def _adopt(transaction: Transaction, remote: RemoteSaga, progress: Progress) -> None:
    remote.start, remote.started = remote.start.model_copy(update={"principal": progress.principal}), True
    transaction.remote = remote
    transaction.ledger.load(progress)
    if not transaction.is_finished:  # Otherwise the run was cancelled meanwhile, and the lease runs out.
        await remote.hold()
    if isinstance(transaction.terms.principal, Principal):
        # The run may commit without another call.
        try:
            transaction.check_principal(transaction.terms.principal)
        except CountermandError as error:
            transaction.fail(error)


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
