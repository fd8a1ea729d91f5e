# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Keeps each branch of a thread consistent with the effects that its other branches have had.

A thread forks when a run starts from an older checkpoint, as after an edited message or a regenerated answer. It also
branches when two runs overlap: each writes its own line of checkpoints, and the one that writes last is the thread.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import dropwhile
from typing import Any, Literal

from langchain_core.messages import BaseMessage, HumanMessage, ToolMessage
from langgraph.checkpoint.base import CheckpointTuple
from temporalio.client import Client

from countermand.agents.calls.caller import Caller
from countermand.agents.calls.known_tools import HOW_TO_SHARE
from countermand.agents.calls.memo import CallMemo
from countermand.agents.calls.notices import closing_messages, describe_call, notice_of, unanswered_calls
from countermand.agents.calls.transaction import Finished, Transaction
from countermand.agents.graphs.marks import Marks
from countermand.agents.graphs.threads import MERGED, Origin, Thread, stamp_of
from countermand.saga.history.runs import all_steps
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.errors import CountermandError, SagaRolledBack
from countermand.saga.model.reports import (
    LASTING,
    Cause,
    CauseKind,
    SagaReport,
    SagaState,
    can_go_forward,
    keeps_calls,
    undid_nothing,
)
from countermand.saga.model.types import ANONYMOUS, Effect, Principal
from countermand.saga.policy.limits import Expense, SessionState
from countermand.saga.recovery.sagas import SagaDetail, SagaNotFound, read_saga
from countermand.saga.recovery.undo_saga import revocable, revoke, tools_for

_FIRST_PAGE, _LARGEST_PAGE = 16, 128
"""Of checkpoints. Each is read with its whole state."""

_Lost = Literal["none", "some", "all"]
"""How many of a saga's effects a branch does not know."""

_INTACT = {SagaState.OPEN, *LASTING}
"""The states of a saga of which nothing is being undone."""

_FORKED = "the conversation went back to an earlier point"


@dataclass
class Branches:
    """The sagas of a thread, as seen from one of its checkpoints.

    Attributes:
        newest: The id of the thread's newest checkpoint.
        own: For each saga on the way to that checkpoint, up to when the branch knows of its calls.
        others: For each saga with checkpoints on other branches, the last of these; the newest saga first.
    """

    newest: str = ""
    own: dict[str, datetime] = field(default_factory=dict[str, datetime])
    others: dict[str, str] = field(default_factory=dict[str, str])


async def branches(thread: Thread, caller: Caller, *, start: str | None, since: str | None = None) -> Branches:
    """Read a thread backwards, as seen from ``start``, or else from its newest checkpoint.

    With ``since``, reading stops at that checkpoint. Without, it stops at once if the last run is on this branch.
    """
    found, merged, ancestor, known_until = Branches(), set[object](), start, None
    async with aclosing(_newest_first(thread, caller, 1 if since is None else _FIRST_PAGE)) as checkpoints:
        async for saved in checkpoints:
            id_, stamp = saved.checkpoint["id"], stamp_of(saved)
            found.newest, ancestor = found.newest or id_, ancestor if found.newest or start else id_
            # Behind a checkpoint that was deleted, the branch's own past would look like another branch.
            if (since is not None and id_ <= since) or (ancestor and id_ < ancestor):
                break
            if id_ != ancestor:
                known_until = None
                if stamp:
                    found.others.setdefault(stamp.saga, id_)
                continue
            ancestor = (saved.parent_config or {}).get("configurable", {}).get("checkpoint_id")
            merged.add(saved.metadata.get(MERGED))
            # An update of the newest checkpoint takes over the results of the tasks that have finished since.
            known_until = known_until or datetime.fromisoformat(saved.checkpoint["ts"])
            if stamp:
                if since is None and not found.others:
                    break
                found.own.setdefault(stamp.saga, known_until)
                known_until = None
    found.others = {saga_id: last for saga_id, last in found.others.items() if saga_id not in merged}
    return found


async def spent_on(
    thread: Thread, transaction: Transaction, caller: Caller, *, since: str, until: str | None = None
) -> dict[str, tuple[Expense, ...]]:
    """By saga, the spending of the runs that have written to any branch of a thread between two checkpoints."""
    sagas: dict[str, None] = {}
    async with aclosing(_newest_first(thread, caller, _FIRST_PAGE)) as checkpoints:
        async for saved in checkpoints:
            if (id_ := saved.checkpoint["id"]) <= since:
                break
            if (stamp := stamp_of(saved)) and id_ <= (until or id_):
                sagas[stamp.saga] = None
    return {id_: progress.spent for id_ in sagas if (progress := await transaction.saga(id_).progress())}


async def _newest_first(thread: Thread, caller: Caller, first_page: int) -> AsyncGenerator[CheckpointTuple]:
    whole = replace(thread, checkpoint_id=None).config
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


@dataclass
class Fork:
    """Ends the sagas that a run leaves behind on other branches.

    Attributes:
        origin: Where the run starts from.
        undoes: Whether it revokes committed sagas.
        principal: That of the run.
        starts_over: Whether the origin's own saga is undone, all of whose calls came after the origin.
        undone: The sagas that it has rolled back or revoked.
        notices: What remains, for the new branch; the oldest first.
        tools: The tools of the irreversible calls among those.
    """

    transaction: Transaction
    origin: Origin | None
    undoes: bool
    principal: Principal = ANONYMOUS
    starts_over: bool = False
    undone: list[SagaReport] = field(default_factory=list[SagaReport])
    notices: list[tuple[SagaReport, str]] = field(default_factory=list[tuple[SagaReport, str]])
    tools: set[str] = field(default_factory=set[str])

    async def leave(self, found: Branches, *, continues: bool = False) -> None:
        """Roll back what is open, and revoke or name what has committed, the newest first.

        Raises:
            CountermandError: Something can't be revoked as asked, or the run ``continues`` from calls that are undone.
                Then nothing is revoked.
        """
        client = await self.transaction.engine.client()
        left: list[tuple[SagaDetail, _Lost]] = []
        for saga_id in dict.fromkeys([*found.others, *filter(self._is_origins, found.own)]):
            with suppress(SagaNotFound):  # Its run had no step.
                saga = await read_saga(client, saga_id)
                # Without checkpoints elsewhere, it belongs to this branch, also if its block has made later calls.
                if saga_id in found.others or saga.state not in _INTACT:
                    left.append((saga, await self._lost(saga_id, found)))
        for saga, lost in left if self.undoes else ():
            await self._check(saga.as_report(), lost, continues=continues)
        # A saga that spans messages may have been committed by a later one, although the branch knows its calls.
        ended_later = {saga.id for saga, _ in left if self._spans_runs and saga.id in found.others and not saga.running}
        left = [(saga, lost) for saga, lost in left if lost != "none" or saga.id in ended_later]
        for saga, lost in left:
            report = await self._undo(saga.as_report(), lost)
            self.undone += [report] if report.state is not saga.state else []
            is_undone = report.state not in _INTACT
            # By default, a run that an operator has revoked is not replayed.
            if is_undone and lost == "all" and self._is_origins(saga.id) and (self.undoes or report in self.undone):
                self.starts_over = True
            if report.state not in {SagaState.OPEN, SagaState.COMPENSATED}:
                await self._name(report)

    @property
    def committed(self) -> list[str]:
        """The sagas that stay committed."""
        return [report.id for report, _ in self.notices if report.state in LASTING]

    async def pass_on(self) -> None:
        """Give the run the results and costs of the calls that stay committed: an edit must not reset the limits."""
        transaction = self.transaction
        for saga_id in self.committed:
            if (progress := await transaction.saga(saga_id).progress()) and progress.ended:
                transaction.earlier = transaction.earlier.merged(SessionState(spent=progress.ended.session.spent))
                if progress.principal == self.principal and not self._spans_runs:
                    transaction.memo.offer(progress, saga_id)

    @property
    def _spans_runs(self) -> bool:
        return self.origin is not None and self.origin.stamp.may_stay_open

    def _is_origins(self, saga_id: str) -> bool:
        return self.origin is not None and saga_id == self.origin.stamp.saga

    async def _lost(self, saga_id: str, found: Branches) -> _Lost:
        if (known_until := found.own.get(saga_id)) is None:
            return "all"
        if (progress := await self.transaction.saga(saga_id).progress()) is None:
            # Only its history could tell.
            return "some"
        effects = [entry for entry in CallMemo.of(progress).effects() if not entry.committed_in]
        later = [entry for entry in effects if entry.made > known_until]
        return "all" if later == effects else "some" if later else "none"

    async def _check(self, saga: SagaReport, lost: _Lost, *, continues: bool) -> None:
        is_over = saga.state not in _INTACT and not can_go_forward(saga)
        if continues and is_over and lost != "all" and self._is_origins(saga.id):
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
                    f"several: {HOW_TO_SHARE}"
                )

    async def _undo(self, report: SagaReport, lost: _Lost) -> SagaReport:
        client = await self.transaction.engine.client()
        if report.state is SagaState.OPEN and not self._continues(report.id, lost):
            ended = await self.transaction.saga(report.id).end(Cause(kind=CauseKind.NOT_COMMITTED, message=_FORKED))
            report = ended.report if ended else report
        if report.state in LASTING and self.undoes and lost == "all" and await revocable(client, report.id):
            actor = f"customer:{self.principal.user or 'anonymous'}"
            return await revoke(client, report.id, by="fork", actor=actor, reason=_FORKED)
        return report

    def _continues(self, saga_id: str, lost: _Lost) -> bool:
        """Whether an open saga is left to the new run, which must then repeat the forgotten calls or be rolled back."""
        return self._is_origins(saga_id) and not (self._spans_runs or (lost == "all" and self.undoes))

    async def _name(self, report: SagaReport) -> None:
        engine = self.transaction.engine
        remaining = await _in_effect(await engine.client(), report.id)
        self.tools.update(step.tool for step, effect in remaining if effect is Effect.IRREVERSIBLE)
        if report.state not in LASTING:
            self.notices.insert(0, (report, await notice_of(engine, report, earlier=True)))
        elif remaining:
            self.notices.insert(0, (report, _still_in_effect(remaining)))


@dataclass(frozen=True)
class ThreadOfRun:
    """Updates a run's thread when the run's transaction has ended.

    Attributes:
        since: The thread's newest checkpoint before the run began.
        marks: Say whether other runs may have overlapped with it.
        fork: With which the run began.
        run_id: As in ``Thread.append``.
    """

    transaction: Transaction
    thread: Thread
    since: str
    marks: Marks
    fork: Fork
    run_id: object

    async def mark(self, caller: Caller) -> None:
        """Let later runs of the thread know that it has a saga."""
        await self.marks.saga_begins(caller)

    async def learn(self, finished: Finished, caller: Caller) -> None:
        """Add the notice of a rollback, and the messages of overlapping runs that have committed."""
        report = finished.report
        # A notice would drop the tasks with which the run can be resumed, and the messages are true without it.
        resumable = report is not None and finished.failure is not None and can_go_forward(report)
        if report is not None and finished.notice and not (undid_nothing(report) or resumable or keeps_calls(report)):
            await self.thread.tell(report, finished.notice, caller, run_id=self.run_id)
        if not self.marks.was_alone or await self._has_lost_thread(report, caller):
            await self._join_branches(caller)

    async def _has_lost_thread(self, report: SagaReport | None, caller: Caller) -> bool:
        """Whether the saga has committed, and another run has written the thread's newest checkpoint."""
        if report is None or report.state not in LASTING:
            return False
        newest = await self.thread.origin(caller)
        return newest is None or newest.stamp.saga != self.transaction.remote.id

    async def _join_branches(self, caller: Caller) -> None:
        """Give the thread the messages of the overlapping runs that have committed, and end those that are paused."""
        found = await branches(self.thread, caller, start=None, since=self.since)
        if not found.others:
            return
        head, origin = await self.thread.state(caller), await self.thread.origin(caller)
        if origin is None or (head.next and origin.stamp.saga != self.transaction.remote.id):
            # That run is not over, and does this at its own end.
            return
        for saga_id, last in reversed(found.others.items()):
            branch = replace(self.thread, checkpoint_id=last)
            if saga_id == origin.stamp.saga or (other := await branch.origin(caller)) is None:
                continue
            if self.fork.undoes and other.stamp.run == origin.stamp.run:
                # The same answer was regenerated twice at once, and the thread has only one of them.
                fork = Fork(self.transaction, None, undoes=True, principal=self.fork.principal)
                await fork.leave(Branches(others={saga_id: last}))
            with suppress(SagaNotFound):
                await self._take_over(saga_id, branch, caller)

    async def _take_over(self, saga_id: str, branch: Thread, caller: Caller) -> None:
        engine, remote = self.transaction.engine, self.transaction.saga(saga_id)
        report = (await read_saga(await engine.client(), saga_id)).as_report()
        if report.state in LASTING:
            await self._merge(report, branch, caller)
        elif report.state is SagaState.OPEN and (progress := await remote.progress()) and progress.paused:
            # Its question is no longer on the thread, so nobody can resume it.
            ended = await remote.end(Cause(kind=CauseKind.NOT_COMMITTED, message="another run has ended after it"))
            if ended is not None and ended.report.state is not SagaState.COMMITTED:
                notice = await notice_of(engine, ended.report, earlier=True)
                await self.thread.tell(ended.report, notice, caller, run_id=self.run_id)

    async def _merge(self, saga: SagaReport, branch: Thread, caller: Caller) -> None:
        known: list[Any] = await self.thread.messages(caller)
        ids = {getattr(message, "id", None) for message in known} - {None}
        theirs: list[Any] = await branch.messages(caller)
        missing = [each for each in theirs if getattr(each, "id", None) not in ids and each not in known]
        added: Sequence[BaseMessage] = [*dropwhile(lambda message: not isinstance(message, HumanMessage), missing)]
        if missing and not added:
            # The newest run began in the middle of that one, whose answers can't follow their calls any more.
            effects = await _in_effect(await self.transaction.engine.client(), saga.id)
            added = closing_messages(known, saga, _still_in_effect(effects)) if effects else []
        elif added:
            calls = unanswered_calls(known).items()
            added = [*(ToolMessage("not run", tool_call_id=id_, name=name) for id_, name in calls), *added]
        if added:
            await self.thread.append(added, caller, {"run_id": self.run_id or saga.id, MERGED: saga.id})


async def _in_effect(client: Client, saga_id: str) -> list[tuple[RecordedStep, Effect]]:
    tools = await tools_for(client, saga_id)
    steps = [(step, tools.named(step.tool).effect) for step in await all_steps(client, saga_id)]
    return [(step, effect) for step, effect in steps if effect is not Effect.READ and step.in_effect]


def _still_in_effect(effects: Sequence[tuple[RecordedStep, Effect]]) -> str:
    calls = ", ".join(describe_call(step.tool, step.args) for step, _ in effects)
    return f"Another version of this conversation has committed these calls, and they are still in effect: {calls}."
