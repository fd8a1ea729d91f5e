"""Runs the current graph against a bundle's file, for ``countermand replay run`` and for the fixture ``replay``."""

from collections.abc import Callable, Collection
from contextlib import nullcontext
from pathlib import Path

from langchain_core.tools import BaseTool

from countermand.agents.langgraph.internals import AnyGraph
from countermand.saga.client.loop_bridge import blocking
from countermand.saga.model.reports import SagaState
from countermand.testing.replay.bundle import ReplayBundle, load_bundle
from countermand.testing.replay.driver import NO_FAULT, ReplayRun, open_driver, placeholder_keys
from countermand.testing.replay.options import ReplayOptionInvalid, ReplayOptions, fault_point
from countermand.testing.replay.report import RunReport


def replay_bundle(
    graph: AnyGraph | str,
    path: Path,
    *,
    state: Callable[[], object] | None = None,
    recorded: Collection[str] = (),
    tools: Collection[BaseTool] = (),
    fault: str = "",
    ending: SagaState | str | None = None,
    volatile: str = "",
    context: object = None,
    record: bool = False,
) -> RunReport:
    """Run a graph with a bundle's messages and model responses, and compare all that happens with the bundle.

    It runs ``isolated``, on a new thread and store. The fixture ``replay`` calls it, with a path relative to the test.
    The first run that passes with a ``state`` adds the changes of that state to the bundle; later runs must match them.

    Args:
        graph: A wrapped graph, or its name as ``--graph`` takes it. With a name, importing it needs no API key.
        path: A bundle from ``countermand replay record``.
        state: Returns what is in effect at the providers, such as their rows by id, without logs and cancelled rows.
            With it, the tools really run, and their undos must restore it.
        recorded: The tools for which the bundle answers, as names or patterns; ``!name`` makes an exception. Without
            a ``state``, it must have ``*``.
        tools: Undeclared tools among those, if they are not in a ``ToolNode``.
        fault: ``TOOL[:KIND]`` or ``STEP[:KIND]``. The run stops there, and is judged only by what remains.
        ending: The state that the last saga must reach, if not the recorded one. It must make the recorded steps.
        volatile: A regular expression for values that change from run to run, such as today's date.
        context: The graph's runtime context, if the recorded JSON is not sufficient.
        record: Ask the real model, and replace the bundle if the run passes. Ignored with a ``fault``.

    Returns:
        The report, whose ``notes`` say what was not tested.

    Raises:
        AssertionError: The run differs, or an undo leaves an effect. Its text has the message, the call and a diff.
        CountermandError: The file is not a bundle, an option does not fit it, or the graph is not found.

    Example::

        def test_a_sold_out_trip_is_undone(replay):
            replay(agent, "sold_out.json", state=airline.bookings)
    """
    options = ReplayOptions(
        state=state,
        recorded=recorded,
        tools=tools,
        ending=SagaState(ending) if ending else None,
        volatile=volatile,
        context=context,
    )
    report, _ = blocking(run_bundle)(graph, path, options, fault=fault, record=record)
    if report.finding:
        problems = "\n".join(map(str, report.findings))
        raise AssertionError(f"{path.name}: {problems}") from report.finding.error
    return report


async def run_bundle(
    graph: AnyGraph | str, path: Path, options: ReplayOptions, *, fault: str, record: bool
) -> tuple[RunReport, ReplayBundle]:
    """As ``replay_bundle``, but a finding is only reported. Also returns the conversation as it has gone now."""
    bundle = load_bundle(path)
    if options.state is None and "*" not in options.recorded:
        raise ReplayOptionInvalid(
            "no tool has run: connect your tools to a test system, and pass state= or --state, a function that returns "
            """what is in effect there. To test only the graph, pass recorded=["*"] or --recorded '*'"""
        )
    record = record and not fault
    lacks_state = options.state is not None and all(each.state_changes is None for each in bundle.messages)

    with nullcontext() if record else placeholder_keys(bundle), open_driver(graph, bundle, options) as driver:
        point = fault_point(fault, bundle, driver.real_tools) if fault else NO_FAULT
        report, run = await driver.run(point, asks_model=record)

    if report.finding or fault:
        return report, run.actual
    if record:
        driver.bundle.save(path)
        note = f"Recorded {path.name} again: review its diff."
    elif lacks_state and run.actual.messages[-1].state_changes is not None:
        _with_state_changes(bundle, run).save(path)
        note = f"Added the changes of the providers' state to {path.name}: review its state_changes, and commit it."
    else:
        return report, run.actual
    return report.model_copy(update={"notes": (*report.notes, note)}), run.actual


def _with_state_changes(bundle: ReplayBundle, run: ReplayRun) -> ReplayBundle:
    pairs = zip(bundle.messages, run.actual.messages, strict=True)
    messages = tuple(old.model_copy(update={"state_changes": new.state_changes}) for old, new in pairs)
    return bundle.model_copy(update={"messages": messages})
