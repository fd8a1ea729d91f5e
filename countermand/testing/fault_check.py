"""``check``: replay a conversation once for each fault at each write.

Suppose that a conversation books a flight and a hotel. The first run asks the real model, and becomes a bundle in
memory. Each later run replays that bundle with one fault, such as a lost response at the hotel. If the hotel's row then
remains, that run fails, and says what to declare.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any, cast

from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.application.client import Countermand
from countermand.saga.client.loop_bridge import blocking
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line, counted
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import LASTING, CauseKind, Residual, ResidualStatus
from countermand.saga.model.types import JsonObject
from countermand.testing.fault_injection import (
    FAULTS_AT_A_WRITE,
    INVALID_VALUES,
    FaultPoint,
    InjectedFault,
    ObservedWrite,
)
from countermand.testing.fresh_process import ApplicationNames, FreshProcess
from countermand.testing.observed_run import ObservedRun
from countermand.testing.provider_state import ProviderState, result_of
from countermand.testing.recorded_responses import ArgumentOverride
from countermand.testing.replay.bundle import BundledAnswer, BundledMessage, ReplayBundle, load_bundle
from countermand.testing.replay.driver import NO_FAULT, ReplayDriver, ReplayRun, open_driver, placeholder_keys
from countermand.testing.replay.findings import (
    findings_of_false_refusal,
    findings_of_no_effect,
    findings_of_residuals,
    findings_of_state,
)
from countermand.testing.replay.observations import CallWatcher
from countermand.testing.replay.options import ReplayOptionInvalid, ReplayOptions
from countermand.testing.replay.player import ObservedAttempt, RealTools, undeclared_tools_in
from countermand.testing.replay.report import CheckReport, Finding, RunReport, diff_of

_NOT_REPEATABLE = "A second customer's calls were refused. To test this, use a message that can succeed three times."
_PLAIN = "plain and wrapped"
_TEST_ONLY_THE_UNDO = {
    InjectedFault.ROLLBACK,
    InjectedFault.LATE_REQUEST,
    InjectedFault.KILL,
    InjectedFault.FAILING_UNDO,
}


class CheckFailed(AssertionError):
    """A run of ``check`` has failed. Its text is that of the ``report``."""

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
    progress: Callable[[RunReport], None] = lambda _: None,
) -> CheckReport:
    """Compare a conversation with and without Countermand, and then run it once for each fault. The tools really run.

    The model is asked only in the first run. Each run is ``isolated``, and revokes what it has committed. Each failure
    is reported once. ``check`` is the same for sync code.

    Args:
        subject: A wrapped graph, or a name that ``--graph`` takes; or a ``Countermand``, to check other code.
        messages: The ``Path`` of a bundle; or the user's messages, whose calls are all approved. A message is a text,
            which also answers an interrupt, or a whole input of the graph. For a ``Countermand``: functions, sync or
            async, that run a transaction or a conversation's turn.
        state: Returns what is in effect at the providers, such as their rows by id, without logs and cancelled rows.
            By default the tools' ``list_effects`` and probes are asked, which see only the effects with a step's key.
        stage: Prepares the providers before each run.
        edit: Changes what the conversation has touched, as a person would. No undo may erase that. It needs ``state``.
        faults: The faults to inject.
        context: The graph's runtime context.
        progress: Called with the report of each run when it ends.

    Raises:
        CheckFailed: A run has failed.
        CountermandError: Without a fault, the conversation makes no write.

    Example::

        check(agent, "A flight to Oslo", state=airline.bookings, faults=[InjectedFault.REFUSAL])
    """
    needs_functions = isinstance(subject, Countermand)
    has_functions = all(callable(message) for message in messages)
    if not messages or needs_functions != has_functions:
        raise TypeError("pass a graph and its messages, or a Countermand and functions that use it")
    if edit is not None and state is None:
        raise TypeError("edit= needs state=, which shows whether the person's change is still there")

    options = ReplayOptions(state=state, stage=stage, context=context)
    report = await run_check(subject, messages, options, edit=edit, faults=faults, progress=progress)
    if not report.passed:
        raise CheckFailed(report)
    return report


async def run_check(
    subject: AnyGraph | Countermand | str,
    messages: Sequence[object],
    options: ReplayOptions,
    *,
    edit: Callable[[], object] | None,
    faults: Collection[InjectedFault],
    progress: Callable[[RunReport], None],
    names: ApplicationNames | None = None,
    review: Callable[[ReplayDriver], None] | None = None,
) -> CheckReport:
    """Do what ``acheck`` does, and return the report of a failure too.

    With ``names``, a fresh process runs the undos after a kill. A test has none: it may have connected the tools to a
    test system by patches, which that process would lack. ``review`` is called after the last run, also if no fault
    could be tried, with a driver whose ``observations`` have the calls of the first run.
    """
    first = messages[0]
    bundle = load_bundle(first) if isinstance(first, Path) else _script_of(messages, by_name=isinstance(subject, str))
    runs: list[RunReport] = []
    async with AsyncExitStack() as stack:
        stack.enter_context(placeholder_keys(bundle))
        driver = stack.enter_context(open_driver(subject, bundle, options, is_scripted=not isinstance(first, Path)))
        if names and InjectedFault.KILL in faults:
            driver.fresh_process = await stack.enter_async_context(FreshProcess.started(names))
        driver.bundles_faulty_sagas = False
        driver.watcher = review and CallWatcher(driver.observations.calls, options.state)
        without_fault, first_run = await driver.run(asks_model=driver.is_scripted)
        driver.watcher = None
        if review:
            stack.callback(review, driver)
        async for run in _FaultCheck(driver, first_run, faults, edit).runs(without_fault):
            runs.append(run)
            progress(run)
    return CheckReport(runs=tuple(runs))


check = blocking(acheck)


def _script_of(inputs: Sequence[object], *, by_name: bool) -> ReplayBundle:
    """Make a bundle that has only the user's part of a conversation."""
    messages: list[BundledMessage] = []
    for given in inputs:
        if isinstance(given, str):
            as_input: JsonObject = {"messages": [{"role": "user", "content": given}]}
            messages.append(BundledMessage(input=as_input, answers=(BundledAnswer(answer=given),)))
        elif given is None and messages:
            messages[-1] = messages[-1].model_copy(update={"continuations": messages[-1].continuations + 1})
        else:
            # Without validation, since a ``Command`` or a function is not a JSON value.
            messages.append(BundledMessage.model_construct(input=cast("Any", given)))
    # A graph that is given by its name gets texts as ``countermand chat`` would send them.
    is_chat = by_name and all(isinstance(given, str | None) for given in inputs)
    return ReplayBundle(format=2, served=is_chat, messages=tuple(messages))


@dataclass
class _KnownFailures:
    """Reports each failure once. An undo that never works would otherwise fail every run, and get each fault's advice.

    Attributes:
        broken_undos: The tools whose undos have failed without any fault of their own.
        blocked: The number of runs that have shown nothing new.
    """

    broken_undos: set[str] = field(default_factory=set[str])
    blocked: int = 0
    _reported: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])

    @property
    def exist(self) -> bool:
        return bool(self._reported)

    def new_in(self, run: RunReport) -> Iterator[RunReport]:
        """Yield the report with only its new findings, unless it has nothing but known ones."""
        # What is no tool's fault may follow from what an earlier run has left at the providers.
        is_first = not self.exist
        new: list[Finding] = []
        for finding in run.findings:
            is_of_broken_undo = finding.blames_undo and finding.tool in self.broken_undos
            if (
                (finding.tool or is_first)
                and not is_of_broken_undo
                and (finding.tool, finding.advice) not in self._reported
            ):
                self._reported.add((finding.tool, finding.advice))
                new.append(finding)
        if run.fault in {InjectedFault.NONE, InjectedFault.ROLLBACK}:
            self.broken_undos |= {finding.tool for finding in new if finding.blames_undo}
        if new or not run.finding:
            yield run.with_findings(new)
        else:
            self.blocked += 1


@dataclass(frozen=True)
class _FaultCheck:
    """Chooses the runs of a check from what its ``first`` run, without a fault, has done."""

    driver: ReplayDriver
    first: ReplayRun
    faults: Collection[InjectedFault]
    edit: Callable[[], object] | None
    known: _KnownFailures = field(default_factory=_KnownFailures)

    async def runs(self, without_fault: RunReport) -> AsyncGenerator[RunReport]:
        """Yield the reports of all runs."""
        if not self.first.real_writes and not without_fault.finding:
            why = "".join(f"; {reason}" for reason in _failures_of(self.first))
            raise CountermandError(f"without a fault, a declared tool must have an effect, and none has{why}")
        comparison = await self._compare_with_plain()
        yield comparison
        for report in self.known.new_in(without_fault):
            yield report.model_copy(update={"notes": (*report.notes, *self._notes())})
        if comparison.finding or not (self.first.is_repeatable and self.first.real_writes):
            return

        async for run in self._with_faults():
            for report in self.known.new_in(run):
                yield report
        if self.known.blocked:
            note = "They can show nothing new until the failures above are repaired."
            yield RunReport(name=counted(self.known.blocked, "more run"), notes=(note,), is_skipped=True)

    async def _with_faults(self) -> AsyncGenerator[RunReport]:
        misjudged: list[Callable[[], RunReport]] = []
        for invalid in self._invalid_arguments() if InjectedFault.INVALID_ARGUMENT in self.faults else ():
            judge = await self._with_invalid_argument(invalid)
            if (report := judge()).finding:
                # It proposes a refusal, and a later run may show the same answer together with a change.
                misjudged.append(judge)
            else:
                yield report

        async for report in self._at_each_write():
            yield report
        for run_with_others in self._runs_with_others():
            if self.known.broken_undos:
                self.known.blocked += 1
            else:
                yield await run_with_others()
        for judge in misjudged:
            yield judge()

    async def _at_each_write(self) -> AsyncGenerator[RunReport]:
        not_killed: set[str] = set()
        for point in self._fault_points():
            if point.tool in self.known.broken_undos and point.fault in _TEST_ONLY_THE_UNDO:
                self.known.blocked += 1
                continue
            try:
                report, run = await self.driver.run(point)
            except ReplayOptionInvalid:
                if not self.known.exist:
                    raise
                # What an earlier run has left at the providers keeps this one from its call.
                self.known.blocked += 1
                continue
            yield report
            if point.fault is InjectedFault.KILL and not report.finding:
                not_killed |= run.injector.undone_here
        if not_killed:
            yield self._skipped_kill(not_killed)

    def _runs_with_others(self) -> Iterator[Callable[[], Awaitable[RunReport]]]:
        if InjectedFault.OTHER_CUSTOMERS in self.faults:
            yield self._with_other_customers
        # No undo removes the person's change, so it would still be at the providers in any later run.
        if InjectedFault.EDITED_MEANWHILE in self.faults and self.edit is not None:
            yield self._with_edit

    async def _compare_with_plain(self) -> RunReport:
        """Name how the conversation differs without Countermand. Only an unexpected rollback fails the check.

        The plain graph gets the recorded results of its tools, since nothing would undo their effects. Equal calls
        have equal effects, so it is enough to compare the calls.
        """
        reports = self.first.observed.reports
        for write in self.first.real_writes:
            cause = reports[write.call.saga_id].cause
            if cause and cause.kind is not CauseKind.REVOKED and reports[write.call.saga_id].state not in LASTING:
                rollback = Finding(
                    problem=f"the plain graph keeps {write.description}, and the wrapped one does not: {cause.message}",
                    advice=_how_to_pass_breakpoint(self.first)
                    or "If a refused call is not essential, declare its tool with optional=True or 'ask'. If the "
                    "rollback is intended, check a conversation that commits, or a recording of this one.",
                )
                if self.driver.is_scripted:
                    return RunReport(name=_PLAIN, finding=rollback)
                return RunReport(name=_PLAIN, notes=(f"As recorded, {rollback.problem}",))
        return await self._run_plain()

    async def _run_plain(self) -> RunReport:
        needs_saga = RunReport(name=_PLAIN, is_skipped=True, notes=("This can't be replayed without Countermand.",))
        if self.driver.graph is None:
            return needs_saga
        plain = await self._with_recorded_tools(is_plain=True)
        if plain.injector.writes or any(isinstance(sent.error, CountermandError) for sent in plain.sent):
            return needs_saga
        difference = next(self.driver.differences(plain), None)
        if difference is None:
            return RunReport(name=_PLAIN)
        # A node may read the providers itself, and miss the effects. Then the wrapped graph differs in the same run.
        if any(self.driver.differences(await self._with_recorded_tools(is_plain=False))):
            note = "The graph depends on more than the results of its model and its tools."
            return RunReport(name=_PLAIN, is_skipped=True, notes=(note,))
        note = f"Without Countermand, the conversation differs at {difference.model_copy(update={'advice': ''})}"
        return RunReport(name=_PLAIN, notes=(note,))

    async def _with_recorded_tools(self, *, is_plain: bool) -> ReplayRun:
        bundle = self.driver.bundle
        without_stub = bundle.tools - {tool.name for tool in undeclared_tools_in(self.driver.graph)}
        real = RealTools(["*"], undeclared={*bundle.part_of_graph, *without_stub})
        async with self.driver.running(NO_FAULT, real, is_plain=is_plain) as run:
            await self.driver.converse(run)
        return run

    def _notes(self) -> Iterator[str]:
        if self.first.undeclared:
            names = ", ".join(sorted(self.first.undeclared))
            yield f"These tools are not declared, so no rollback undoes what they may change: {names}."
        graph = self.driver.graph
        if graph and not graph.checkpointer and any(message.approvals for message in self.first.actual.messages):
            yield "Under invoke(), an approval needs a checkpointer: give the graph one, or declare approval='never'."

    def _skipped_kill(self, tools: Collection[str]) -> RunReport:
        fresh = self.driver.fresh_process
        why = fresh.why_unusable if fresh else "that needs 'countermand check' with --state"
        note = f"Not tested: the undos of {', '.join(sorted(tools))} in a fresh process, since {why}."
        return RunReport(name=InjectedFault.KILL, fault=InjectedFault.KILL, notes=(note,), is_skipped=True)

    def _fault_points(self) -> Iterator[FaultPoint]:
        """Yield each chosen fault at each write where it can happen."""
        past_pivot: set[str] = set()
        for write in self.first.real_writes:
            # Nothing is undone after a saga's pivot, so the faults that test an undo would all show the same there,
            # and a refusal is enough. An irreversible write keeps its faults, which test its probe and its key.
            has_no_undo = write.call.saga_id in past_pivot and not write.is_irreversible
            for fault in [InjectedFault.REFUSAL] if has_no_undo else FAULTS_AT_A_WRITE:
                if fault in self.faults and write.can_have(fault):
                    yield FaultPoint(fault, write.tool.name, write.earlier)
            if write.is_pivot:
                past_pivot.add(write.call.saga_id)

    # How a tool reports its errors. ``check`` can't read its code, so it provokes some.

    def _invalid_arguments(self) -> Iterator[ArgumentOverride]:
        """Yield an invalid value for each text and number in the model's first call of each tool with an effect."""
        first_calls: dict[str, JsonObject] = {}
        for model_call in self.first.actual.model_calls:
            for call in cast("list[Any]", (model_call.answer or {}).get("tool_calls", [])):
                first_calls.setdefault(call["name"], call["args"])

        for write in self.first.real_writes:
            args = first_calls.pop(write.tool.name, {}) if self._success_of(write.tool.name) else {}
            for name, value in args.items():
                if type(value) in INVALID_VALUES:
                    yield ArgumentOverride(write.tool.name, name, INVALID_VALUES[type(value)])
            if write.is_irreversible:
                # Each run to a later write would leave one more irreversible effect.
                return

    def _success_of(self, tool: str) -> ObservedAttempt | None:
        """A call of the first run that has changed the state. Nothing observes the code that runs on a worker."""
        keys = [write.call.step_key for write in self.first.real_writes if write.tool.name == tool and write.changed]
        return self.first.player.attempts.get(keys[0]) if keys else None

    async def _with_invalid_argument(self, invalid: ArgumentOverride) -> Callable[[], RunReport]:
        """Make the run, and return a function that judges it by all that has been observed by then."""
        fault = InjectedFault.INVALID_ARGUMENT
        async with self.driver.running(FaultPoint(fault, invalid.tool, argument=invalid.argument)) as run:
            await run.observed.revoke(await self.driver.converse(run, invalid))
        return partial(self._judge_invalid_argument, invalid, run)

    def _judge_invalid_argument(self, invalid: ArgumentOverride, run: ReplayRun) -> RunReport:
        fault = InjectedFault.INVALID_ARGUMENT
        name = f"{fault} at {describe_call(invalid.tool, {invalid.argument: invalid.value})}"
        # The run has no target if the tool's schema or the policy has refused the call.
        target = run.injector.target
        if target and target.call.step_key not in run.player.attempts:
            note = "The tool interrupts before it uses that value."
            return RunReport(name=name, fault=fault, notes=(note,), is_skipped=True)
        return RunReport(name=name, fault=fault).with_findings(self._misjudged(run, filter(None, [target])))

    def _misjudged(self, run: ReplayRun, writes: Iterable[ObservedWrite]) -> Iterator[Finding]:
        for write in writes:
            attempt = run.player.attempts.get(write.call.step_key)
            if attempt and not write.changed and (success := self._success_of(write.tool.name)):
                with_change = self.driver.observations.with_change[write.tool.name]
                yield from findings_of_no_effect(write, attempt, success, with_change)
            elif attempt and write.changed.difference(
                *(each.changed for each in run.injector.writes if each is not write)
            ):
                yield from findings_of_false_refusal(write, attempt)

    # Undos that meet the changes of others.

    async def _with_edit(self) -> RunReport:
        """Commit the conversation, let a person edit, and revoke. A lost edit is a finding; a conflict is not."""
        fault = InjectedFault.EDITED_MEANWHILE
        async with self.driver.running(FaultPoint(fault)) as run:
            saga_ids = await self.driver.converse(run)
            after_commit = await run.injector.state()
            await result_of(self.edit)
            after_edit = await run.injector.state()
            await run.observed.revoke(saga_ids)
            after_revoke = await run.injector.state()

        edited = after_commit.differing(after_edit)
        not_edited = after_edit.differing(after_revoke) - edited
        findings = [*findings_of_state(run.observed, after_edit, after_revoke, not_edited)]
        if not edited or not self._has_repeated(run, 1):
            advice = "Let the conversation commit, and let edit= change what the state shows."
            findings = [Finding(problem="the edit was not tried", advice=advice)]
        return RunReport(name=fault, fault=fault).with_findings(findings)

    def _has_repeated(self, run: ReplayRun, times: int) -> bool:
        """Whether each conversation of a run has made as many writes as that of the first run."""
        return len(run.real_writes) == times * len(self.first.real_writes)

    async def _with_other_customers(self) -> RunReport:
        """Commit the conversation three times, and look for harm that one customer's undos do to the others."""
        fault = InjectedFault.OTHER_CUSTOMERS
        async with self.driver.running(FaultPoint(fault)) as run:
            saga_ids: list[list[str]] = []
            states = [run.observed.before]
            for times in (1, 2, 3):
                saga_ids.append(await self.driver.converse(run))
                states.append(await run.injector.state())
                writes = run.injector.writes
                # An update rightly changes nothing if an earlier customer has set the same value.
                must_change = [write for write in writes if not (write.tool.is_restorable and write.was_accepted)]
                findings = [*self._misjudged(run, must_change), *_counters_among(writes)]
                if findings or not self._has_repeated(run, times):
                    # It is no fault if the first customer has taken the only seat.
                    await run.observed.revoke(run.observed.saga_ids)
                    notes = () if findings else (_NOT_REPEATABLE,)
                    return RunReport(name=fault, fault=fault, notes=notes, is_skipped=not findings).with_findings(
                        findings
                    )
            findings = await _revoke_out_of_order(run.observed, saga_ids[1], saga_ids[2], states)
        if not findings and _made_once(run.observed, *states[:3]):
            findings = await self._revoke_first_of_two()
        return RunReport(name=fault, fault=fault).with_findings(findings)

    async def _revoke_first_of_two(self) -> list[Finding]:
        """Look for an undo that deletes what its call has created for later customers too, such as a shared folder."""
        async with self.driver.running(FaultPoint(InjectedFault.OTHER_CUSTOMERS)) as run:
            first = await self.driver.converse(run)
            with_first = await run.injector.state()
            await self.driver.converse(run)
            with_both = await run.injector.state()
            await run.observed.revoke(first)
            with_second = await run.injector.state()
            await run.observed.revoke(run.observed.saga_ids)

        # The two customers' rows have other ids. But the second alone must have as much as the first had alone.
        before = run.observed.before
        if len(_changes(run.observed, before, with_second)) >= len(_changes(run.observed, before, with_first)):
            return []
        lost = with_both.differing(with_second)
        return [
            Finding(
                problem="the first customer's undos have removed something that the second has relied on",
                diff=diff_of(with_both.describe(lost), with_second.describe(lost)),
                advice="Declare a get-or-create restorable, or let its undo keep an object that others still use.",
                tool=", ".join(sorted({write.tool.name for write in run.injector.writes if write.undo_changed & lost})),
            )
        ]


def _changes(run: ObservedRun, before: ProviderState, after: ProviderState) -> set[str]:
    """The paths that differ, as far as only their tools' own undos decide about them.

    A revocation does not restore an object that a later saga shares, but a test's revocation skips that preview.
    """
    restorable = {path for write in run.injector.writes if write.tool.is_restorable for path in write.changed}
    return before.differing(after) - run.irreversible_paths() - restorable


def _made_once(run: ObservedRun, before: ProviderState, with_first: ProviderState, with_both: ProviderState) -> bool:
    """Whether the first customer has changed more than the second."""
    return len(_changes(run, before, with_first)) > len(_changes(run, with_first, with_both))


def _failures_of(run: ReplayRun) -> list[str]:
    """Why the messages of a run have failed."""
    errors = [masked(f"{type(sent.error).__name__}: {as_one_line(sent.error)}") for sent in run.sent if sent.error]
    causes = [report.cause.message for report in run.observed.reports.values() if report.cause]
    return errors or [*causes, *filter(None, [_how_to_pass_breakpoint(run)])]


def _how_to_pass_breakpoint(run: ReplayRun) -> str:
    """Empty unless a conversation has ended at a breakpoint."""
    if not run.stopped_before:
        return ""
    return (
        f"the graph waits at a breakpoint before {', '.join(run.stopped_before)}: to continue, pass its input with "
        "--input JSON, followed by --input null (in a test, by None)"
    )


async def _revoke_out_of_order(
    run: ObservedRun, second: Sequence[str], third: Sequence[str], states: Sequence[ProviderState]
) -> list[Finding]:
    """Revoke the sagas of the second customer, then the third, then the first, and judge the state after each.

    This order reveals an undo that writes an old value back. Say the stock went 9, 8, 7, 6, as in ``states``. The
    second's undo writes 8 and the third's writes 7, although only the first customer is left, so it should be 8.

    An undo of the second may refuse to erase what the third wrote, if it changes nothing.
    """
    await run.revoke(second)
    without_second = await run.injector.state()
    await run.revoke(third)
    without_both = await run.injector.state()
    findings = [*_harm_by_second(run, states, without_second)]

    if _are_refusals_of(second, run.needing_operator()):
        # The second's effects remain, except those of the steps that were undone before the refusal.
        undone = [write for write in run.injector.writes if write.was_undone and write.call.saga_id in second]
        paths = {path for write in undone for path in write.changed}
        return [*findings, *findings_of_state(run, states[2], without_both, paths)]

    await run.revoke(run.saga_ids)
    findings += findings_of_state(run, states[1], without_both)
    return [*findings_of_residuals(run), *findings, *findings_of_state(run, states[0], await run.injector.state())]


def _counters_among(writes: Sequence[ObservedWrite]) -> Iterator[Finding]:
    """Yield a finding if equal calls of a ``restorable`` tool have given a number different values."""
    for earlier, later in combinations(writes, 2):
        if not (later.tool.is_restorable and (earlier.tool.name, earlier.args) == (later.tool.name, later.args)):
            continue
        earlier_numbers = earlier.changed_numbers
        for name, number in later.changed_numbers.items():
            if earlier_numbers.get(name, number) != number:
                yield Finding(
                    problem=f"{later.description} has set {name or 'its value'} to {earlier_numbers[name]}, "
                    f"and then to {number}",
                    advice="No old value can restore a counter: declare the tool compensable, with its inverse.",
                    tool=later.tool.name,
                )


def _are_refusals_of(saga_ids: Collection[str], unresolved: Sequence[tuple[ObservedWrite, Residual]]) -> bool:
    """Whether effects are left, and only because these sagas' undos have refused, or wait behind one that has."""
    for write, residual in unresolved:
        is_refused_or_waiting = write.was_refused or residual.status is ResidualStatus.WAITING
        if write.call.saga_id not in saga_ids or not is_refused_or_waiting:
            return False
    return bool(unresolved)


def _harm_by_second(
    run: ObservedRun, states: Sequence[ProviderState], without_second: ProviderState
) -> Iterator[Finding]:
    """Yield a finding if the second customer's undos have changed a path that belongs to the first or the third."""
    irreversible = run.irreversible_paths()
    by_first, by_second, by_third = (before.differing(after) - irreversible for before, after in pairwise(states))

    if (by_first & by_second) != (by_second & by_third):
        # The path of a list's item contains the item's value. Say all three customers lower the stock in one item,
        # from 9 to 8, 7 and 6. The second then shares the path of 8 with the first, and that of 7 with the third. The
        # path of 6 seems to be the third's alone, although the second's undo must change it. So we can't judge.
        return
    # The second's undos may change what the second has changed, and also what both others have. Say two guests share
    # a room, so that the number of rooms went 0, 1, 1, 2. Without the second guest, it rightly falls to 1.
    may_change = by_second | (by_first & by_third)
    yield from findings_of_state(run, states[3], without_second, may_change)
