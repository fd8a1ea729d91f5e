# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false
"""Connects a run with the saga of its thread's checkpoint: it continues that saga, or settles it and begins another."""

import uuid
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache
from itertools import takewhile
from typing import Any, Literal, Self, cast

from langchain_core.messages import RemoveMessage, ToolMessage, convert_to_messages
from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple
from langgraph.constants import END
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.pregel import NodeBuilder, Pregel
from langgraph.types import Interrupt, StateSnapshot
from pydantic import ValidationError

from countermand.agents.calls.caller import Caller
from countermand.agents.calls.langgraph_internals import (
    CHECKPOINTER,
    NO_ANSWER,
    NO_TASK,
    Graph,
    has_failed_with,
    has_unaddressed_answer,
    interrupt_writes,
    interrupts_by_task,
    missing_nodes,
    pending_interrupts,
)
from countermand.agents.calls.memo import CallMemo
from countermand.agents.calls.notices import closing_messages, last_turn, unanswered_calls
from countermand.agents.calls.remote import RemoteSaga
from countermand.agents.calls.repeats import continuation_of, report_of_run, rest_of
from countermand.agents.calls.step import is_for_pending
from countermand.agents.calls.transaction import Transaction
from countermand.saga.driven.messages import Ended, Progress
from countermand.saga.model.errors import CountermandError, Overloaded, SagaRolledBack
from countermand.saga.model.ids import REQUEST
from countermand.saga.model.reports import (
    LASTING,
    UNFINISHED,
    Cause,
    CauseKind,
    SagaReport,
    SagaState,
    can_go_forward,
    keeps_calls,
    undid_nothing,
)
from countermand.saga.model.types import Frozen
from countermand.saga.policy.limits import SessionState
from countermand.saga.recovery.namespace import retention
from countermand.saga.recovery.residuals import awaits_decision
from countermand.saga.recovery.sagas import SagaNotFound, read_saga
from countermand.saga.recovery.undo_saga import revoked_among
from countermand.saga.requests import next_attempt
from countermand.tools.langchain import namesakes
from countermand.tools.langchain.saga_tool import error_in

STAMP = "countermand"
"""The entry of a run's metadata that holds its ``Stamp``. LangGraph copies it into each checkpoint."""

_EDITS = {"update", "fork"}

WRITER = "countermand_rollback"
"""The name of the node that adds a notice to a thread."""

MERGED = "countermand_merged"
"""The entry of a checkpoint's metadata that names the saga whose messages it has taken over from another branch."""

_NOT_MADE = "The run has stopped here, because the system was overloaded. This call has no result."

REMEMBERED = 50
"""How many committed sagas a thread remembers, to learn that they were revoked; and how many keys of resumed runs."""


class Stamp(Frozen):
    """What each checkpoint's metadata says about sagas: its own saga and run, and the thread's earlier sagas.

    The saga has a workflow only if its run had a step.

    Attributes:
        format: The version of these fields. The first is not written.
        unsettled: The sagas that are still being undone, or wait for a person.
        finishes: The saga that has stopped after its pivot, if the run takes it to the end.
        since: The thread's newest checkpoint before the run began. Later ones of other runs overlap with it.
        asks: The tools that the run's fork could not undo.
        resumed_by: The digests of the idempotency keys with which the thread was resumed.
    """

    format: Literal[1] = 1
    saga: str
    run: str
    earlier: SessionState = SessionState()
    may_stay_open: bool = False
    committed: tuple[str, ...] = ()
    unsettled: tuple[str, ...] = ()
    finishes: str = ""
    since: str = ""
    asks: tuple[str, ...] = ()
    resumed_by: tuple[str, ...] = ()


def stamp_of(saved: CheckpointTuple) -> Stamp | None:
    """The stamp of a checkpoint that a run of a wrapped graph has written; None for an update or a fork."""
    stamp = None if saved.metadata.get("source") in _EDITS else saved.metadata.get(STAMP)
    return None if stamp is None else _parsed(stamp)


@lru_cache(maxsize=64)
def _parsed(stamp: str) -> Stamp:
    """All checkpoints of a run have the same stamp."""
    try:
        return Stamp.model_validate_json(stamp)
    except ValidationError as error:
        raise CountermandError(
            "the thread's checkpoint is from a newer version of Countermand, or its metadata was changed: upgrade"
        ) from error


@dataclass(frozen=True)
class Origin:
    """Where a run starts: the last checkpoint that a run has written, and the ``edits`` (updates and forks) since.

    Attributes:
        config: Identifies the checkpoint that the run has written.
        is_named: The run names its checkpoint, as a replay does.
        is_unfinished: A task of that run has failed, or was interrupted.
        is_paused_here: The very checkpoint that the run starts from has interrupts without an answer.
        interrupts: Those of that checkpoint; or if it has none, those that an update has come after.
        was_turned_away: A task of that run has failed with ``Overloaded``.
        keeps_answer: It still has an earlier answer that was given without an interrupt's id.
        listed: The interrupts that it lists, by the ids of their tasks. A task whose question was withdrawn has none.
    """

    stamp: Stamp
    config: RunnableConfig
    step: int
    edits: int
    written: datetime
    run_id: object
    is_named: bool
    is_unfinished: bool
    is_paused_here: bool
    interrupts: tuple[Interrupt, ...]
    was_turned_away: bool
    keeps_answer: bool
    listed: dict[str, tuple[Interrupt, ...]]


@dataclass
class Thread:
    """A thread of a graph. Its checkpointer is used in the caller's thread or loop.

    Attributes:
        graph: The graph, with the checkpointer of the run.
        checkpoint_id: The checkpoint that the run names, if it does not start from the newest.
        start: The checkpoint at which ``origin`` has begun to look; None if there is none.
    """

    graph: Graph
    id: str
    checkpoint_id: str | None
    start: str | None = None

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
        """The config that identifies the thread's checkpoint."""
        checkpoint = {"checkpoint_id": self.checkpoint_id} if self.checkpoint_id else {}
        return {"configurable": {"thread_id": self.id, "checkpoint_ns": "", **checkpoint}}

    @property
    def saver(self) -> "BaseCheckpointSaver[Any]":
        """The thread's checkpointer."""
        return cast("BaseCheckpointSaver[Any]", self.graph.checkpointer)

    def read_only(self) -> dict[str, object]:
        """The ``configurable`` of a run that starts from this thread's state, and writes nothing to it."""

        def drop(config: RunnableConfig, *_args: object, **_kwargs: object) -> RunnableConfig:
            return config

        async def adrop(config: RunnableConfig, *_args: object, **_kwargs: object) -> RunnableConfig:
            return config

        # A copy has all the ways in which a saver reads, such as its serializer and its connections.
        saver = copy(self.saver)
        vars(saver).update(put=drop, put_writes=drop, aput=adrop, aput_writes=adrop)
        return {CHECKPOINTER: saver}

    async def origin(self, caller: Caller) -> Origin | None:
        """Where a run starts from; None for a new thread, or one that has not run in a wrapped graph."""
        edits: list[CheckpointTuple] = []
        at = self.config
        while at and (saved := await self.read(at, caller)):
            if not edits:
                self.start = saved.checkpoint["id"]
            if stamp := stamp_of(saved):
                return self._origin(saved, stamp, edits)
            if saved.metadata.get("source") not in _EDITS:
                break
            edits.append(saved)
            at = saved.parent_config
        return None

    def _origin(self, saved: CheckpointTuple, stamp: Stamp, edits: list[CheckpointTuple]) -> Origin:
        line = [*edits, saved]
        newest_first = [pending_interrupts(each) for each in line]
        # A run from an older checkpoint begins with a copy of it, and may have paused before it has written another.
        of_forks = [each.metadata.get(STAMP) for each in edits if each.metadata.get("source") == "fork"]
        return Origin(
            stamp=next(map(_parsed, filter(None, of_forks)), stamp),
            config=saved.config,
            step=saved.metadata.get("step", -1),
            edits=len(edits),
            written=datetime.fromisoformat(saved.checkpoint["ts"]),
            run_id=saved.metadata.get("run_id"),
            is_named=self.checkpoint_id is not None,
            is_unfinished=bool(saved.pending_writes),
            is_paused_here=bool(newest_first[0]),
            interrupts=next(filter(None, newest_first), ()),
            was_turned_away=has_failed_with(line[0], Overloaded),
            keeps_answer=has_unaddressed_answer(line[0]),
            listed=interrupts_by_task(line[0]),
        )

    async def read(self, at: RunnableConfig, caller: Caller) -> CheckpointTuple | None:
        """Read a checkpoint."""
        return await caller.call(self.saver.get_tuple, self.saver.aget_tuple, at)

    async def newest(
        self, at: RunnableConfig, caller: Caller, *, limit: int, before: RunnableConfig | None = None
    ) -> list[CheckpointTuple]:
        """Read the newest checkpoints of a namespace, or those ``before`` one of them; the newest first."""

        def page() -> list[CheckpointTuple]:
            return [*self.saver.list(at, before=before, limit=limit)]

        async def apage() -> list[CheckpointTuple]:
            return [saved async for saved in self.saver.alist(at, before=before, limit=limit)]

        return await caller.call(page, apage)

    async def missing_nodes(self, graph: Graph, at: RunnableConfig, caller: Caller) -> list[str]:
        """The nodes that a checkpoint has yet to run, and that its graph lacks; also those of its subgraph nodes."""
        saved = await self.read(at, caller)
        if saved is None:
            return []
        missing = missing_nodes(graph, saved)
        # Of the graphs that a function calls, LangGraph can only guess which one a checkpoint belongs to.
        subgraphs: dict[str, Graph] = {
            name: node.bound for name, node in graph.nodes.items() if isinstance(node.bound, Pregel)
        }
        if subgraphs:
            state = await caller.call(self.graph.get_state, self.graph.aget_state, at)
            for task in state.tasks:
                if task.name in subgraphs and isinstance(task.state, dict):
                    missing += await self.missing_nodes(subgraphs[task.name], task.state, caller)
        return missing

    async def drop_answer(self, caller: Caller) -> None:
        """Remove the answer without an id from the checkpoint that the run starts from."""
        start = replace(self, checkpoint_id=self.start).config
        await caller.call(self.saver.put_writes, self.saver.aput_writes, start, NO_ANSWER, NO_TASK)

    async def set_interrupts(self, task_id: str, interrupts: tuple[Interrupt, ...], caller: Caller) -> None:
        """Replace the interrupts of a task in the checkpoint that the run starts from."""
        start = replace(self, checkpoint_id=self.start).config
        await caller.call(self.saver.put_writes, self.saver.aput_writes, start, interrupt_writes(interrupts), task_id)

    async def state(self, caller: Caller) -> StateSnapshot:
        """Read the thread's state at its checkpoint."""
        return await caller.call(self.graph.get_state, self.graph.aget_state, self.config)

    async def tell(self, report: SagaReport, notice: str, caller: Caller, *, run_id: object) -> bool:
        """Append a notice to the state's ``messages``, if it has any. Returns False if it has this notice already."""
        if "messages" not in self.graph.channels:
            return True
        if added := closing_messages(await self.messages(caller), report, notice):
            await self.append(added, caller, {"run_id": run_id or report.id})
        return bool(added)

    async def close_calls(self, caller: Caller, *, run_id: object) -> None:
        """Answer the model's last calls as not made: providers reject a conversation in which a call has no answer."""
        calls = unanswered_calls(await self.messages(caller)) if "messages" in self.graph.channels else {}
        answers = [ToolMessage(_NOT_MADE, tool_call_id=id_, name=name, status="error") for id_, name in calls.items()]
        if answers:
            await self.append(answers, caller, {"run_id": run_id or uuid.uuid4().hex})

    async def messages(self, caller: Caller) -> list[Any]:
        """Read the ``messages`` of the thread's state."""
        return [*(await self.state(caller)).values.get("messages", ())]

    async def is_answered_by(self, given: object, caller: Caller) -> bool:
        """Whether an input answers an interrupted call in its tool's place, which is a way to deny the call."""
        messages: Any = cast("dict[str, object]", given).get("messages") if isinstance(given, dict) else None
        try:
            first, *_ = convert_to_messages(messages if isinstance(messages, list) else [messages])
        except (ValueError, NotImplementedError):
            return False
        return isinstance(first, ToolMessage) and first.tool_call_id in unanswered_calls(await self.messages(caller))

    async def append(self, added: Sequence[object], caller: Caller, metadata: dict[str, object]) -> None:
        """Append to the state's ``messages``, and drop the tasks that would run next.

        Args:
            added: The messages.
            caller: Uses the checkpointer.
            metadata: Has the server's ``run_id`` of the run that the messages are about. The server deletes a run's
                checkpoints by it, and LangGraph drops the input of a run whose id is on the last checkpoint.
        """
        kept = await self.messages(caller) if isinstance(self.graph.channels["messages"], LastValue) else []
        # An update as one of the graph's own nodes would run that node's conditional edges.
        graph = copy(self.graph)
        graph.nodes = {**graph.nodes, WRITER: NodeBuilder().subscribe_only("messages").write_to("messages").build()}
        at = self.config
        # As END, an update keeps the writes of finished tasks, and drops the tasks that would run next.
        for values, node in ((None, END), ([*kept, *added], WRITER), (None, END)):
            # A copy, since LangGraph 1.2.0 writes into the metadata that it is given.
            config: RunnableConfig = {"configurable": at.get("configurable", {}) | metadata, "metadata": {**metadata}}
            at = await caller.call(graph.update_state, graph.aupdate_state, config, values, node)
        self.checkpoint_id = self.checkpoint_id and at.get("configurable", {})["checkpoint_id"]

    async def with_notices(self, notices: Sequence[tuple[SagaReport, str]], caller: Caller) -> Sequence[object]:
        """Return an update of ``messages`` that inserts notices before the turn which a resumed run continues."""
        channel = cast("Any", self.graph.channels.get("messages"))
        if channel is None:
            return []
        messages = await self.messages(caller)
        ids = {getattr(message, "id", None) for message in messages}
        added = [new for notice in notices for new in closing_messages([], *notice) if new.id not in ids]
        turn = last_turn(messages)
        wanted = [*messages[:turn], *added, *messages[turn:]]
        for update in ([RemoveMessage(REMOVE_ALL_MESSAGES), *wanted], wanted) if added else ():
            # Only the state's own reducer knows how its messages are replaced.
            trial = channel.from_checkpoint(copy(messages))
            with suppress(ValueError, TypeError):
                if trial.update([update]) and trial.get() == wanted:
                    return update
        return [] if unanswered_calls(messages) else [*added]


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
        return stamp.run in transaction.memo.paused
    progress = await transaction.saga(stamp.saga).progress()
    return progress is not None and progress.ended is None


async def is_over(transaction: Transaction, stamp: Stamp) -> bool:
    """Whether a run from a checkpoint would begin a saga of its own, as a regenerated answer does."""
    progress = await transaction.saga(stamp.saga).progress()
    state = progress.ended.report.state if progress and progress.ended else None
    return not stamp.finishes and (progress is None or state in {*LASTING, SagaState.COMPENSATED})


async def settle(transaction: Transaction, stamp: Stamp) -> tuple[list[SagaReport], Stamp]:
    """Prepare a thread for new input: end its last saga, unless that waits for a message.

    Returns the sagas whose ends the thread has to learn of, and its updated stamp.
    """
    ended = await _continue_or_end(transaction, stamp)
    client = await transaction.engine.client()
    unsettled: list[str] = []
    for saga_id in dict.fromkeys([*stamp.unsettled, *(report.id for report in ended if is_unsettled(report))]):
        with suppress(SagaNotFound):
            report = (await read_saga(client, saga_id)).as_report()
            if report.state not in UNFINISHED:
                ended.append(report)
            if report.state in UNFINISHED or await awaits_decision(client, saga_id):
                unsettled.append(saga_id)
    # Of two reports of a saga, the later one counts.
    news = {report.id: report for report in ended}
    lasting = [*stamp.committed, *(report.id for report in news.values() if report.steps and report.state in LASTING)]
    lasting = lasting[-REMEMBERED:]
    for revoked in await revoked_among(client, lasting) if lasting else ():
        news[revoked.id] = revoked
        if is_unsettled(revoked):
            unsettled.append(revoked.id)
    still_lasting = tuple(saga_id for saga_id in lasting if saga_id not in news or news[saga_id].state in LASTING)
    stamp = stamp.model_copy(update={"committed": still_lasting, "unsettled": tuple(unsettled), "asks": ()})
    not_committed = [report for report in news.values() if report.state is not SagaState.COMMITTED]
    return [report for report in not_committed if not undid_nothing(report)], stamp


def is_unsettled(report: SagaReport) -> bool:
    """Whether a saga is still being undone, or needs a person."""
    return report.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}


async def _continue_or_end(transaction: Transaction, stamp: Stamp) -> list[SagaReport]:
    """Continue the thread's saga if it waits for a message, or else end it. Returns the reports of its run's sagas."""
    remote = transaction.saga(stamp.saga)
    if stamp.may_stay_open and not transaction.remote.started:
        progress = await remote.resume()
        if progress is not None and progress.awaits_message:
            transaction.earlier = transaction.earlier.merged(stamp.earlier)
            await _adopt(transaction, remote, progress)
            return []
    cause = Cause(kind=CauseKind.NOT_COMMITTED, message="the thread got new input before the run had ended")
    reports: list[SagaReport] = []
    while ended := await remote.end(cause):
        reports.append(ended.report)
        transaction.earlier = transaction.earlier.merged(ended.session)
        if not keeps_calls(ended.report):
            break
        remote = transaction.saga(continuation_of(remote.id))
    if not reports:
        transaction.earlier = transaction.earlier.merged(stamp.earlier)
    return reports


async def resume(transaction: Transaction, origin: Origin) -> Stamp:
    """Make the checkpoint's saga the transaction's. If that was rolled back, so is the transaction.

    Returns:
        What the thread knows after that.

    Raises:
        CountermandError: The transaction already has another saga, or the checkpoint is too old to tell.
    """
    stamp, client = origin.stamp, await transaction.engine.client()
    if transaction.remote.started and (transaction.memo.entries or not await is_over(transaction, stamp)):
        raise CountermandError(
            "a run that is resumed continues its own saga, but this transaction() already has another: resume the "
            "run before the block's first effect, in a block without an idempotency_key"
        )
    remote = transaction.saga(stamp.saga)
    progress = await remote.resume()
    transaction.earlier = transaction.earlier.merged(stamp.earlier)
    if progress is None and stamp.finishes:
        # The last try to finish that saga had no step.
        return await resume(transaction, _within(origin, saga=stamp.finishes, finishes=""))
    if progress is None:
        if datetime.now(UTC) - origin.written > await retention(client):
            raise CountermandError(
                "the checkpoint is older than Temporal's retention period, so its effects may have been undone: send "
                "new input"
            )
        transaction.remote = transaction.remote if transaction.remote.started else transaction.saga(stamp.saga)
    elif progress.ended is None:
        if stamp.finishes and not _is_intact((await read_saga(client, stamp.finishes)).as_report()):
            await remote.end(Cause(kind=CauseKind.NOT_COMMITTED, message="an operator has undone its first part"))
            raise SagaRolledBack(await report_of_run(client, stamp.finishes))
        await _adopt(transaction, remote, progress)
        if not progress.paused:
            # An earlier resume has crashed before it could tell which of the paused tasks have gone on.
            transaction.memo.unfinished.dismiss_waiting(stamp.run)
    else:
        return await _resume_ended(transaction, origin, progress, progress.ended)
    return stamp


async def _resume_ended(transaction: Transaction, origin: Origin, progress: Progress, ended: Ended) -> Stamp:
    stamp, report = origin.stamp, ended.report
    was_restored = report.cause is not None and report.cause.kind is CauseKind.RESTORED
    if keeps_calls(report) or (report.state is SagaState.NEEDS_ATTENTION and not was_restored):
        # An operator may have decided since. After a restore, the run would repeat calls that they have accepted.
        report = (await read_saga(await transaction.engine.client(), stamp.saga)).as_report()
    if report.state in LASTING and not _has_dropped_calls(progress):
        transaction.earlier = transaction.earlier.merged(ended.session)
        lasting = _within(origin, committed=tuple(dict.fromkeys((*stamp.committed, stamp.saga))))
        return await _reuse_calls(transaction, lasting, progress, is_kept=report.state is SagaState.KEPT)
    if can_go_forward(report) and _has_made_all(progress):
        # With a derived id, runs that resume it at the same time share their calls.
        rest = transaction.saga(rest_of(stamp.saga))
        if await rest.progress() is not None:
            return await resume(transaction, _within(origin, saga=rest.id, finishes=stamp.saga))
        transaction.remote, transaction.earlier = rest, transaction.earlier.merged(ended.session)
        transaction.carried = ended.carried.renamed(namesakes.new_names())
        transaction.memo.load(progress, finishes=stamp.saga)
        transaction.continue_for(progress.principal)
        return stamp.model_copy(update={"unsettled": tuple(dict.fromkeys((*stamp.unsettled, stamp.saga)))})
    if stamp.finishes:
        raise SagaRolledBack(await report_of_run(await transaction.engine.client(), stamp.finishes))
    if not (undid_nothing(report) or _precedes_calls(origin, progress)):
        if transaction.remote.started:
            raise SagaRolledBack(report)
        transaction.remote = transaction.saga(stamp.saga)
        transaction.remote.ended = ended.model_copy(update={"report": report})
    elif stamp.saga.startswith(REQUEST) and not transaction.remote.started:
        # The run starts over, also without its key. A later delivery of its request must find that attempt.
        attempt = transaction.saga(next_attempt(stamp.saga))
        transaction.remote = attempt if await attempt.progress() is None else transaction.remote
    return stamp


async def _reuse_calls(transaction: Transaction, origin: Origin, progress: Progress, *, is_kept: bool) -> Stamp:
    """Give a run the results of its checkpoint's saga, whose effects stay. Any new call is a step of another saga."""
    stamp = origin.stamp
    continuation = transaction.saga(continuation_of(stamp.saga))
    if is_kept and await continuation.progress() is not None:
        return await resume(transaction, _within(origin, saga=continuation.id))
    if is_kept and not origin.is_named:
        transaction.remote = transaction.remote if transaction.remote.started else continuation
        transaction.memo.continue_kept(progress, stamp.saga)
        transaction.memo.unfinished.dismiss_waiting(stamp.run)
    else:
        transaction.memo.load(progress, committed_in=stamp.saga)
    if stamp.finishes:
        # Its process may have died between the two commits.
        await transaction.saga(stamp.finishes).finish_by(stamp.saga)
    return stamp


def _is_intact(stopped: SagaReport) -> bool:
    return stopped.state is SagaState.COMMITTED or can_go_forward(stopped)


def _within(origin: Origin, **sagas: object) -> Origin:
    return replace(origin, stamp=origin.stamp.model_copy(update=sagas))


def _has_dropped_calls(progress: Progress) -> bool:
    """Whether a kept saga has dropped a queued call. Its graph takes that call for made, and would not repeat it."""
    if progress.ended is None or not keeps_calls(progress.ended.report):
        return False
    queued = [entry for entry in CallMemo.of(progress).entries if entry.queued and not entry.committed_in]
    return any(entry.identity not in progress.done and not entry.refusal for entry in queued)


def _has_made_all(progress: Progress) -> bool:
    """Whether each call that the run counts as done has had its effect; a queued one may have been dropped."""
    memo = CallMemo.of(progress)
    return not memo.finishes and all(e.identity in progress.done or e.committed_in for e in memo.effects())


async def _adopt(transaction: Transaction, remote: RemoteSaga, progress: Progress) -> None:
    transaction.remote, remote.started = remote, True
    transaction.memo.load(progress)
    if not transaction.is_finished:  # Otherwise the run was cancelled meanwhile, and the lease runs out.
        await remote.hold()
    transaction.continue_for(progress.principal)


def _precedes_calls(origin: Origin, progress: Progress) -> bool:
    """Whether the checkpoint predates all calls of a fully compensated saga, so that a run can start over from it."""
    # A checkpoint also holds the results of the next superstep's finished tasks.
    memo = CallMemo.of(progress)
    if memo.continues_kept:
        return False
    later = (
        entry.position
        and entry.position[0].graph == origin.stamp.run
        and entry.position[0].step > origin.step + 1 + origin.edits
        for entry in memo.entries
    )
    return progress.ended is not None and progress.ended.report.state is SagaState.COMPENSATED and all(later)
