# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Keeps each branch of a thread consistent with the effects that its other branches have had.

A thread forks when a run starts from an older checkpoint, as after an edited message or a regenerated answer. It also
branches when two runs overlap: each writes its own chain of checkpoints, and the last writer's becomes the head.

Effects do not branch::

    "Book Oslo"    booked Oslo, committed        the old branch
    "Book Rome"    ...                           the user has edited the message

The new branch has no message about Oslo, although that flight is booked. So ``ForkHandler`` adds a notice to the
branch, or with ``on_fork="undo"`` revokes the flight first. After overlapping runs, ``ThreadUpdater`` copies the other
run's messages to the thread. A run that new input has rolled back gives the thread back to the later run instead.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import dropwhile
from typing import Any, Literal, NamedTuple

from langchain_core.messages import ToolMessage
from langgraph.checkpoint.base import CheckpointTuple
from temporalio.client import Client

from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.task_positions import TaskPosition
from countermand.agents.langgraph.threads import conversation
from countermand.agents.langgraph.threads.saga_markers import ThreadSagaMarkers
from countermand.agents.langgraph.threads.thread import (
    MERGED,
    GraphThread,
    StartingCheckpoint,
    later_sagas_of,
    saga_ref_of,
    without_repeats,
)
from countermand.agents.langgraph.transaction.message_forms import in_form_of, is_from_user, unanswered_calls
from countermand.agents.langgraph.transaction.rollback_notices import notice_messages, texts_of
from countermand.agents.langgraph.transaction.transaction import Transaction, TransactionFinished
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.load import all_steps
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.errors import CountermandError, SagaRolledBack
from countermand.saga.model.reports import (
    LASTING,
    CauseKind,
    RollbackCause,
    SagaReport,
    SagaState,
    can_go_forward,
    keeps_calls,
    undid_nothing,
)
from countermand.saga.model.types import ANONYMOUS, EffectKind, Principal
from countermand.saga.policy.limits import SessionPolicyState, StepExpense
from countermand.saga.recovery.revoking import revocable
from countermand.saga.recovery.saga_reader import SagaDetail, SagaNotFound, read_saga
from countermand.saga.revocation.client import revoke
from countermand.tools.registry import HOW_TO_REGISTER

_FIRST_PAGE = 16
_LARGEST_PAGE = 128
"""How many checkpoints are read at once. Each comes with its whole state."""

_Lost = Literal["none", "some", "all"]
"""How many of a saga's effects a branch does not know."""

_INTACT = {SagaState.OPEN, *LASTING}
"""The states of a saga of which nothing is being undone."""

_FORKED = "the conversation went back to an earlier point"
_OVERLAPPED = RollbackCause(kind=CauseKind.NOT_COMMITTED, message="another run has ended after it")


@dataclass
class ThreadSagaHistory:
    """The sagas of a thread, as seen from one of its checkpoints.

    Attributes:
        newest: The id of the thread's newest checkpoint.
        own: For each saga on the way to that checkpoint, up to when the branch knows of its calls.
        others: For each saga with checkpoints on other branches, the last of these; the newest saga first.
    """

    newest: str = ""
    own: dict[str, datetime] = field(default_factory=dict[str, datetime])
    others: dict[str, str] = field(default_factory=dict[str, str])


async def branches(
    thread: GraphThread, caller: WaitingCaller, *, start: str | None, since: str | None = None
) -> ThreadSagaHistory:
    """Read a thread backwards, as seen from ``start``, or else from its newest checkpoint.

    The reader follows the parents of that checkpoint. Any other checkpoint that it passes is on another branch.

    Args:
        thread: The thread.
        caller: Uses the checkpointer.
        start: The id of a checkpoint on the current branch.
        since: Reading stops at this checkpoint. Without it, reading stops at once if the last run is on this branch.
    """
    found = ThreadSagaHistory()
    # The sagas whose messages ``ThreadUpdater`` copied to the current branch.
    merged: set[object] = set()
    # The next checkpoint of the current branch, and up to when that branch knows its saga's calls.
    ancestor = start
    known_until: datetime | None = None

    first_page = 1 if since is None else _FIRST_PAGE
    async with aclosing(_newest_first(thread, caller, first_page)) as checkpoints:
        async for saved in checkpoints:
            # The ids of checkpoints sort by time.
            checkpoint_id = saved.checkpoint["id"]
            saga_ref = saga_ref_of(saved)
            if not found.newest:
                found.newest = checkpoint_id
                ancestor = start or checkpoint_id

            has_reached_since = since is not None and checkpoint_id <= since
            # Behind a checkpoint that was deleted, the branch's own past would look like another branch.
            has_passed_ancestor = ancestor and checkpoint_id < ancestor
            if has_reached_since or has_passed_ancestor:
                break

            if checkpoint_id != ancestor:
                # Any update seen so far was applied to an older checkpoint, so its time does not count.
                known_until = None
                for saga_id in (*later_sagas_of(saved), saga_ref.saga) if saga_ref else ():
                    found.others.setdefault(saga_id, checkpoint_id)
                continue

            ancestor = (saved.parent_config or {}).get("configurable", {}).get("checkpoint_id")
            merged.add(saved.metadata.get(MERGED))
            # An update of the newest checkpoint includes the results of the tasks that finished since. So its time
            # counts for the checkpoint before it, which has the saga ref.
            known_until = known_until or datetime.fromisoformat(saved.checkpoint["ts"])
            if saga_ref is None:
                continue
            is_last_run_on_own_branch = not found.others
            if since is None and is_last_run_on_own_branch:
                break
            found.own.setdefault(saga_ref.saga, known_until)
            known_until = None

    # The current branch already has the messages of a merged saga.
    found.others = {saga_id: last for saga_id, last in found.others.items() if saga_id not in merged}
    return found


async def sagas_between(
    thread: GraphThread, caller: WaitingCaller, *, since: str, until: str | None = None
) -> Sequence[str]:
    """The sagas of the runs that have written to any branch of a thread between two checkpoints."""
    saga_ids: list[str] = []
    async with aclosing(_newest_first(thread, caller, _FIRST_PAGE)) as checkpoints:
        async for saved in checkpoints:
            checkpoint_id = saved.checkpoint["id"]
            if checkpoint_id <= since:
                break
            saga_ref = saga_ref_of(saved)
            is_too_new = until and checkpoint_id > until
            if saga_ref and not is_too_new:
                saga_ids.append(saga_ref.saga)
    return without_repeats(*saga_ids)


async def spent_in(saga_ids: Sequence[str], transaction: Transaction) -> dict[str, tuple[StepExpense, ...]]:
    """By saga, the spending that counts against limits."""
    spent: dict[str, tuple[StepExpense, ...]] = {}
    for saga_id in saga_ids:
        if progress := await transaction.saga(saga_id).progress():
            state = SessionPolicyState(spent=progress.spent)
            if progress.ended is not None and progress.spent:
                saga = await read_saga(await transaction.engine.client(), saga_id)
                state = state.without_undone(saga.as_report())
            spent[saga_id] = state.spent
    return spent


def spent_by_others(by_saga: dict[str, tuple[StepExpense, ...]], own_saga: str) -> SessionPolicyState:
    """Add up what ``spent_in`` has found, without the spending of one saga."""
    spent: list[StepExpense] = []
    for saga_id, expenses in by_saga.items():
        if saga_id != own_saga:
            spent += expenses
    return SessionPolicyState(spent=tuple(spent))


async def _newest_first(thread: GraphThread, caller: WaitingCaller, first_page: int) -> AsyncGenerator[CheckpointTuple]:
    """Yield the checkpoints of all branches. Pages grow, since most readers stop after a few checkpoints."""
    whole = thread.at()
    before = None
    limit = first_page
    while True:
        checkpoints = await thread.newest(whole, caller, before=before, limit=limit)
        for saved in checkpoints:
            yield saved
        if len(checkpoints) < limit:
            return
        before = checkpoints[-1].config
        limit = min(2 * limit, _LARGEST_PAGE)


class _AbandonedBranchSaga(NamedTuple):
    """A saga that a fork leaves behind, and how many of its effects the new branch does not know."""

    saga: SagaDetail
    lost: _Lost


@dataclass
class ForkHandler:
    """Ends the sagas that a run leaves behind on other branches.

    Attributes:
        origin: Where the run starts from.
        undoes: Whether committed sagas are revoked (``on_fork="undo"``).
        principal: On whose behalf the run acts.
        starts_over: Whether the origin's saga is undone, and all its calls came after the origin. The run then
            begins another saga, where it would otherwise raise ``SagaRolledBack``.
        undone: The sagas that the fork has rolled back or revoked.
        notices: The sagas of which something remains, each with a text for the new branch; the oldest first.
        tools: The tools of the irreversible calls that remain although the fork undoes.
        calls: The tools and fingerprints of the committed calls that a later message may have cancelled.
    """

    transaction: Transaction
    origin: StartingCheckpoint | None
    undoes: bool
    principal: Principal = ANONYMOUS
    starts_over: bool = False
    undone: list[SagaReport] = field(default_factory=list[SagaReport])
    notices: list[tuple[SagaReport, str]] = field(default_factory=list[tuple[SagaReport, str]])
    tools: set[str] = field(default_factory=set[str])
    calls: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])

    async def leave(self, found: ThreadSagaHistory, *, continues: bool = False) -> None:
        """Roll back what is open, and revoke or name what has committed, the newest first.

        Raises:
            CountermandError: Something can't be revoked as asked, or the run ``continues`` from calls that are undone.
                Then nothing is revoked.
        """
        left = await self._left_behind(found)
        if self.undoes:
            for saga, lost in left:
                await self._check_can_undo(saga.as_report(), lost, continues=continues)

        for saga, lost in left:
            # A saga that spans messages may have been committed by a later one, although the branch knows its calls.
            has_ended_elsewhere = self._spans_runs and saga.id in found.others and not saga.running
            if lost != "none" or has_ended_elsewhere:
                await self._leave_saga(saga, lost)

    async def _left_behind(self, found: ThreadSagaHistory) -> list[_AbandonedBranchSaga]:
        """Read the sagas of the other branches, and the origin's own saga if that is being undone."""
        client = await self.transaction.engine.client()
        of_origin = [saga_id for saga_id in found.own if self._is_origins(saga_id)]
        left: list[_AbandonedBranchSaga] = []
        for saga_id in without_repeats(*found.others, *of_origin):
            with suppress(SagaNotFound):  # Its run had no step.
                saga = await read_saga(client, saga_id)
                # Without checkpoints elsewhere, a saga belongs to this branch, also if its block has made later calls.
                if saga_id in found.others or saga.state not in _INTACT:
                    left.append(_AbandonedBranchSaga(saga, await self._lost(saga_id, found)))
        return left

    async def _leave_saga(self, saga: SagaDetail, lost: _Lost) -> None:
        """Undo a saga as far as the options allow, and prepare a notice of what remains."""
        report = await self._undo(saga.as_report(), lost)
        is_undone_by_fork = report.state is not saga.state
        if is_undone_by_fork:
            self.undone.append(report)

        is_origin_undone = self._is_origins(saga.id) and lost == "all" and report.state not in _INTACT
        # If an operator has revoked the saga, the run makes its calls again only with ``on_fork="undo"``.
        if is_origin_undone and (self.undoes or is_undone_by_fork):
            self.starts_over = True
        # A saga that is still open is left to the new run, and of a compensated one nothing remains.
        if report.state not in {SagaState.OPEN, SagaState.COMPENSATED}:
            await self._add_notice(report)

    @property
    def committed(self) -> list[str]:
        """The sagas that stay committed."""
        return [report.id for report, _ in self.notices if report.state in LASTING]

    async def pass_on(self) -> None:
        """Give the run the results and costs of the calls that stay committed: an edit must not reset the limits."""
        transaction = self.transaction
        for saga_id in self.committed:
            progress = await transaction.saga(saga_id).progress()
            if progress is None or progress.ended is None:
                continue
            transaction.earlier.inherit(SessionPolicyState(spent=progress.ended.session.spent))
            if progress.principal != self.principal or self._spans_runs:
                continue
            # Say the user has booked a table, and has cancelled it in the next message. So only the last saga's results
            # are known to hold. A person decides about a call that equals an earlier one.
            last_with_effects, _ = self.notices[-1]
            if saga_id == last_with_effects.id:
                transaction.run_state.offer(progress, saga_id)
            else:
                self.calls.update((row.tool, row.fingerprint) for row in RunState.of(progress).calls.effects())

    @property
    def _spans_runs(self) -> bool:
        """Whether the thread's sagas stay open over several messages (``keep_open``)."""
        return self.origin is not None and self.origin.saga_ref.may_stay_open

    def _is_origins(self, saga_id: str) -> bool:
        """Whether a saga is that of the checkpoint from which the run starts."""
        return self.origin is not None and saga_id == self.origin.saga_ref.saga

    async def _lost(self, saga_id: str, found: ThreadSagaHistory) -> _Lost:
        """Return how many of a saga's effects came after the last checkpoint that the new branch has of that saga."""
        known_until = found.own.get(saga_id)
        if known_until is None:
            return "all"
        progress = await self.transaction.saga(saga_id).progress()
        if progress is None:
            # Only the saga's history could tell, and Temporal has deleted that.
            return "some"
        effects = RunState.of(progress).calls.effects()
        later = [row for row in effects if row.made > known_until]
        if len(later) == len(effects):
            return "all"
        return "some" if later else "none"

    async def _check_can_undo(self, saga: SagaReport, lost: _Lost, *, continues: bool) -> None:
        """Raise unless the fork can deal with a saga as ``on_fork="undo"`` promises. This comes before any undo."""
        # A saga that has stopped after its pivot is not intact either, but a resumed run can still finish it.
        is_rolled_back = saga.state not in _INTACT and not can_go_forward(saga)
        relies_on_its_calls = continues and self._is_origins(saga.id) and lost != "all"
        if is_rolled_back and relies_on_its_calls:
            raise SagaRolledBack(saga)
        if saga.state not in LASTING or lost == "none":
            return
        if lost == "some" and self._is_origins(saga.id):
            raise CountermandError(
                f"the checkpoint may be between the calls of saga {saga.id}, which can only be undone as a whole: "
                "start from before its run, or from after its last call"
            )
        engine = self.transaction.engine
        for step, _ in await _in_effect(await engine.client(), saga.id):
            if step.call.principal != self.principal:
                raise CountermandError(f"the fork would undo saga {saga.id}, which belongs to another principal")
            if engine.activities.tool_for(saga.id, step.tool) is None:
                raise CountermandError(
                    f"the fork can't undo {step.tool} of saga {saga.id}, as this process has no tool of that name, or "
                    f"several: {HOW_TO_REGISTER}"
                )

    async def _undo(self, report: SagaReport, lost: _Lost) -> SagaReport:
        """Roll an open saga back, or revoke a committed one if the fork undoes. Returns the saga's new report."""
        client = await self.transaction.engine.client()
        if report.state is SagaState.OPEN and not self._continues(report.id, lost):
            ended = await self.transaction.saga(report.id).end(
                RollbackCause(kind=CauseKind.NOT_COMMITTED, message=_FORKED)
            )
            if ended is not None:
                report = ended.report
        should_revoke = self.undoes and report.state in LASTING and lost == "all"
        if should_revoke and await revocable(client, report.id):
            actor = f"customer:{self.principal.stored.user or 'anonymous'}"
            # A conflict raises, and so protects the older sagas: one of them may have paid for what has shipped.
            return await revoke(client, report.id, by="fork", actor=actor, reason=_FORKED, scope=self.principal)
        return report

    def _continues(self, saga_id: str, lost: _Lost) -> bool:
        """Whether an open saga is left to the new run, which must then repeat the lost calls or be rolled back.

        A ``keep_open`` saga never is. Its lost calls may belong to later messages, and would commit unnoticed.
        """
        if not self._is_origins(saga_id) or self._spans_runs:
            return False
        return not (self.undoes and lost == "all")

    async def _add_notice(self, report: SagaReport) -> None:
        """Prepare the message that tells the new branch what remains of a saga."""
        engine = self.transaction.engine
        remaining = await _in_effect(await engine.client(), report.id)
        if self.undoes:
            self.tools.update(step.tool for step, effect in remaining if effect is EffectKind.IRREVERSIBLE)
        if remaining or report.state not in LASTING:
            notice, _ = await texts_of(self.transaction, report, earlier=True)
            self.notices.insert(0, (report, notice))


class TurnEnd(NamedTuple):
    """A pause that ends a turn: its innermost tasks, and the ids of the calls with which its messages end."""

    paused: Sequence[TaskPosition]
    last_calls: tuple[str, ...]


@dataclass
class ThreadUpdater:
    """Updates a run's thread when the run's transaction has ended.

    Attributes:
        since: The thread's newest checkpoint before the run began.
        markers: The thread's markers, which say whether other runs may have overlapped with this one.
        fork: What the run has left behind when it began.
        run_id: As in ``GraphThread.append``.
        notices: What the run's reply has to say about earlier sagas.
        turn_end: Set if the run has ended at a pause that commits.
        keeps_pause: Whether that pause can be resumed after the transaction's end.
    """

    transaction: Transaction
    thread: GraphThread
    since: str
    markers: ThreadSagaMarkers
    fork: ForkHandler
    run_id: object
    notices: Sequence[str]
    turn_end: TurnEnd | None = None
    keeps_pause: bool = False

    async def mark(self, caller: WaitingCaller) -> None:
        """Let later runs of the thread know that it has a saga."""
        await self.markers.saga_begins(caller)

    async def learn(self, finished: TransactionFinished, caller: WaitingCaller) -> None:
        """Add the notice of a rollback, and the messages of overlapping runs that have committed."""
        report = finished.report
        undone = report if report is not None and _needs_notice(report, finished) else None
        if self.turn_end:
            self.keeps_pause = await self._end_turn(self.turn_end, caller, is_rolled_back=undone is not None)
        if undone and self.keeps_pause:
            await conversation.show_notice(self.thread, undone, finished.notice, caller)
        elif undone:
            await conversation.append_notice(self.thread, undone, finished.notice, caller, run_id=self.run_id)
        if finished.failure and self.notices:
            await self._leave_notices(caller)
        # The markers miss a run that ends just after this one compares them (see ``saga_markers.py``).
        if not self.markers.was_alone or await self._has_lost_thread(report, caller):
            if undone:
                await self._give_back(undone.id, caller)
            await self._join_branches(caller)

    async def _leave_notices(self, caller: WaitingCaller) -> None:
        """Leave the notices of earlier sagas to the thread's next reply, since this run's caller gets an error."""
        if origin := await self.thread.origin(caller):
            saga_ref = origin.saga_ref.model_copy(update={"untold": tuple(self.notices)})
            await self.thread.revise_saga_ref(origin, saga_ref, {}, caller)

    async def _end_turn(self, end: TurnEnd, caller: WaitingCaller, *, is_rolled_back: bool) -> bool:
        """Let the run that resumes the pause begin another saga, and return whether it can."""
        run_state = self.transaction.run_state
        saga_id = self.transaction.saga_client.id
        origin = await self.thread.origin(caller)
        if origin is None or origin.saga_ref.saga != saga_id:
            # Another run has written to the thread since.
            return False

        paused_nodes = {position[:1] for position in end.paused}
        has_calls_within = any(effect.position[:1] in paused_nodes for effect in run_state.calls.effects())
        if is_rolled_back and has_calls_within:
            # That node would continue with the results of undone calls, and no notice reaches its own state. So the
            # thread needs new input, whose first interrupt must not get this turn's message again.
            await self.thread.clear_resume_value(caller)
            return False

        saga_ref = origin.saga_ref.model_copy(update={"has_ended_turn": True, "settled_calls": end.last_calls})
        if has_calls_within:
            saga_ref = saga_ref.model_copy(update={"committed_within": origin.checkpoint_id})
        await self.thread.revise_saga_ref(origin, saga_ref, run_state.dump_for_next_turn(end.paused, saga_id), caller)
        return True

    async def _has_lost_thread(self, report: SagaReport | None, caller: WaitingCaller) -> bool:
        """Whether the saga has committed, and another run has written the thread's newest checkpoint."""
        if report is None or report.state not in LASTING:
            return False
        newest = await self.thread.origin(caller)
        return newest is None or newest.saga_ref.saga != self.transaction.saga_client.id

    async def _give_back(self, saga_id: str, caller: WaitingCaller) -> None:
        """Make a later run's branch the head again, if this run's late checkpoints have hidden it.

        Say a process stalls, and the client sends its request to another, which commits. Once the first wakes, its
        rollback must not become the thread's last word.
        """
        found = await branches(self.thread, caller, start=None, since=self.since)
        if saga_id not in found.own or not found.others:
            return
        branch = replace(self.thread, checkpoint_id=next(iter(found.others.values())))
        later = await branch.origin(caller)
        seen_from_there = await branches(self.thread, caller, start=branch.checkpoint_id, since=self.since)
        if later is None or later.awaited or saga_id not in seen_from_there.own:
            return
        # This branch may be the only one that tells of what the rollback has left.
        saga = await read_saga(await self.transaction.engine.client(), saga_id)
        if saga.state is SagaState.COMPENSATED or saga_id in later.saga_ref.unresolved:
            await conversation.make_head(branch, caller, {"run_id": later.run_id or later.saga_ref.saga})

    async def _join_branches(self, caller: WaitingCaller) -> None:
        """Give the thread the messages of the overlapping runs that have committed, and end those that are paused."""
        found = await branches(self.thread, caller, start=None, since=self.since)
        if not found.others:
            return
        head = await self.thread.state(caller)
        origin = await self.thread.origin(caller)
        if origin is None or (head.next and origin.saga_ref.saga != self.transaction.saga_client.id):
            # The thread's newest run is another one that is not over, and does this at its own end.
            return

        for saga_id, last_checkpoint in reversed(found.others.items()):
            if saga_id == origin.saga_ref.saga:
                continue
            branch = replace(self.thread, checkpoint_id=last_checkpoint)
            other = await branch.origin(caller)
            if other is None:
                continue
            if self.fork.undoes and other.saga_ref.run == origin.saga_ref.run:
                # The same answer was regenerated twice at once, and the thread has only one of them.
                fork = ForkHandler(self.transaction, None, undoes=True, principal=self.fork.principal)
                await fork.leave(ThreadSagaHistory(others={saga_id: last_checkpoint}))
            with suppress(SagaNotFound):  # That run had no step.
                await self._take_over(saga_id, branch, caller)

    async def _take_over(self, saga_id: str, branch: GraphThread, caller: WaitingCaller) -> None:
        """Account for the saga of an overlapping run, whose checkpoints are no longer the thread's."""
        saga = await read_saga(await self.transaction.engine.client(), saga_id)
        report = saga.as_report()
        if report.state in LASTING:
            await self._merge(report, branch, caller)
        elif report.state is SagaState.OPEN:
            await self._end_if_paused(saga_id, caller)

    async def _end_if_paused(self, saga_id: str, caller: WaitingCaller) -> None:
        """Roll back a paused saga. Its interrupt is no longer on the thread, so nobody can resume it."""
        remote = self.transaction.saga(saga_id)
        progress = await remote.progress()
        if progress is None or not progress.paused:
            return
        ended = await remote.end(_OVERLAPPED)
        if ended is not None and ended.report.state is not SagaState.COMMITTED:
            notice, _ = await texts_of(self.transaction, ended.report, earlier=True)
            await conversation.append_notice(self.thread, ended.report, notice, caller, run_id=self.run_id)

    async def _merge(self, saga: SagaReport, branch: GraphThread, caller: WaitingCaller) -> None:
        """Append the messages of a committed saga's branch to the thread, so that its model knows of those effects."""
        known: list[Any] = await conversation.messages_of(self.thread, caller)
        known_ids = {getattr(message, "id", None) for message in known} - {None}
        theirs: list[Any] = await conversation.messages_of(branch, caller)
        # A state without the reducer ``add_messages`` may have messages without ids, which are compared by value.
        missing = [each for each in theirs if getattr(each, "id", None) not in known_ids and each not in known]
        if not missing:
            return

        whole_turns = list(dropwhile(lambda message: not is_from_user(message), missing))
        added: Sequence[object]
        if whole_turns:
            # Providers reject a conversation in which a call has no answer.
            open_calls = unanswered_calls(known)
            answers = [ToolMessage("not run", tool_call_id=call_id, name=name) for call_id, name in open_calls.items()]
            added = [*in_form_of(known, answers), *whole_turns]
        else:
            # The newest run began in the middle of that one, whose answers can't follow their calls any more.
            effects = await _in_effect(await self.transaction.engine.client(), saga.id)
            notice, _ = await texts_of(self.transaction, saga, earlier=True)
            added = in_form_of(known, notice_messages(known, saga, notice)) if effects else []
        if added:
            await conversation.append(self.thread, added, caller, {"run_id": self.run_id or saga.id, MERGED: saga.id})


def _needs_notice(report: SagaReport, finished: TransactionFinished) -> bool:
    """Whether the end of a run's own saga makes the run's messages untrue."""
    # A kept saga has undone nothing, and its run may be resumed. If new input comes instead, that run adds the notice.
    if not finished.notice or undid_nothing(report) or keeps_calls(report):
        return False
    # A notice would drop the tasks with which the run can be resumed, and the messages are true without it.
    is_resumable = finished.failure is not None and can_go_forward(report)
    return not is_resumable


async def _in_effect(client: Client, saga_id: str) -> list[tuple[RecordedStep, EffectKind]]:
    """Read the steps of a saga whose effects remain, each with its tool's kind of effect."""
    tools = await tools_for(client, saga_id)
    calls = [step for step in await all_steps(client, saga_id) if step.tool != RESERVE_LIMIT]
    steps = [(step, tools.named(step.tool).effect) for step in calls]
    return [(step, effect) for step, effect in steps if effect is not EffectKind.READ and step.in_effect]
