"""``check``: run a conversation once for each fault at each write, and judge by what remains at the providers."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby
from typing import Any, cast

from typing_extensions import override

from countermand.agents.calls.caller import blocking
from countermand.agents.calls.langgraph_internals import Graph
from countermand.agents.calls.notices import describe_call
from countermand.agents.calls.recorder import RunInput
from countermand.application.client import Countermand
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import ResidualStatus
from countermand.saga.model.types import Frozen
from countermand.saga.model.wording import as_one_line, counted
from countermand.testing.faults import FAULTS_AT_A_WRITE, Fault, FaultInjector, FaultPoint, State, Write, differing
from countermand.testing.playing import Conversation, RecordedAnswers, application_of, playing
from countermand.testing.watched_run import WatchedRun, describe_changes, result_of, state_reader

_FIXES = {
    "key": "{}: take an idempotency_key, send it to the provider, and undo by 'call_key'; or declare probe=",
    "probe": "{}: declare probe=, so that a lost answer needs no person",
    "pivot": "{}: declare outbox=True, or call it last: nothing is rolled back after it",
    "undo": "{}: repair undo=, which does not remove the call's effect; an undo by key needs that key to be sent",
    "others": "{}: its undo changes more than its call did: undo only that effect, or raise ToolRefused on a conflict",
    "erases": "{}: its undo erases a person's change: declare it restorable, or pass a read= that shows this change",
    "unseen": "{}: nothing shows its effect, so its undo is not verified: declare probe=, or pass a state that has it",
    "elsewhere": "{}: no other process can undo it: declare it at a module's top level, or pass it to sagas.add()",
    "outside": "something besides the steps has an effect: declare the tool that has it as compensable",
    Fault.LOST_ANSWER: "{}: its undo or probe misses a call without a result: send the idempotency_key to the provider",
    Fault.LATE_REQUEST: "{}: a call can land after its undo: remove rejects_late_calls=True, to watch for it",
    Fault.KILL: "{}: its undo needs what only the calling process has: declare record=, or list it in undo_context=",
    Fault.FAILING_UNDO: "{}: its undo is not repeatable: make a second undo of the same call do nothing",
    Fault.STALE_VERSION: "{}: the provider takes a write with an old version: send the version, or remove version=",
    Fault.REPEATED_REQUEST: "{}: send the idempotency_key to the provider, or declare Guarantees(idempotent=False)",
}


class Trial(Frozen):
    """One run of ``check``.

    Attributes:
        step: The write into which the fault was injected, or ``all``.
        fault: What went wrong.
        remains: How the providers' state differs afterwards, and the effects that the saga left to a person.
        verified: Whether each effect was observed and then removed; None if there was none to undo.
        fix: What would close the gap; empty if there is none.
    """

    step: str
    fault: Fault
    remains: tuple[str, ...] = ()
    verified: bool | None = None
    fix: str = ""


class CheckReport(Frozen):
    """The result of ``check``; its text is a table.

    Attributes:
        trials: The runs, in order.
        undeclared: The tools that ran outside the saga, and are not listed as reads. One is a gap only if the state
            shows its effect.
    """

    trials: tuple[Trial, ...]
    undeclared: tuple[str, ...] = ()

    @property
    def passed(self) -> bool:
        """Whether no gap was found."""
        return not any(trial.fix for trial in self.trials)

    @override
    def __str__(self) -> str:
        fixes = [*dict.fromkeys(trial.fix for trial in self.trials if trial.fix)]
        rows = [("step", "fault", "undo verified", "gap", "remains")]
        for trial in self.trials:
            remains, gap = "; ".join(trial.remains) or "nothing", f"[{fixes.index(trial.fix) + 1}]" if trial.fix else ""
            verified = {True: "yes", False: "no", None: "-"}[trial.verified]
            rows.append((_cut(trial.step, 36), trial.fault, verified, gap, _cut(remains, 200)))
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
        lines += ["", *(f"[{number}] {fix}" for number, fix in enumerate(fixes, start=1))]
        if self.undeclared:
            names = ", ".join(self.undeclared)
            lines.append(f"Note: these tools are not declared, so no rollback undoes what they may change: {names}.")
        gaps = len(fixes)
        return "\n".join([*lines, f"{counted(gaps, 'gap') if gaps else 'No gap'} in {counted(len(rows) - 1, 'run')}."])


class CheckFailed(AssertionError):
    """``check`` has found a gap. Its text is the table of the ``report``."""

    def __init__(self, report: CheckReport) -> None:
        super().__init__(f"\n{report}")
        self.report = report


async def acheck(
    subject: Graph | Countermand | str,
    /,
    *messages: object,
    state: Callable[[], object] | None = None,
    stage: Callable[[], object] | None = None,
    edit: Callable[[], object] | None = None,
    faults: Collection[Fault] = tuple(Fault),
    context: object = None,
    progress: Callable[[Trial], None] = lambda _: None,
) -> CheckReport:
    """Run a conversation once for each fault at each write, and check that nothing remains. The tools really run.

    The model is asked in the first run, and its answers are then replayed. Each run is ``isolated``, approves all
    calls, and revokes what it has committed. ``check`` is the same for sync code.

    Args:
        subject: A wrapped graph, or a name that ``--graph`` takes; or a ``Countermand``, to check other code.
        messages: The user's messages, or whole inputs of the graph as JSON values. A text also answers an interrupt.
            For a ``Countermand``: functions, sync or async, that run a transaction, a plan or a conversation's turn.
        state: Returns what is in effect at the providers, such as their rows by id, without logs and cancelled rows.
            By default the tools' ``list_effects`` and probes are asked, which see only the effects with a step's key.
        stage: Prepares the providers before each run.
        edit: Changes what the conversation has touched, as a person would. No undo may erase that. It needs ``state``.
        faults: The faults to inject.
        context: The graph's runtime context.
        progress: Gets each run when it has ended.

    Raises:
        CheckFailed: There is a gap.
        CountermandError: Without a fault, the conversation makes no write, or does not commit.

    Example::

        check(agent, "A flight to Oslo", state=airline.bookings, faults=[Fault.REFUSAL])
    """
    if not messages or isinstance(subject, Countermand) != all(map(callable, messages)):
        raise TypeError("pass a graph and its messages, or a Countermand and functions that use it")
    if edit is not None and state is None:
        raise TypeError("edit= needs state=, which shows whether the person's change is still there")
    trials: list[Trial] = []
    with ExitStack() as resources:
        if isinstance(subject, Countermand):
            sagas = subject
            graph = None
        else:
            is_chat = isinstance(subject, str) and isinstance(messages[0], str)
            sagas, graph = application_of(subject, resources, served=is_chat)
        checker = _Checker(sagas, graph, messages, context, state, stage, edit)
        resources.enter_context(checker.answers.answering())
        async for trial in checker.trials(faults):
            trials.append(trial)
            progress(trial)
    report = CheckReport(trials=tuple(trials), undeclared=tuple(sorted(checker.undeclared)))
    if not report.passed:
        raise CheckFailed(report)
    return report


check = blocking(acheck)


def _harm(run: WatchedRun, expected: State, found: State, ignored: Collection[str] = ()) -> Trial | None:
    """Return the gap of the run with other customers, if its undos have left another state than expected."""
    if not (harmed := differing(expected, found).difference(ignored, run.final_paths())):
        return None
    writes = run.injector.writes
    fixes = [_FIXES["others"].format(write.tool.name) for write in writes if write.undo_changed & harmed]
    fixes += [_FIXES["undo"].format(write.tool.name) for write in writes if write.changed & harmed]
    remains = describe_changes(harmed, expected, found)
    fix = next(iter(fixes), _FIXES["outside"])
    return Trial(step="all", fault=Fault.OTHER_CUSTOMERS, remains=remains, verified=False, fix=fix)


@dataclass
class _Checker:
    """Makes the runs of one check.

    Attributes:
        broken: The tools whose undo fails without any fault, which is then the reason for their other gaps.
        unseen: The tools whose effects the state does not show.
    """

    sagas: Countermand
    graph: Graph | None
    messages: Sequence[Any]
    context: object
    state: Callable[[], object] | None
    stage: Callable[[], object] | None
    edit: Callable[[], object] | None
    answers: RecordedAnswers = field(default_factory=RecordedAnswers)
    undeclared: set[str] = field(default_factory=set[str])
    broken: set[str] = field(default_factory=set[str])
    unseen: set[str] = field(default_factory=set[str])

    async def trials(self, faults: Collection[Fault]) -> AsyncGenerator[Trial]:
        self.answers.is_recording = True
        async with self._running(FaultPoint(Fault.NONE)) as run:
            await run.require_steady_state()
            saga_ids, why_not = await self._converse(run)
            self.answers.is_recording = False
            await run.revoke(saga_ids)
            if why_not or not saga_ids:
                why_not = why_not or "it has made no call of a declared tool with an effect"
                raise CountermandError(f"without a fault, the conversation must commit: {why_not}")
            first, writes = await self._judge("all", run), run.injector.writes
        yield first
        for step, point in _points(writes):
            if point.fault in faults:
                yield await self._with_fault(step, point)
        if Fault.OTHER_CUSTOMERS in faults:
            yield await self._beside_others()
        # The person's change stays, so this comes last.
        if Fault.EDITED_MEANWHILE in faults and self.edit is not None:
            yield await self._with_edit()

    async def _with_edit(self) -> Trial:
        """Commit the conversation, let a person edit, and revoke. A conflict is no gap, but a lost edit is one."""
        async with self._running(FaultPoint(Fault.EDITED_MEANWHILE)) as run:
            saga_ids, why_not = await self._converse(run)
            committed = await run.injector.state()
            await result_of(self.edit)
            edited = await run.injector.state()
            await run.revoke(saga_ids)
            after = await run.injector.state()
        theirs = differing(committed, edited)
        erased = theirs & differing(edited, after)
        culprits = [write.tool.name for write in run.injector.writes if write.undo_changed & erased]
        if why_not or not theirs:
            fix = "the edit was not tried: let the conversation commit, and let edit= change what the state shows"
            return Trial(step="all", fault=Fault.EDITED_MEANWHILE, remains=(why_not or "no change",), fix=fix)
        if erased:
            fix = _FIXES["erases"].format(culprits[0]) if culprits else _FIXES["outside"]
            remains = describe_changes(erased, edited, after)
            return Trial(step="all", fault=Fault.EDITED_MEANWHILE, remains=remains, verified=False, fix=fix)
        left = tuple(f"step {write.call.step_no} is left to a person" for write, _ in run.left())
        return Trial(step="all", fault=Fault.EDITED_MEANWHILE, remains=left)

    async def _with_fault(self, step: str, point: FaultPoint) -> Trial:
        async with self._running(point) as run:
            saga_ids, why_not = await self._converse(run)
            await run.revoke(saga_ids)
            if run.injector.target is None:
                fix = "a run did not get as far as the first: reset the providers before each, with stage="
                return Trial(step=step, fault=point.fault, remains=(f"not reached: {why_not}",), fix=fix)
            return await self._judge(step, run)

    async def _beside_others(self) -> Trial:
        """Commit the conversation three times, revoke the second and then the third, and look for harm to the others.

        In that order, an undo that writes an old value back leaves a wrong one. It is no gap if the conversation
        can't commit three times, as when it takes the only seat, or if the second's undos refuse and change nothing.
        """
        async with self._running(FaultPoint(Fault.OTHER_CUSTOMERS)) as run:
            customers: list[list[str]] = []
            states = [run.before]
            for _ in range(3):
                saga_ids, why_not = await self._converse(run)
                customers.append(saga_ids)
                states.append(await run.injector.state())
                if why_not or not saga_ids:
                    await run.revoke([*run.reports])
                    why_not = f"not tried, since it can't be repeated: {why_not or 'it makes no call'}"
                    return Trial(step="all", fault=Fault.OTHER_CUSTOMERS, remains=(why_not,))
            await run.revoke(customers[1])
            between = await run.injector.state()
            await run.revoke(customers[2])
            after, left = await run.injector.state(), run.left()
            # Nothing was written after the third customer, whose undos must therefore succeed.
            is_refused = bool(left) and all(
                write.call.saga_id in customers[1] and (write.was_refused or residual.status is ResidualStatus.WAITING)
                for write, residual in left
            )
            await run.revoke([] if is_refused else [*run.reports])
            if left and not is_refused:
                return await self._judge("all", run)
            first, second, third = (paths - run.final_paths() for paths in map(differing, states, states[1:]))
            # What only one other customer has changed is theirs, unless it is an item of a list that all change:
            # such an item has a new path after each change.
            not_theirs = second | (first & third)
            if first & second == second & third and (gap := _harm(run, states[3], between, ignored=not_theirs)):
                return gap
            undone = [write for write in run.injector.writes if write.was_undone and write.call.saga_id in customers[1]]
            partly = {path for write in undone for path in write.changed}
            if gap := _harm(run, states[2], after, ignored=partly) if is_refused else _harm(run, states[1], after):
                return gap
            if is_refused:
                return Trial(
                    step="all", fault=Fault.OTHER_CUSTOMERS, remains=("an undo refuses to erase later changes",)
                )
            return await self._judge("all", run)

    @asynccontextmanager
    async def _running(self, point: FaultPoint) -> AsyncGenerator[WatchedRun]:
        read_state = state_reader(self.state) if self.state else None
        injector = FaultInjector(point, lambda: self.sagas.activities, read_state, self.answers.stop)
        await result_of(self.stage)
        async with playing(self.sagas, injector) as client:
            try:
                yield WatchedRun(self.sagas, client, injector, await injector.state())
            except Exception:
                await injector.clean_up()
                raise
            await injector.clean_up()

    async def _converse(self, run: WatchedRun) -> tuple[list[str], str]:
        """Run the conversation. Return its sagas' ids, and the reason if it failed or a saga did not commit."""
        self.answers.clear()
        conversation, why_not = self.graph and Conversation(self.graph, self.context), ""
        try:
            if conversation:
                await conversation.play([*map(_as_input, self.messages)])
            for function in () if conversation else self.messages:
                await result_of(partial(asyncio.to_thread, function))
                if run.injector.target and not run.injector.target.is_irreversible:
                    break
        except Exception as error:  # noqa: BLE001 - most faults end in one
            why_not = f"{type(error).__name__}: {as_one_line(error)}"
        saga_ids = await run.end_sagas()
        for transaction in conversation.transactions if conversation else ():
            self.undeclared |= transaction.memo.undeclared
        for cause in filter(None, (run.reports[saga_id].cause for saga_id in saga_ids)):
            self.undeclared |= {*cause.undeclared}
            why_not = why_not or cause.message
        return saga_ids, why_not

    async def _judge(self, step: str, run: WatchedRun) -> Trial:
        injector, after, left = run.injector, await run.injector.state(), run.left()
        changed = differing(run.before, after) - run.final_paths()
        remains = [f"step {write.call.step_no} is {residual.status.replace('_', ' ')}" for write, residual in left]
        remains += describe_changes(changed, run.before, after) or [f"twice: {path}" for path in injector.doubled]
        made = [write for write in injector.writes if write.result is not None and not write.is_irreversible]
        if injector.point.fault is Fault.NONE:
            failed = [write for write, _ in left] + [write for write in made if write.changed & changed]
            self.broken = {write.tool.name for write in failed}
            # In other runs, a call may rightly change nothing: it comes after its undo, or repeats another's.
            self.unseen = {write.tool.name for write in made if not (write.changed or write.undo_changed)}
        unverified = [_FIXES["unseen"].format(write.tool.name) for write in made if write.tool.name in self.unseen]
        verified = not (remains or unverified) if made else None
        fix = next(chain(self._fixes(run, changed), unverified), "")
        return Trial(step=step, fault=injector.point.fault, remains=tuple(remains), verified=verified, fix=fix)

    def _fixes(self, run: WatchedRun, changed: set[str]) -> Iterator[str]:
        """Yield advice for fixing the gaps of a run, the most direct cause first."""
        injector = run.injector
        if injector.doubled:
            yield _FIXES[Fault.REPEATED_REQUEST].format(injector.point.tool)
        if injector.accepts_stale:
            yield _FIXES[Fault.STALE_VERSION].format(injector.point.tool)
        yield from map(_FIXES["elsewhere"].format, injector.unknown_elsewhere)
        for write, residual in run.left():
            if residual.status is ResidualStatus.IN_DOUBT:
                yield _FIXES["probe" if write.is_irreversible else "key"].format(write.tool.name)
            elif residual.status is ResidualStatus.IN_EFFECT:
                yield from (_FIXES["pivot"].format(each.tool.name) for each in injector.writes if each.is_irreversible)
            yield f"{self._undo_fix(write, injector)} ({residual.message.partition(': ')[2] or residual.message})"
        for write in reversed(injector.writes):
            if write.undo_changed & changed - {path for each in injector.writes for path in each.changed}:
                yield _FIXES["others"].format(write.tool.name)
            if write.changed & changed:
                yield self._undo_fix(write, injector)
        if changed:
            yield _FIXES["outside"]

    def _undo_fix(self, write: Write, injector: FaultInjector) -> str:
        name, fault = write.tool.name, injector.point.fault
        is_hit = name not in self.broken and (write is injector.target or fault is Fault.KILL)
        return _FIXES[fault if is_hit and fault in _FIXES else "undo"].format(name)


def _points(writes: Sequence[Write]) -> Iterator[tuple[str, FaultPoint]]:
    """Yield the write's description and a ``FaultPoint`` for each fault that can happen at each write."""
    for _, of_saga in groupby(enumerate(writes, start=1), lambda numbered: numbered[1].call.saga_id):
        pivoted = False
        for number, write in of_saga:
            step = f"{number} {describe_call(write.tool.name, write.args)}"
            faults = [Fault.REFUSAL] if pivoted and not write.is_irreversible else FAULTS_AT_A_WRITE
            for fault in filter(write.can_have, faults):
                yield step, FaultPoint(fault, write.tool.name, write.earlier)
            pivoted |= write.is_irreversible


def _cut(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length - 1]}…"


def _as_input(message: object) -> RunInput:
    if isinstance(message, str):
        return RunInput(state={"messages": [{"role": "user", "content": message}]}, resume=(message,))
    return RunInput.model_construct(state=cast("Any", message))
