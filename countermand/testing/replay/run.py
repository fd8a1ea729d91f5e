"""Runs the current graph against a bundle, for ``countermand replay run`` and for the fixture ``replay``."""

import os
import warnings
from collections.abc import Callable, Collection, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import cast

from langchain_core.tools import BaseTool
from langgraph.store.memory import InMemoryStore

from countermand.agents.chat.runtime_context import is_turn_context
from countermand.agents.langgraph.graph_tools import handoffs_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.wrap import WrapArguments, wrapping_of
from countermand.application.client import Countermand
from countermand.saga.client.loop_bridge import blocking
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.secret_formats import require_detector
from countermand.saga.model.types import ANONYMOUS
from countermand.testing.fault_injection import FaultInjector
from countermand.testing.harness import UnattendedConversation, application_of, final_report, isolated_client
from countermand.testing.observed_run import ObservedRun, state_reader
from countermand.testing.recorded_responses import RecordedResponseCache
from countermand.testing.replay.bundle import ReplayBundle, load_bundle, make_bundle
from countermand.testing.replay.comparison import RECORD_AGAIN, ReplayComparison
from countermand.testing.replay.options import ReplayOptionInvalid, ReplayOptions
from countermand.testing.replay.player import ToolResultPlayer
from countermand.testing.replay.providers import RecordedProviders
from countermand.testing.replay.report import ReplayReport
from countermand.testing.replay.undos import describe_untested, find_gaps


def replay_bundle(
    graph: AnyGraph | str,
    path: Path,
    *,
    ending: SagaState | str | None = None,
    real: Collection[str] = (),
    tools: Collection[BaseTool] = (),
    state: Callable[[], object] | None = None,
    fault: str = "",
    volatile: str = "",
    context: object = None,
    record: bool = False,
) -> None:
    """Run a graph with a bundle's input and model responses, and compare its calls, undos and ending with the bundle.

    It runs ``isolated``, on a new thread and store. The fixture ``replay`` calls it, with a path relative to the test.
    Without ``real`` and ``state``, it tests that the undos are called, but not their code. The results of real tools
    must match the recorded ones, apart from ids and times. A system prompt that has changed gives a ``UserWarning``.

    Args:
        graph: A wrapped graph, or its name as ``--graph`` takes it. With a name, importing it needs no API key.
        path: A bundle from ``countermand replay record``.
        ending: The state that the saga must reach, if not the recorded one. It must still make the recorded calls.
        real: The names of the tools that really run, or patterns such as ``*``. All others return recorded results.
        tools: Undeclared tools to stub from the bundle, if they are neither in a ``ToolNode`` nor in the module
            of a node. The call of such a tool fails the test, before the tool runs, unless it is here or in ``real``.
        state: Returns what is in effect at the providers of the real tools, as for ``check``. The undos must restore
            it. A saga that commits is revoked, so that its undos run too.
        fault: ``TOOL[:KIND]`` or ``STEP[:KIND]``, as ``replay run --fault`` takes it. It needs an ``ending``, since
            the run is compared with the bundle only up to the fault.
        volatile: A regular expression for arguments and results that change from run to run, such as today's date.
        context: The graph's runtime context, if the recorded JSON is not sufficient.
        record: Call the real model and tools instead, and replace the bundle. Ignored with a ``fault``.

    Raises:
        AssertionError: The run differs, or an undo leaves an effect; the message shows the step.
        CountermandError: The file is not a bundle, an option does not fit it, or the graph is not found.

    Example::

        def test_a_sold_out_trip_is_undone(replay):
            replay(agent, "sold_out.json", real=["book_flight"], state=airline.bookings)
    """
    if fault and not ending:
        raise ReplayOptionInvalid(
            'a run with a fault differs from its bundle: say how it must end, as ending="compensated"'
        )
    options = ReplayOptions(
        ending=SagaState(ending) if ending else None,
        real=real,
        tools=tools,
        state=state,
        fault=fault,
        volatile=volatile,
        context=context,
        # A bundle must not be replaced by a run with an injected fault.
        record=record and not fault,
    )
    if options.record:
        # Saving needs the extra ``secrets``. Fail now, before the real model and the real tools are called.
        require_detector()
    replay = ReplayRun(load_bundle(path), options)
    report = blocking(replay.run)(graph)
    if options.record and replay.new_bundle is not None:
        replay.new_bundle.save(path)
    for warning in report.warnings:
        warnings.warn(f"{path.name}: {warning}", stacklevel=2)
    if report.problems:
        raise AssertionError(f"{path.name}: " + "\n".join(report.problems)) from replay.error


class ReplayRun:
    """One run of a bundle.

    Attributes:
        new_bundle: The record of this run; None until it has ended, or if it has made no step.
        error: What the graph has raised, as it does after a rollback.
    """

    def __init__(self, bundle: ReplayBundle, options: ReplayOptions) -> None:
        self.new_bundle: ReplayBundle | None = None
        self.error: Exception | None = None
        self._bundle = bundle
        self._options = options
        self._responses = RecordedResponseCache(bundle.runs.model_calls, options.volatile)

    async def run(self, graph: AnyGraph | str) -> ReplayReport:
        """Run a wrapped graph, or the one with this name, on servers of its own. Raises ``CountermandError``."""
        with ExitStack() as stack:
            if not self._options.record:
                stack.enter_context(_placeholder_keys({call.provider for call in self._bundle.runs.model_calls}))
            sagas, loaded = application_of(graph, stack, served=self._bundle.served)
            if not self._options.record:
                stack.enter_context(self._responses.installed())

            reads = cast("WrapArguments", wrapping_of(loaded)).options.reads
            real_tools = self._options.real_tools(self._bundle, reads, handoffs_in(loaded))
            player = ToolResultPlayer(self._bundle, self._responses.replacements, real_tools)
            stack.enter_context(player.stubbing_tools(loaded, self._options.tools))

            injector = self._injector(sagas, player)
            async with isolated_client(sagas, injector, RecordedProviders(player, sagas)) as client:
                observed = ObservedRun(sagas, client, injector, before=await injector.state())
                await observed.require_steady_state()
                saga = await self._run_conversation(loaded, player, observed)
                return await self._report(saga, player, observed)

    def _injector(self, sagas: Countermand, player: ToolResultPlayer) -> FaultInjector:
        point = self._options.fault_point(self._bundle, player.real)
        # ``dict`` returns an empty state. With no function at all, the injector would ask the real probes, even those
        # of tools that must not run.
        read_state = state_reader(self._options.state or dict)
        return FaultInjector(point, lambda: sagas.activities, read_state, self._responses.stop)

    async def _run_conversation(
        self, graph: AnyGraph, player: ToolResultPlayer, observed: ObservedRun
    ) -> SagaReport | None:
        """Give the graph the recorded inputs, and return the report of its saga; None if it has started none."""
        bundle = self._bundle
        if not self._options.record:
            # The graph's own store may be production's.
            graph = graph.copy({"store": InMemoryStore()})
        conversation = UnattendedConversation(
            graph,
            context=self._options.context or self._recorded_context(graph),
            recorder=player,
            # Without a recorded user, the graph keeps the principal with which it was wrapped.
            principal=None if bundle.principal == ANONYMOUS else bundle.principal,
            approves=player.approves,
        )
        try:
            await conversation.play(bundle.runs.inputs)
        except Exception as error:  # noqa: BLE001 - the recorded run may have raised it, too
            self.error = error

        started = [
            transaction.saga_client.id for transaction in conversation.transactions if transaction.saga_client.started
        ]
        if not started:
            return None
        if self._options.fault:
            # After a fault the model has no more responses, so the run may have stopped with its saga still open.
            await observed.end_sagas()
        return await final_report(observed.client, started[-1])

    def _recorded_context(self, graph: AnyGraph) -> object:
        context = self._bundle.runs.inputs[0].context
        if isinstance(context, dict) and is_turn_context(graph.context_schema) and not self._options.record:
            # Every model is stubbed, so the recorded one needs neither its package nor its script.
            return context | {"model": ""}
        return context

    async def _report(self, saga: SagaReport | None, player: ToolResultPlayer, observed: ObservedRun) -> ReplayReport:
        """Compare the run with the bundle, and judge its undos. ``saga`` is None if the run has made no step."""
        if saga is None:
            return ReplayReport(difference=self._unrecorded_call(player) or self._difference_without_steps())
        now = await make_bundle(observed.client, saga.id, player.recorded, self._bundle.graph)
        # A replay never runs on a worker, so ``now`` says "not served". But its inputs are those of the old bundle.
        self.new_bundle = now.model_copy(update={"served": self._bundle.served})
        # A new recording replaces the bundle, so it can differ only from the ``ending`` that the test requires.
        comparison = ReplayComparison(now if self._options.record else self._bundle, now, player, self._options.ending)
        difference = self._difference(comparison, player, observed.injector)

        has_state = self._options.state is not None
        gaps = await find_gaps(observed, player.real) if has_state else []
        gaps += [f"no other process can undo {tool}" for tool in observed.injector.unknown_elsewhere]
        return ReplayReport(
            state=now.state,
            cause=now.cause,
            message=now.message,
            steps=now.steps,
            residuals=tuple(residual.message for residual in saga.residuals),
            difference=difference,
            gaps=tuple(gaps),
            warnings=tuple(comparison.changed_prompts()),
            untested=tuple(describe_untested(observed, player.real, has_state=has_state)),
        )

    def _difference(self, comparison: ReplayComparison, player: ToolResultPlayer, injector: FaultInjector) -> str:
        """Describe the first difference between the new run and the bundle; empty if there is none."""
        if injector.target is not None and not player.unreachable:
            # The fault was injected. After it the run is meant to differ, and to make calls that are not recorded. Only
            # an ``unreachable`` tool is still reported below: it can't be stubbed in any run.
            return comparison.difference_up_to(injector.target.call.step_no)

        difference = self._unrecorded_call(player) or comparison.first_difference()
        if difference:
            return difference
        if self._options.fault:
            # The run has made all recorded calls, and yet the injector has found no write for its fault.
            point = injector.point
            raise ReplayOptionInvalid(
                f"the fault '{point.fault}' can't happen at {point.tool}, because of how that tool is declared: "
                "choose a step with an effect, or another kind of fault"
            )
        return ""

    def _unrecorded_call(self, player: ToolResultPlayer) -> str:
        """Describe the first call of a tool or a model that is not in the bundle; empty if there is none."""
        if player.unreachable:
            return player.unreachable
        missing = player.missing or self._responses.missing
        if missing:
            return f"{missing}\n{RECORD_AGAIN}"
        # A model call that has started without a look-up in the cache went to its provider.
        if player.models_started > self._responses.lookup_count and not self._options.record:
            return "a model that a node creates has bypassed the bundle: call it with invoke(), and without cache="
        return ""

    def _difference_without_steps(self) -> str:
        if self.error is not None:
            raised = masked(f"{type(self.error).__name__}: {as_one_line(self.error)}")
            return f"the run has made no step, and has raised {raised}"
        return "the run has made no step" if self._bundle.steps else ""


@contextmanager
def _placeholder_keys(providers: Collection[str]) -> Generator[None]:
    """Set missing API key variables to a placeholder: a model's client needs a key, even if it sends no request."""
    names: set[str] = set()
    for provider in providers:
        # The provider ``google_genai`` reads GOOGLE_API_KEY.
        for prefix in (provider, provider.partition("_")[0]):
            # The providers come from a file, and not every text can be the name of a variable.
            if prefix.isidentifier():
                names.add(f"{prefix.upper()}_API_KEY")

    added = dict.fromkeys(names - os.environ.keys(), "not-needed")
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)
