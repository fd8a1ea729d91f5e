"""``ReplayDriver``: runs a conversation with a stub model, real or recorded tools, and at most one fault.

A replay test is one such run, and ``check`` is one for each fault. A run has three stages:

1. It sends the messages, and stops after the one that gets the fault.
2. Without a fault, it compares what has happened with the bundle.
3. It revokes its last saga if that has committed, and judges the undos by the providers' state.

Earlier sagas are revoked only to clean up, since a later message may have built on them. The fault ``rollback`` tests
their undos at the time when they would be needed.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain
from typing import cast

from langchain_core.callbacks import BaseCallbackHandler

from countermand.agents.langgraph.graph_tools import handoffs_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.transaction.run_recorder import RecordedModelCall, RecordedRun
from countermand.agents.langgraph.wrap import WrapArguments, wrapping_of
from countermand.application.client import Countermand
from countermand.saga.model.errors import SagaRolledBack, ToolRefused
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import LASTING, SagaState
from countermand.testing.fault_injection import FaultInjector, FaultPoint, InjectedFault, ObservedWrite
from countermand.testing.fresh_process import FreshProcess
from countermand.testing.generated_values import GeneratedValueMap, ids_in
from countermand.testing.harness import application_of, isolated_client
from countermand.testing.observed_run import ObservedRun
from countermand.testing.provider_state import recorded_changes, result_of, run_stage, state_reader
from countermand.testing.recorded_responses import ArgumentOverride, RecordedResponseCache
from countermand.testing.replay.bundle import BundledMessage, ReplayBundle
from countermand.testing.replay.bundling import bundle_messages, parts_of_graph
from countermand.testing.replay.comparison import MessageComparison, changed_prompts
from countermand.testing.replay.conversation import PlainConversation, UnattendedConversation
from countermand.testing.replay.findings import (
    findings_of_calls,
    findings_of_fault,
    findings_of_residuals,
    findings_of_state,
    tools_without_change,
)
from countermand.testing.replay.observations import Observations
from countermand.testing.replay.options import ReplayOptionInvalid, ReplayOptions
from countermand.testing.replay.player import RealTools, ToolResultPlayer, undeclared_tools_in
from countermand.testing.replay.providers import RecordedProviders
from countermand.testing.replay.report import Finding, RunReport, diff_of

NO_FAULT = FaultPoint(InjectedFault.NONE)

_RECORD_AGAIN = "If the change is intended, --record-again replaces the bundle, using the real model."


@dataclass
class SentMessage:
    """What the driver has seen of a message, besides its runs.

    Attributes:
        error: What its last run has raised.
        responses: The real model's responses, unmasked, if it was asked.
        stubbed: The model calls that were looked up in the bundle.
        state_changes: As in ``BundledMessage``.
    """

    error: Exception | None
    responses: Sequence[RecordedModelCall]
    stubbed: Sequence[RecordedModelCall]
    state_changes: tuple[str, ...] | None


@dataclass
class ReplayRun:
    """One run, and what its latest conversation has done.

    Attributes:
        actual: The conversation as a bundle.
        undeclared: The tools that have run outside the saga, and are not listed as reads.
        store_writers: The declared tools that have written to the empty store of a replay.
        stopped_before: The next nodes, if the conversation has ended at a breakpoint.
        is_repeatable: Whether the conversation itself has gone as it should, whatever its tools have left.
    """

    observed: ObservedRun
    player: ToolResultPlayer
    is_plain: bool
    actual: ReplayBundle
    sent: list[SentMessage] = field(default_factory=list[SentMessage])
    undeclared: set[str] = field(default_factory=set[str])
    store_writers: set[str] = field(default_factory=set[str])
    stopped_before: tuple[str, ...] = ()
    is_repeatable: bool = True

    @property
    def injector(self) -> FaultInjector:
        """Has the run's fault and its writes."""
        return self.observed.injector

    @property
    def real_writes(self) -> list[ObservedWrite]:
        """The calls with an effect that have really run, and succeeded."""
        return [
            write for write in self.injector.writes if write.was_accepted and self.player.real.includes(write.tool.name)
        ]


@dataclass
class ReplayDriver:
    """Runs the conversation of a bundle, each time on an empty namespace.

    Attributes:
        graph: The wrapped graph; None if the inputs of the bundle are functions that use ``sagas``.
        is_scripted: Whether the bundle was made of a user's messages in this process, and not read from a file.
        fresh_process: Runs the undos after a kill.
        observations: What its runs have shown of the real tools.
        watcher: A callback for the graph's runs.
        bundles_faulty_sagas: Whether ``actual`` has the sagas of a run with a fault, which is never compared.
    """

    sagas: Countermand
    graph: AnyGraph | None
    bundle: ReplayBundle
    options: ReplayOptions
    responses: RecordedResponseCache
    is_scripted: bool
    fresh_process: FreshProcess | None = None
    observations: Observations = field(default_factory=Observations)
    watcher: BaseCallbackHandler | None = None
    bundles_faulty_sagas: bool = True

    @cached_property
    def real_tools(self) -> RealTools:
        """The tools whose code runs. Raises ``ReplayOptionInvalid``."""
        if self.graph is None:
            return RealTools()
        reads = cast("WrapArguments", wrapping_of(self.graph)).options.reads
        return self.options.real_tools(self.bundle, [*reads, *handoffs_in(self.graph)])

    async def run(self, point: FaultPoint = NO_FAULT, *, asks_model: bool = False) -> tuple[RunReport, ReplayRun]:
        """Run and judge the conversation. With ``asks_model``, the result replaces ``bundle``, and is not compared."""
        async with self.running(point) as run:
            await self.converse(run, asks_model=asks_model)
            findings = [
                *self._unstubbed_calls(run, asks_model=asks_model),
                *_store_writes(run),
                *self._wrong_ending(run),
            ]
            if asks_model:
                findings += self._new_errors(run)
                self.bundle = self._bundle_of(run)
            elif run.injector.target is None:
                findings += [_with_advice(finding, self._how_to_repeat) for finding in self.differences(run)]
                findings += self._changed_numbers(run)
            run.is_repeatable = not findings
            # The first difference in a conversation causes the others.
            findings[1:] = await self._judge_providers(run)

        name = "no fault"
        if point != NO_FAULT:
            target = run.injector.target
            if target is None and not findings:
                raise ReplayOptionInvalid(
                    f"the fault '{point.fault}' can't happen at {point.tool}: the run does not reach that call, or its "
                    "declaration rules the fault out. Reset your providers before each run, or choose another fault"
                )
            name = f"{run.injector.fault_name} at {target.description if target else point.tool}"
        return RunReport(name=name, fault=point.fault, notes=tuple(self._untested(run))).with_findings(findings), run

    @asynccontextmanager
    async def running(
        self, point: FaultPoint, real: RealTools | None = None, *, is_plain: bool = False
    ) -> AsyncGenerator[ReplayRun]:
        """Prepare the providers and a namespace for one run. Afterwards, undo the effects that the run has left."""
        real = real or self.real_tools
        # Without a function, the injector asks the tools' probes, which a recorded tool must not do.
        state = self.options.state or (dict if real.recorded else None)
        player = ToolResultPlayer(self.bundle, real, shortens_waits=state is not None)
        injector = FaultInjector(
            point,
            lambda: self.sagas.activities,
            state and state_reader(state),
            self.responses.clear,
            self.fresh_process,
        )
        providers = RecordedProviders(player, self.sagas, is_plain=is_plain)
        await run_stage(self.options.stage)
        with player.stubbing_tools([*self.options.tools, *undeclared_tools_in(self.graph)]):
            async with isolated_client(self.sagas, injector, providers) as client:
                run = ReplayRun(ObservedRun(client, injector, await injector.state()), player, is_plain, self.bundle)
                await run.observed.require_steady_state()
                # Not ``finally``: a test that is cancelled or interrupted makes no further calls.
                try:
                    yield run
                except Exception:
                    await injector.clean_up(run.real_writes)
                    raise
                await injector.clean_up(run.real_writes)
        if real is self.real_tools:
            is_repeat = point.fault is not InjectedFault.INVALID_ARGUMENT
            self.observations.add_run(injector.writes, player.attempts, is_repeat=is_repeat)

    async def converse(
        self, run: ReplayRun, override: ArgumentOverride | None = None, *, asks_model: bool = False
    ) -> list[str]:
        """Send the messages on a new thread, and roll back a saga that stays open. Returns the ids of the new sagas."""
        player = run.player
        observed = run.observed
        earlier_sagas = len(observed.saga_ids)
        player.restart(GeneratedValueMap(self.options.volatile, writes={step.tool for step in self.bundle.steps}))
        self.responses.restart(player.replacements, override)
        kind = PlainConversation if run.is_plain else UnattendedConversation
        is_live = asks_model or self.is_scripted
        graph = self.graph.with_config(callbacks=[self.watcher]) if self.graph and self.watcher else self.graph
        conversation = graph and kind(graph, self.bundle, player, self.options.context, is_live=is_live)

        run.sent.clear()
        for index, message in enumerate(self.bundle.messages):
            run.injector.message = self._title_of(index)
            player.begin_message(message)
            self.responses.load(None if asks_model else message.model_calls)
            error = await (conversation.send(message) if conversation else _call_function(message))
            await observed.wait_for_sagas(cancel_open=run.injector.target is not None)
            changes = await self._state_changes(run)
            run.sent.append(SentMessage(error, self.responses.recorded, self.responses.looked_up, changes))
            if run.injector.target is not None:
                break

        groups = [runs or [RecordedRun()] for runs in player.runs]
        with_sagas = run.injector.target is None or self.bundles_faulty_sagas
        messages = await bundle_messages(observed.client, groups, with_sagas=with_sagas)
        with_changes = tuple(
            message.model_copy(update={"state_changes": sent.state_changes})
            for message, sent in zip(messages, run.sent, strict=True)
        )
        run.actual = self.bundle.model_copy(
            update={"messages": with_changes, "part_of_graph": parts_of_graph(player.all_runs)}
        )
        if conversation:
            run.undeclared.update(*(each.run_state.undeclared for each in conversation.transactions))
            run.store_writers.update(conversation.store_writers)
            run.stopped_before = conversation.stopped_before
        await observed.wait_for_sagas(cancel_open=True)
        return observed.saga_ids[earlier_sagas:]

    async def _state_changes(self, run: ReplayRun) -> tuple[str, ...] | None:
        """What the conversation has changed so far; None unless the state has the effects of all its writes."""
        are_real = all(run.player.real.includes(write.tool.name) for write in run.injector.writes)
        if self.options.state is None or not are_real:
            return None
        return recorded_changes(run.observed.before, await run.injector.state())

    def _bundle_of(self, run: ReplayRun) -> ReplayBundle:
        """The bundle with what a run has done, and still with the user's part of each message."""
        messages: list[BundledMessage] = []
        for old, new, sent in zip(self.bundle.messages, run.actual.messages, run.sent, strict=True):
            kept: dict[str, object] = {"configurable": old.configurable, "context": old.context}
            kept["input"] = run.player.replacements.apply(old.input)
            kept["answers"] = new.answers or old.answers
            if self.is_scripted:
                # These never reach a file, and real tools may need the secrets in them.
                kept |= {"answers": old.answers, "model_calls": tuple(sent.responses)}
            messages.append(new.model_copy(update=kept))
        return run.actual.model_copy(update={"messages": tuple(messages)})

    def differences(self, run: ReplayRun) -> Iterator[Finding]:
        """Yield the differences between a run's conversation and the bundle."""
        for index, (then, now) in enumerate(zip(self.bundle.messages, run.actual.messages, strict=True)):
            comparison = MessageComparison(self.bundle, then, now, run.actual.steps, run.player, run.undeclared)
            has_last_saga = bool(then.sagas) and then.sagas[-1] is self.bundle.sagas[-1]
            located = partial(self._located, run, index)
            if has_last_saga and self.options.ending not in {None, then.sagas[-1].state}:
                # What follows another ending is not comparable.
                yield from map(located, comparison.differences_before_ending())
                return
            findings = comparison.differences_without_saga() if run.is_plain else comparison.all_differences()
            yield from map(located, findings)

    def _changed_numbers(self, run: ReplayRun) -> Iterator[Finding]:
        """Yield a finding if a write returns another number, and nothing shows that this is a new id."""
        if self.is_scripted:
            # The same code has made the bundle, so only a counter can have changed.
            return
        changes = [*chain.from_iterable(sent.state_changes or () for sent in run.sent)]
        if guessed := run.player.replacements.guessed_ids(ids_in(changes, [])):
            yield Finding(
                problem=f"numbers in the results of writes have changed, and may be no ids: {', '.join(guessed)}",
                advice="Name an id like booking_id, let the state have it as the key of its row, or match it with "
                f"volatile=.\n{_RECORD_AGAIN}",
            )

    @property
    def _how_to_repeat(self) -> str:
        return "A run differs from the first: reset the providers with stage=." if self.is_scripted else _RECORD_AGAIN

    def _title_of(self, index: int) -> str:
        return f"message {index + 1}: {self.bundle.messages[index].title}"

    def _located(self, run: ReplayRun, index: int, finding: Finding) -> Finding:
        """Add the message to a finding, and what that message has raised."""
        message = self._title_of(index)
        error = None if run.injector.target else run.sent[index].error
        if error:
            message += masked(f", which raises {type(error).__name__}: {as_one_line(error)}")
        return finding.model_copy(update={"message": message, "error": error})

    def _unstubbed_calls(self, run: ReplayRun, *, asks_model: bool) -> Iterator[Finding]:
        if run.player.unreachable:
            yield Finding(
                problem=f"{run.player.unreachable} was not called: it is undeclared, and not in a ToolNode",
                advice="To stub it, pass it in tools=[...]. To let it run, add '!' and its name to recorded=.",
            )
        for message, sent in zip(run.actual.messages, run.sent, strict=True):
            if len(message.model_calls) > len(sent.stubbed) and not asks_model:
                yield Finding(
                    problem="a model that a node creates has bypassed the bundle",
                    advice="Call it with invoke(), and without cache=.",
                )
            # A call from outside of the graph's tasks has no node, and no recorder sees it.
            for call in sent.stubbed if len(sent.stubbed) > len(message.model_calls) and self.graph else ():
                if not call.node:
                    prompt = masked(as_one_line(call.after[-1].text)) if call.after else ""
                    yield Finding(
                        problem=f"the model call with the prompt {prompt!r:.80} can't be recorded: it is in no node",
                        advice="Make it in a node. In a thread of your own, pass it that node's config.",
                    )

    def _new_errors(self, run: ReplayRun) -> Iterator[Finding]:
        """Yield a finding for each crash. Otherwise an expired API key would replace a bundle by its error."""
        for index, (message, sent) in enumerate(zip(self.bundle.messages, run.sent, strict=True)):
            is_ordinary = isinstance(sent.error, SagaRolledBack | ToolRefused | None)
            if not is_ordinary and type(sent.error).__name__ != message.error:
                yield self._located(run, index, Finding(problem="the conversation has failed, and was not recorded"))

    def _wrong_ending(self, run: ReplayRun) -> Iterator[Finding]:
        ending = [saga.state for saga in run.actual.sagas[-1:]]
        if self.options.ending and ending != [self.options.ending]:
            finding = Finding(problem="the last saga has another ending", diff=diff_of([self.options.ending], ending))
            yield self._located(run, len(run.sent) - 1, finding)

    async def _judge_providers(self, run: ReplayRun) -> list[Finding]:
        """Undo the conversation, and return what is wrong with the effects of its calls and of their undos."""
        observed = run.observed
        injector = run.injector
        findings = [*findings_of_fault(injector)]
        if self.options.ending is SagaState.NEEDS_ATTENTION:
            return findings
        if not self.options.observes_providers:
            return [*findings, *findings_of_residuals(observed)]
        if injector.point == NO_FAULT:
            findings += await findings_of_calls(injector, run.real_writes)

        for last in observed.saga_ids[-1:]:
            has_pivot = any(write.is_pivot and write.call.saga_id == last for write in injector.writes)
            if not (has_pivot and observed.reports[last].state in LASTING):
                await observed.revoke([last])
                findings += findings_of_residuals(observed)
                reported = {path for write, _ in observed.needing_operator() for path in write.changed}
                before = injector.state_before[last]
                findings += findings_of_state(observed, before, await injector.state(), reported, saga_id=last)
        findings += findings_of_residuals(observed)

        if observed.needing_operator():
            # A revocation would wait for the locks of that saga.
            return findings
        await observed.revoke(observed.saga_ids)
        by_steps = {path for write in injector.writes for path in write.changed | write.undo_changed}
        return [*findings, *findings_of_state(observed, observed.before, await injector.state(), by_steps)]

    def _untested(self, run: ReplayRun) -> Iterator[str]:
        """One sentence for each kind of code that the run has not tested."""
        real = run.player.real
        if recorded := sorted(tool for tool in self.bundle.tools if not real.includes_undeclared(tool)):
            yield f"Not tested: the code and the undos of {', '.join(recorded)}, since the bundle answers for them."
        if run.injector.point != NO_FAULT:
            return
        for write, _ in run.observed.needing_operator()[:1]:
            yield f"Not cleaned up: {write.description} may remain in your test system."
        if unseen := sorted(tools_without_change(run.real_writes)):
            yield f"Not tested: the effects of {', '.join(unseen)}, since no state shows them."
        if steering := sorted(self.bundle.without_commands):
            yield f"Not tested: the Commands of {', '.join(steering)}. --record-again adds them to the bundle."
        yield from changed_prompts(self.bundle, run.actual)


@contextmanager
def open_driver(
    subject: AnyGraph | Countermand | str, bundle: ReplayBundle, options: ReplayOptions, *, is_scripted: bool = False
) -> Generator[ReplayDriver]:
    """Load a graph, also by its name, and stub the models of this process. Raises ``CountermandError``."""
    with ExitStack() as stack:
        if isinstance(subject, Countermand):
            sagas, graph = subject, None
        else:
            sagas, graph = application_of(subject, stack, served=bundle.served)
        responses = RecordedResponseCache(masks=not is_scripted)
        stack.enter_context(responses.installed())
        yield ReplayDriver(sagas, graph, bundle, options, responses, is_scripted)


@contextmanager
def placeholder_keys(bundle: ReplayBundle) -> Generator[None]:
    """Set missing API key variables to a placeholder: a model's client needs a key, even if it sends no request."""
    # The provider ``google_genai`` reads GOOGLE_API_KEY.
    prefixes = {prefix for call in bundle.model_calls for prefix in (call.provider, call.provider.partition("_")[0])}
    # The providers come from a file, and not every text can be the name of a variable.
    names = {f"{prefix.upper()}_API_KEY" for prefix in prefixes if prefix.isidentifier()}
    added = dict.fromkeys(names - os.environ.keys(), "not-needed")
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)


async def _call_function(message: BundledMessage) -> Exception | None:
    """Call the user's function that stands for a message, and return what it raises."""
    function = cast("Callable[[], object]", cast("object", message.input))
    try:
        # In a thread, since a sync function would block this loop, on which the state is read.
        await result_of(partial(asyncio.to_thread, function))
    except Exception as error:  # noqa: BLE001 - most faults end in one
        return error
    return None


def _store_writes(run: ReplayRun) -> Iterator[Finding]:
    for write in run.real_writes:
        if write.tool.undo and write.tool.name in run.store_writers:
            yield Finding(
                problem=f"{write.description} writes to LangGraph's store, and this run has an empty one in place of "
                "yours, so its undo can't be tested",
                advice="Compile the graph with its store, and use check with messages. Or name the tool in recorded=.",
            )


def _with_advice(finding: Finding, advice: str) -> Finding:
    return finding.model_copy(update={"advice": f"{finding.advice}\n{advice}".strip()})
