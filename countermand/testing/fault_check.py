"""``check``: run a conversation once for each fault at each write, and judge by what remains at the providers.

A saga's report can't show that its undos work: an undo that does nothing also returns. So ``check`` compares the
providers' state before and after each run. Suppose that a conversation books a flight and a hotel. The first run has no
fault: it records the model's responses, finds the two writes, and is revoked. Each later run replays those responses
with one fault, such as a lost response at the hotel. If the hotel's row then remains, the report lists that as a gap,
and says how to close it.

The providers' state is compared as a flat mapping from paths, such as ``hotels 41``, to values.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import combinations, groupby
from typing import Any, NamedTuple, cast

from typing_extensions import override

from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.agents.langgraph.transaction.run_recorder import RecordedRunInput
from countermand.application.client import Countermand
from countermand.saga.client.loop_bridge import blocking
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line, counted
from countermand.saga.model.reports import Residual, ResidualStatus
from countermand.saga.model.types import FrozenModel, JsonObject, SagaOptions
from countermand.testing.fault_injection import (
    FAULTS_AT_A_WRITE,
    INVALID_VALUES,
    FaultInjector,
    FaultPoint,
    InjectedFault,
    ObservedWrite,
    State,
    differing,
)
from countermand.testing.harness import UnattendedConversation, application_of, isolated_client
from countermand.testing.observed_run import ObservedRun, describe_changes, result_of, state_reader
from countermand.testing.recorded_responses import ArgumentOverride, RecordedResponseCache
from countermand.testing.tool_reviews import AttemptObserver, ToolReview, ToolReviewer

_FIXES = {
    "key": "{}: take an idempotency_key, send it to the provider, and add undo_by='key'; or declare probe=",
    "probe": "{}: declare probe=, so that a lost response needs no person",
    "sets": "{}: declare sets=, so that the change of a call without an answer is recognized",
    "pivot": "{}: declare outbox=True, or call it last: nothing is rolled back after it",
    "undo": "{}: repair undo= or write=, which leaves the call's effect; an undo by key needs that key to be sent",
    "others": "{}: its undo changes more than its call did: undo only that effect, or raise ToolRefused on a conflict",
    "erases": "{}: its undo erases a person's change: declare it restorable, or declare undoable=",
    "unseen": "{}: nothing shows its effect, so its undo is not verified: declare probe=, or pass a state that has it",
    "elsewhere": "{}: no other process can undo it: pass it to Countermand(...) or sagas.add(...)",
    "results": "{}: its declaration misjudges its errors: add the lines below",
    "blind": "{}: its probe misses the call's effect, so a lost response would double it: repair probe=",
    "lag": "{}: its read does not show the call's change: read without a cache or a replica, and return every field",
    "counter": "{}: it changes a counter, which no old value can restore: declare it compensable, with its inverse",
    "outside": "something besides the steps has an effect: declare the tool that has it as compensable",
    InjectedFault.LOST_RESPONSE: (
        "{}: its undo or probe misses a call without a result: send the idempotency_key to the provider"
    ),
    InjectedFault.LATE_REQUEST: "{}: a call can land after its undo: declare undo_by='key', to watch for it",
    InjectedFault.KILL: (
        "{}: its undo needs what only the calling process has: return it as JSON, or list it in undo_context="
    ),
    InjectedFault.FAILING_UNDO: "{}: its undo is not repeatable: make a second undo of the same call do nothing",
    InjectedFault.STALE_VERSION: (
        "{}: the provider takes a write with an old version: send the version, or remove version="
    ),
    InjectedFault.REPEATED_REQUEST: ("{}: send the idempotency_key to the provider, or declare idempotent=False"),
}
"""The advice for each kind of gap, by its cause or by the fault that revealed it. ``{}`` is the tool's name."""


class FaultTrial(FrozenModel):
    """One run of ``check``.

    Attributes:
        step: The write into which the fault was injected, or ``all``.
        fault: What went wrong.
        remains: How the providers' state differs afterwards, and the effects that need an operator.
        verified: Whether each effect was observed and then removed; None if there was none to undo.
        fix: What would close the gap; empty if there is none.
    """

    step: str
    fault: InjectedFault
    remains: tuple[str, ...] = ()
    verified: bool | None = None
    fix: str = ""


class CheckReport(FrozenModel):
    """The result of ``check``; its text is a table.

    Attributes:
        trials: The runs, in order.
        tools: How each tool with an effect fares under transient faults, and what its declaration lacks.
        undeclared: The tools that ran outside the saga, and are not listed as reads. One is a gap only if the state
            shows its effect.
    """

    trials: tuple[FaultTrial, ...]
    tools: tuple[ToolReview, ...] = ()
    undeclared: tuple[str, ...] = ()

    @property
    def passed(self) -> bool:
        """Whether no gap was found."""
        return not any(trial.fix for trial in self.trials)

    @override
    def __str__(self) -> str:
        # Several runs may reveal the same gap. Its advice is printed once, as a footnote.
        fixes = list(dict.fromkeys(trial.fix for trial in self.trials if trial.fix))
        rows = [("step", "fault", "undo verified", "gap", "remains")]
        rows += [_row_of(trial, fixes) for trial in self.trials]

        lines = _aligned(rows)
        if fixes:
            lines += ["", *(f"[{number}] {fix}" for number, fix in enumerate(fixes, start=1))]
        lines += _describe_tools(self.tools)
        lines.append("")
        if self.undeclared:
            names = ", ".join(self.undeclared)
            lines.append(f"Note: these tools are not declared, so no rollback undoes what they may change: {names}.")
        gaps = counted(len(fixes), "gap") if fixes else "No gap"
        lines.append(f"{gaps} in {counted(len(self.trials), 'run')}.")
        return "\n".join(lines)


def _describe_tools(reviews: Sequence[ToolReview]) -> list[str]:
    """Return the table of the tools' outcomes under faults, followed by the lines to add to their declarations."""
    rows = [("tool", "rejected request", "lost response", "lost request")]
    rows += [(review.tool, review.rejected_request, review.lost_response, review.lost_request) for review in reviews]
    lines = ["", *_aligned(rows)]
    for review in reviews:
        if review.additions:
            lines += ["", f"Add to the declaration of {review.tool}:", *(f"    {line}" for line in review.additions)]
    return lines


def _row_of(trial: FaultTrial, fixes: list[str]) -> tuple[str, str, str, str, str]:
    """Return a trial's row in the table. Its gap is the number of its footnote in ``fixes``."""
    verified = {True: "yes", False: "no", None: "-"}[trial.verified]
    gap = f"[{fixes.index(trial.fix) + 1}]" if trial.fix else ""
    remains = "; ".join(trial.remains) or "nothing"
    return _truncate(trial.step, 36), trial.fault, verified, gap, _truncate(remains, 200)


def _aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table, with each column as wide as its longest cell."""
    widths = [max(len(cell) for cell in column) for column in zip(*rows, strict=True)]
    lines: list[str] = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(cells).rstrip())
    return lines


def _truncate(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length - 1]}…"


class CheckFailed(AssertionError):
    """``check`` found a gap. Its text is the table of the ``report``."""

    def __init__(self, report: CheckReport) -> None:
        super().__init__(f"\n{report}")
        self.report = report


async def acheck(
    subject: AnyGraph | Countermand | str,
    /,
    *messages: object,
    state: Callable[[], object] | None = None,
    stage: Callable[[], object] | None = None,
    edit: Callable[[], object] | None = None,
    faults: Collection[InjectedFault] = tuple(InjectedFault),
    context: object = None,
    progress: Callable[[FaultTrial], None] = lambda _: None,
) -> CheckReport:
    """Run a conversation once for each fault at each write, and check that nothing remains. The tools really run.

    The model is called in the first run, and its responses are then replayed. Each run is ``isolated``, approves all
    calls, and revokes what it has committed. ``check`` is the same for sync code.

    Args:
        subject: A wrapped graph, or a name that ``--graph`` takes; or a ``Countermand``, to check other code.
        messages: The user's messages, or whole inputs of the graph as JSON values. A text also answers an interrupt.
            For a ``Countermand``: functions, sync or async, that run a transaction or a conversation's turn.
        state: Returns what is in effect at the providers, such as their rows by id, without logs and cancelled rows.
            By default the tools' ``list_effects`` and probes are asked, which see only the effects with a step's key.
        stage: Prepares the providers before each run.
        edit: Changes what the conversation has touched, as a person would. No undo may erase that. It needs ``state``.
        faults: The faults to inject.
        context: The graph's runtime context.
        progress: Called with each trial when it ends.

    Raises:
        CheckFailed: There is a gap.
        CountermandError: Without a fault, the conversation makes no write, or does not commit.

    Example::

        check(agent, "A flight to Oslo", state=airline.bookings, faults=[InjectedFault.REFUSAL])
    """
    needs_functions = isinstance(subject, Countermand)
    has_functions = all(callable(message) for message in messages)
    if not messages or needs_functions != has_functions:
        raise TypeError("pass a graph and its messages, or a Countermand and functions that use it")
    if edit is not None and state is None:
        raise TypeError("edit= needs state=, which shows whether the person's change is still there")

    trials: list[FaultTrial] = []
    with ExitStack() as resources:
        if isinstance(subject, Countermand):
            sagas = subject
            graph = None
        else:
            # A graph that is given by its name gets a text as ``countermand chat`` would send it.
            is_chat = isinstance(subject, str) and isinstance(messages[0], str)
            sagas, graph = application_of(subject, resources, served=is_chat)
        checker = _FaultChecker(sagas, graph, messages, context, state, stage, edit)
        resources.enter_context(checker.responses.installed())
        async for trial in checker.trials(faults):
            trials.append(trial)
            progress(trial)

    reviews = tuple(reviewer.review(checker.recovery_timeout) for reviewer in checker.reviewers.values())
    report = CheckReport(trials=tuple(trials), tools=reviews, undeclared=tuple(sorted(checker.undeclared)))
    if not report.passed:
        raise CheckFailed(report)
    return report


check = blocking(acheck)


class _ConversationOutcome(NamedTuple):
    """How one conversation ended.

    Attributes:
        saga_ids: The sagas in which it made writes.
        problem: Why it raised an error, or why one of its sagas did not commit; empty if all went well.
    """

    saga_ids: list[str]
    problem: str


class _RepeatedConversations(NamedTuple):
    """Three identical conversations that committed, one after another.

    Attributes:
        second: The sagas of the second.
        third: The sagas of the third.
        states: The providers' state after no, one, two and three of the conversations.
    """

    second: list[str]
    third: list[str]
    states: list[State]


@dataclass
class _FaultChecker:
    """Runs the trials of one check.

    Attributes:
        undeclared: The undeclared tools that have run.
        broken: The tools whose undo fails without any fault. That is then the reason for their other gaps, too.
        unseen: The tools whose effects the state does not show.
        reviewers: By the name of each tool that has made a write.
        observer: Records the attempts of all runs.
    """

    sagas: Countermand
    graph: AnyGraph | None
    messages: Sequence[Any]
    context: object
    state: Callable[[], object] | None
    stage: Callable[[], object] | None
    edit: Callable[[], object] | None
    responses: RecordedResponseCache = field(default_factory=RecordedResponseCache)
    undeclared: set[str] = field(default_factory=set[str])
    broken: set[str] = field(default_factory=set[str])
    unseen: set[str] = field(default_factory=set[str])
    reviewers: dict[str, ToolReviewer] = field(default_factory=dict[str, ToolReviewer])
    observer: AttemptObserver = field(default_factory=AttemptObserver)

    @property
    def recovery_timeout(self) -> timedelta:
        """How long an interactive run tries to recover from a fault."""
        return SagaOptions(recovery_timeout=self.sagas.settings.recovery_timeout).recovery_time

    async def trials(self, faults: Collection[InjectedFault]) -> AsyncGenerator[FaultTrial]:
        """Make the run without a fault, and then one run for each of these faults wherever it can happen."""
        first, writes = await self._without_fault()
        yield first
        if InjectedFault.INVALID_ARGUMENT in faults:
            for invalid in self._invalid_arguments(writes):
                yield await self._with_invalid_argument(invalid)
        for step, point in _fault_points(writes):
            if point.fault in faults:
                yield await self._with_fault(step, point)
        if InjectedFault.OTHER_CUSTOMERS in faults:
            trial = await self._with_other_customers()
            for name, reviewer in self.reviewers.items():
                if trial.fix == _FIXES["counter"].format(name):
                    # ``sets=`` would only hide the counter.
                    reviewer.needs_sets = False
            yield trial
        # No undo removes the person's change, so it would still be at the providers in any later run.
        if InjectedFault.EDITED_MEANWHILE in faults and self.edit is not None:
            yield await self._with_edit()

    async def _without_fault(self) -> tuple[FaultTrial, list[ObservedWrite]]:
        """Commit the conversation with the real model, and revoke it. Return the trial, and the writes to fault."""
        self.responses.is_recording = True
        async with self._running(FaultPoint(InjectedFault.NONE)) as run:
            await run.require_steady_state()
            outcome = await self._run_conversation(run)
            self.responses.is_recording = False
            missed = [write.tool.name for write in run.injector.writes if await run.injector.probe_misses(write)]
            await run.revoke(outcome.saga_ids)
            if outcome.problem or not outcome.saga_ids:
                problem = outcome.problem or "it has made no call of a declared tool with an effect"
                raise CountermandError(f"without a fault, the conversation must commit: {problem}")
            trial = await self._judge("all", run)

        for write in run.injector.writes:
            reviewer = ToolReviewer(write, self.observer.observed.get(write.call.step_key))
            reviewer = self.reviewers.setdefault(write.tool.name, reviewer)
            if write.call.rule.endswith(".granted") and self.graph is not None and not self.graph.checkpointer:
                reviewer.needs_checkpointer = True
        if missed:
            trial = trial.model_copy(update={"fix": _FIXES["blind"].format(missed[0])})
        if lagging := [write.tool.name for write in run.injector.writes if write.has_lagging_read]:
            trial = trial.model_copy(update={"fix": _FIXES["lag"].format(lagging[0]), "verified": False})
        return trial, run.injector.writes

    def _invalid_arguments(self, writes: Sequence[ObservedWrite]) -> Iterator[ArgumentOverride]:
        """Yield an invalid value for each text and number in the model's first call of each tool with an effect."""
        first_calls: dict[str, JsonObject] = {}
        for model_call in self.responses.calls:
            for call in cast("list[Any]", (model_call.answer or {}).get("tool_calls", [])):
                first_calls.setdefault(call["name"], call["args"])

        for write in writes:
            reviewer = self.reviewers[write.tool.name]
            # Only a change of the state tells a call that has failed from one that has accepted the value.
            if write is reviewer.first and reviewer.success is not None and write.changed:
                for name, value in first_calls.get(write.tool.name, {}).items():
                    if type(value) in INVALID_VALUES:
                        yield ArgumentOverride(write.tool.name, name, INVALID_VALUES[type(value)])
            if write.is_irreversible:
                # Each run to a later write would leave one more irreversible effect.
                return

    async def _with_invalid_argument(self, invalid: ArgumentOverride) -> FaultTrial:
        """Run the conversation up to a call with an invalid argument, and check how the outcome is classified."""
        fault = InjectedFault.INVALID_ARGUMENT
        async with self._running(FaultPoint(fault, invalid.tool, argument=invalid.argument)) as run:
            outcome = await self._run_conversation(run, invalid)
            await run.revoke(outcome.saga_ids)
        step = describe_call(invalid.tool, {invalid.argument: invalid.value})
        # The run has no target if the tool's schema or the policy has refused the call.
        target = [run.injector.target] if run.injector.target else []
        return self._misjudged(step, fault, target) or FaultTrial(step=step, fault=fault)

    def _misjudged(self, step: str, fault: InjectedFault, writes: Sequence[ObservedWrite]) -> FaultTrial | None:
        """Return a gap if one of these writes had no effect, and its declaration does not take it for a refusal."""
        for write in writes:
            reviewer = self.reviewers.get(write.tool.name)
            attempt = self.observer.observed.get(write.call.step_key)
            if reviewer and attempt and (mistake := reviewer.record_attempt(write, attempt)):
                return FaultTrial(
                    step=step, fault=fault, remains=(mistake,), fix=_FIXES["results"].format(write.tool.name)
                )
        return None

    async def _with_fault(self, step: str, point: FaultPoint) -> FaultTrial:
        """Run the conversation with a fault at one write, and revoke whatever has committed nevertheless."""
        async with self._running(point) as run:
            outcome = await self._run_conversation(run)
            await run.revoke(outcome.saga_ids)
            if run.injector.target is None:
                # The conversation did not repeat this write. An irreversible call may have taken the last seat.
                fix = "a run did not get as far as the first: reset the providers before each, with stage="
                return FaultTrial(step=step, fault=point.fault, remains=(f"not reached: {outcome.problem}",), fix=fix)
            trial = await self._judge(step, run)
        if trial.fix == _FIXES["sets"].format(point.tool):
            self.reviewers[point.tool].needs_sets = True
        return trial

    async def _with_edit(self) -> FaultTrial:
        """Commit the conversation, let a person edit, and revoke. A lost edit is a gap; a conflict is not."""
        fault = InjectedFault.EDITED_MEANWHILE
        async with self._running(FaultPoint(fault)) as run:
            outcome = await self._run_conversation(run)
            after_commit = await run.injector.state()
            await result_of(self.edit)
            after_edit = await run.injector.state()
            await run.revoke(outcome.saga_ids)
            after_revoke = await run.injector.state()

        edited = differing(after_commit, after_edit)
        if outcome.problem or not edited:
            fix = "the edit was not tried: let the conversation commit, and let edit= change what the state shows"
            return FaultTrial(step="all", fault=fault, remains=(outcome.problem or "no change",), fix=fix)

        # The paths that the person changed, and that the revocation then changed again.
        erased = edited & differing(after_edit, after_revoke)
        if erased:
            culprits = [write.tool.name for write in run.injector.writes if write.undo_changed & erased]
            fix = _FIXES["erases"].format(culprits[0]) if culprits else _FIXES["outside"]
            remains = describe_changes(erased, after_edit, after_revoke)
            return FaultTrial(step="all", fault=fault, remains=remains, verified=False, fix=fix)

        conflicts = tuple(f"step {write.call.step_no} is left to a person" for write, _ in run.needing_operator())
        return FaultTrial(step="all", fault=fault, remains=conflicts)

    async def _with_other_customers(self) -> FaultTrial:
        """Commit the conversation three times, and look for harm that one customer's undos do to the others.

        It is not a gap if the conversation can't commit three times, as when it takes the only seat.
        """
        async with self._running(FaultPoint(InjectedFault.OTHER_CUSTOMERS)) as run:
            saga_ids: list[list[str]] = []
            states = [run.before]
            for _ in range(3):
                outcome = await self._run_conversation(run)
                saga_ids.append(outcome.saga_ids)
                states.append(await run.injector.state())
                writes = [write for write in run.injector.writes if write.call.saga_id in outcome.saga_ids]
                gap = self._misjudged("all", InjectedFault.OTHER_CUSTOMERS, writes) or _counter_among(
                    run.injector.writes
                )
                if gap or outcome.problem or not outcome.saga_ids:
                    await run.revoke(list(run.reports))
                    note = f"not tried, since it can't be repeated: {outcome.problem or 'it makes no call'}"
                    return gap or FaultTrial(step="all", fault=InjectedFault.OTHER_CUSTOMERS, remains=(note,))
            return await self._revoke_out_of_order(run, _RepeatedConversations(saga_ids[1], saga_ids[2], states))

    async def _revoke_out_of_order(self, run: ObservedRun, customers: _RepeatedConversations) -> FaultTrial:
        """Revoke the second customer, then the third, then the first, and judge the state after each.

        This order reveals an undo that writes an old value back. Say the stock went 9, 8, 7, 6. The second's undo
        writes 8 and the third's writes 7, although only the first customer is left, so it should be 8.

        It is not a gap if an undo of the second refuses to erase what the third wrote, and changes nothing.
        """
        await run.revoke(customers.second)
        without_second = await run.injector.state()
        await run.revoke(customers.third)
        without_both = await run.injector.state()

        with_first = customers.states[1]
        with_first_and_second = customers.states[2]

        unresolved = run.needing_operator()
        second_has_refused = _are_refusals_of(customers.second, unresolved)
        # After a refusal the second's effects remain, so the first can't be undone cleanly either.
        await run.revoke([] if second_has_refused else list(run.reports))
        if unresolved and not second_has_refused:
            # An undo has failed, and not in order to protect a later customer. Only the second's undos have that
            # excuse, since nothing was written after the third.
            return await self._judge("all", run)

        if gap := _harm_by_second(run, customers, without_second):
            return gap
        if not second_has_refused:
            if gap := _harm(run, expected=with_first, found=without_both):
                return gap
            return await self._judge("all", run)

        # The second's effects remain, except those of the steps that were undone before the refusal.
        undone_paths: set[str] = set()
        for write in run.injector.writes:
            if write.was_undone and write.call.saga_id in customers.second:
                undone_paths.update(write.changed)
        if gap := _harm(run, expected=with_first_and_second, found=without_both, ignored=undone_paths):
            return gap
        return FaultTrial(
            step="all", fault=InjectedFault.OTHER_CUSTOMERS, remains=("an undo refuses to erase later changes",)
        )

    @asynccontextmanager
    async def _running(self, point: FaultPoint) -> AsyncGenerator[ObservedRun]:
        """Prepare the providers and new servers for one run. Afterwards, undo the effects that the run has left."""
        read_state = state_reader(self.state) if self.state else None
        injector = FaultInjector(point, lambda: self.sagas.activities, read_state, self.responses.stop)
        await result_of(self.stage)
        async with isolated_client(self.sagas, injector) as client:
            # Not ``finally``: a check that is cancelled or interrupted makes no further calls.
            try:
                yield ObservedRun(self.sagas, client, injector, await injector.state())
            except Exception:
                await injector.clean_up()
                raise
            await injector.clean_up()

    async def _run_conversation(
        self, run: ObservedRun, invalid: ArgumentOverride | None = None
    ) -> _ConversationOutcome:
        """Run the conversation, or the user's functions, and wait until their sagas have ended."""
        self.responses.clear()
        if invalid is not None:
            self.responses.end_with(invalid)
        conversation = UnattendedConversation(self.graph, self.context, self.observer) if self.graph else None
        problem = ""
        try:
            if conversation:
                await conversation.play([_as_input(message) for message in self.messages])
            else:
                await self._call_functions(run.injector)
        except Exception as error:  # noqa: BLE001 - most faults end in one
            problem = f"{type(error).__name__}: {as_one_line(error)}"
        saga_ids = await run.end_sagas()

        if conversation:
            for transaction in conversation.transactions:
                self.undeclared.update(transaction.call_log.undeclared)
        for saga_id in saga_ids:
            # A saga has a cause only if it did not commit.
            if cause := run.reports[saga_id].cause:
                self.undeclared.update(cause.undeclared)
                problem = problem or cause.message
        return _ConversationOutcome(saga_ids, problem)

    async def _call_functions(self, injector: FaultInjector) -> None:
        """Call the user's functions in order, and stop after the one whose saga the fault has rolled back."""
        for function in self.messages:
            # In a thread, since a sync function would block this loop, on which the state is read.
            await result_of(partial(asyncio.to_thread, function))
            # The injector lets a saga continue after a fault at an irreversible write, and rolls back any other.
            if injector.target and not injector.target.is_irreversible:
                return

    async def _judge(self, step: str, run: ObservedRun) -> FaultTrial:
        """Compare the state with that before the run, and describe what remains and how to fix it."""
        injector = run.injector
        after = await injector.state()
        unresolved = run.needing_operator()
        unrestored = differing(run.before, after) - run.irreversible_paths()

        remains = [
            f"step {write.call.step_no} is {residual.status.replace('_', ' ')}" for write, residual in unresolved
        ]
        if unrestored:
            remains += describe_changes(unrestored, run.before, after)
        else:
            # The undos have restored the state, but a repeated request may still have had a second effect meanwhile.
            remains += [f"twice: {path}" for path in injector.doubled]

        # A write without a result was refused, or has never reached its provider.
        to_undo = [write for write in injector.writes if write.result is not None and not write.is_irreversible]
        if injector.point.fault is InjectedFault.NONE:
            # The first run shows what is wrong with a tool regardless of faults. The later runs are judged by that.
            self.broken = {write.tool.name for write, _ in unresolved}
            self.broken.update(write.tool.name for write in to_undo if write.changed & unrestored)
            # Only here must each call change the state. A provider may rightly ignore a late or a repeated request.
            self.unseen = {write.tool.name for write in to_undo if not (write.changed or write.undo_changed)}
        unseen_tools = [write.tool.name for write in to_undo if write.tool.name in self.unseen]

        fix = next(self._fixes(run, unrestored), "")
        if not fix and unseen_tools:
            fix = _FIXES["unseen"].format(unseen_tools[0])
        is_verified = not remains and not unseen_tools
        return FaultTrial(
            step=step,
            fault=injector.point.fault,
            remains=tuple(remains),
            verified=is_verified if to_undo else None,
            fix=fix,
        )

    def _fixes(self, run: ObservedRun, unrestored: set[str]) -> Iterator[str]:
        """Yield advice for fixing the gaps of a run, the most direct cause first."""
        injector = run.injector
        if injector.doubled:
            yield _FIXES[InjectedFault.REPEATED_REQUEST].format(injector.point.tool)
        if injector.accepts_stale:
            yield _FIXES[InjectedFault.STALE_VERSION].format(injector.point.tool)
        for tool in injector.unknown_elsewhere:
            yield _FIXES["elsewhere"].format(tool)
        for write, residual in run.needing_operator():
            yield from self._fixes_for_residual(write, residual, injector)

        changed_by_calls = {path for write in injector.writes for path in write.changed}
        for write in reversed(injector.writes):
            undo_has_side_effects = bool(write.undo_changed & (unrestored - changed_by_calls))
            if undo_has_side_effects:
                yield _FIXES["others"].format(write.tool.name)
            effect_remains = bool(write.changed & unrestored)
            if effect_remains:
                yield self._fix_for_undo(write, injector)
        if unrestored:
            yield _FIXES["outside"]

    def _fixes_for_residual(self, write: ObservedWrite, residual: Residual, injector: FaultInjector) -> Iterator[str]:
        """Yield advice for an effect that needs an operator, the most direct cause first."""
        if residual.status is ResidualStatus.IN_DOUBT:
            # The saga can't tell whether the call took effect. An undo by key need not know that. But an irreversible
            # tool has no undo, and a ``restorable`` one takes neither a key nor a probe.
            if write.is_irreversible:
                yield _FIXES["probe"].format(write.tool.name)
            elif write.tool.is_restorable:
                yield _FIXES["sets"].format(write.tool.name)
            else:
                yield _FIXES["key"].format(write.tool.name)
        elif residual.status is ResidualStatus.IN_EFFECT:
            # The write has an undo, but an irreversible call has kept the saga from rolling back.
            for other in injector.writes:
                if other.is_irreversible:
                    yield _FIXES["pivot"].format(other.tool.name)
        # In a residual's message, the undo's own error follows the first colon.
        reason = residual.message.partition(": ")[2] or residual.message
        yield f"{self._fix_for_undo(write, injector)} ({reason})"

    def _fix_for_undo(self, write: ObservedWrite, injector: FaultInjector) -> str:
        """Return the advice for an undo that left an effect. It is specific to the fault if that is the cause."""
        tool = write.tool.name
        fault = injector.point.fault
        # A kill affects the undos of all writes; any other fault, only that of its target.
        is_affected = write is injector.target or fault is InjectedFault.KILL
        works_without_fault = tool not in self.broken
        if is_affected and works_without_fault and fault in _FIXES:
            return _FIXES[fault].format(tool)
        return _FIXES["undo"].format(tool)


def _counter_among(writes: Sequence[ObservedWrite]) -> FaultTrial | None:
    """Return a gap if equal calls of a ``restorable`` tool have given a number different values."""
    for earlier, later in combinations(writes, 2):
        if not (later.tool.is_restorable and (earlier.tool.name, earlier.args) == (later.tool.name, later.args)):
            continue
        earlier_numbers = earlier.changed_numbers
        for name, number in later.changed_numbers.items():
            if earlier_numbers.get(name, number) != number:
                remains = (f"equal calls have set {name or 'the value'} to {earlier_numbers[name]} and to {number}",)
                fix = _FIXES["counter"].format(later.tool.name)
                return FaultTrial(
                    step="all", fault=InjectedFault.OTHER_CUSTOMERS, remains=remains, verified=False, fix=fix
                )
    return None


def _are_refusals_of(saga_ids: Collection[str], unresolved: Sequence[tuple[ObservedWrite, Residual]]) -> bool:
    """Whether effects are left, and only because these sagas' undos have refused, or wait behind one that has."""
    for write, residual in unresolved:
        is_refused_or_waiting = write.was_refused or residual.status is ResidualStatus.WAITING
        if write.call.saga_id not in saga_ids or not is_refused_or_waiting:
            return False
    return bool(unresolved)


def _harm_by_second(run: ObservedRun, customers: _RepeatedConversations, without_second: State) -> FaultTrial | None:
    """Return a gap if the second customer's undos have changed a path that belongs to the first or to the third."""
    states = customers.states
    irreversible = run.irreversible_paths()
    by_first = differing(states[0], states[1]) - irreversible
    by_second = differing(states[1], states[2]) - irreversible
    by_third = differing(states[2], states[3]) - irreversible

    if (by_first & by_second) != (by_second & by_third):
        # The path of a list's item contains the item's value. Say all three customers lower the stock in one item,
        # from 9 to 8, 7 and 6. The second then shares the path of 8 with the first, and that of 7 with the third. The
        # path of 6 seems to be the third's alone, although the second's undo must change it. So we can't judge.
        return None
    # The second's undos may change what the second has changed, and also what both others have. Say two guests share
    # a room, so that the number of rooms went 0, 1, 1, 2. Without the second guest, it rightly falls to 1.
    may_change = by_second | (by_first & by_third)
    return _harm(run, expected=states[3], found=without_second, ignored=may_change)


def _harm(run: ObservedRun, expected: State, found: State, ignored: Collection[str] = ()) -> FaultTrial | None:
    """Return the gap of the run with other customers, if its undos left an unexpected state."""
    harmed = differing(expected, found).difference(ignored, run.irreversible_paths())
    if not harmed:
        return None

    writes = run.injector.writes
    fixes = [_FIXES["others"].format(write.tool.name) for write in writes if write.undo_changed & harmed]
    fixes += [_FIXES["undo"].format(write.tool.name) for write in writes if write.changed & harmed]
    fix = fixes[0] if fixes else _FIXES["outside"]
    remains = describe_changes(harmed, expected, found)
    return FaultTrial(step="all", fault=InjectedFault.OTHER_CUSTOMERS, remains=remains, verified=False, fix=fix)


def _fault_points(writes: Sequence[ObservedWrite]) -> Iterator[tuple[str, FaultPoint]]:
    """Yield the write's description and a ``FaultPoint`` for each fault that can happen at each write."""
    number = 0
    for _, writes_of_saga in groupby(writes, key=lambda write: write.call.saga_id):
        is_after_pivot = False
        for write in writes_of_saga:
            number += 1
            step = f"{number} {describe_call(write.tool.name, write.args)}"
            # Nothing is undone after a saga's pivot, so the faults that test an undo would all show the same gap there,
            # and a refusal is enough. An irreversible write keeps its faults, which test its probe and its key.
            faults = [InjectedFault.REFUSAL] if is_after_pivot and not write.is_irreversible else FAULTS_AT_A_WRITE
            for fault in faults:
                if write.can_have(fault):
                    yield step, FaultPoint(fault, write.tool.name, write.earlier)
            if write.is_irreversible:
                is_after_pivot = True


def _as_input(message: object) -> RecordedRunInput:
    """Convert one of the messages of ``check`` to the input of a run."""
    if isinstance(message, str):
        # A text is the resume value if the graph is interrupted, and a new message otherwise.
        return RecordedRunInput(state={"messages": [{"role": "user", "content": message}]}, resume=(message,))
    # Skip validation, because an input such as a ``Command`` is not a JSON value.
    return RecordedRunInput.model_construct(state=cast("Any", message))
