"""``countermand replay``: record a conversation as a test, and run the current graph against it."""

import asyncio
import re
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from countermand.agents.langgraph.transaction.run_recorder import read_conversation
from countermand.application.client import Countermand
from countermand.cli.options.graphs import application_of_settings, choose_application, default_graph
from countermand.cli.options.parameters import GraphChoice
from countermand.cli.options.sagas import check_output_folder, imported_function, temporal_client
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    USAGE,
    CommandError,
    Json,
    as_usage_error,
    print_json,
    print_result,
    stdout,
)
from countermand.runtime.databases import open_checkpoints
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.serialization import well_formed
from countermand.testing.replay.bundle import CONTAINS, ReplayBundle, load_bundle
from countermand.testing.replay.bundling import make_bundle
from countermand.testing.replay.comparison import line_of
from countermand.testing.replay.generated_test import source_of_test
from countermand.testing.replay.options import ReplayOptionInvalid, ReplayOptions
from countermand.testing.replay.run import run_bundle
from countermand.tools.demo import load_demo

replay = App(name="replay")

StateFunction = Annotated[
    str | None,
    Parameter(help="MODULE:FUNCTION that returns what is in effect at your test system. Your tools then really run."),
]
RecordedTools = Annotated[
    tuple[str, ...],
    Parameter(help="A tool for which the bundle answers, a pattern such as '*', or '!TOOL' for an exception."),
]


@replay.command
async def record(
    conversation: Annotated[str, Parameter(help="A thread or a chat's session; or a saga, to stop after that one.")],
    /,
    *,
    output: Annotated[
        Path | None,
        Parameter(name=["--output", "-o"], help="The test to write, or a .json file for only the bundle."),
    ] = None,
    graph: GraphChoice = None,
    state: StateFunction = None,
    recorded: RecordedTools = (),
    json_output: Json = False,
) -> int:
    """Write a conversation as pytest tests: one for the conversation, and one for the rollback after each write.

    It needs COUNTERMAND_RECORD_RUNS=1 where the graph ran. The bundle next to the tests has the conversation and all
    arguments in plain text: read it before you share it.

    Example: countermand replay record trip --graph app:agent --state agency:bookings
    """
    output = output or Path(f"test_{re.sub(r'[^A-Za-z0-9]', '_', conversation):.100}.py")
    file = output.with_suffix(".json")
    test = None if output == file else _new_test(output)
    check_output_folder(file)
    imported_function("--state", state)

    chosen = _graph_named(graph)
    if chosen is None:
        raise CommandError("name the graph that ran the saga, as in --graph app:agent", USAGE)
    is_demo = not (graph or default_graph())
    # The demo's graph runs on the settings' workers, whichever application wraps it.
    sagas = application_of_settings() if is_demo else choose_application(chosen).sagas

    bundle = await _bundle_of(sagas, conversation, chosen)
    await asyncio.to_thread(bundle.save, file)
    if test:
        await asyncio.to_thread(test.write_text, source_of_test(bundle, state, recorded), "utf-8")

    size = f"{counted(len(bundle.messages), 'message')}, {counted(len(bundle.steps), 'step')}"
    lines = [
        f"Wrote {f'{test} and {file}' if test else file}: {size}.",
        f"Read the bundle before you commit it. {CONTAINS}",
    ]
    if recorded:
        lines.append("Not tested: the code and the undos of the recorded tools.")
    if test and not state and "*" not in recorded:
        lines.append(f"Next, fill in the fixture 'state' in {test}. Until then the tests fail, and no tool runs.")
    result = {"path": str(file), "test": test and str(test), "messages": len(bundle.messages), "contains": CONTAINS}
    print_result(result, "\n".join(lines), as_json=json_output)
    return COMMITTED


def _graph_named(graph: str | None) -> str | None:
    """The graph of ``--graph``, or else the one that ``chat`` would use."""
    if chosen := graph or default_graph():
        return chosen
    demo = load_demo()
    return demo.graph if demo else None


def _new_test(test: Path) -> Path:
    """Return the path of the test to write. Raises ``CommandError`` if the test or its bundle would replace a file."""
    if test.suffix != ".py" or test.exists() or test.with_suffix(".json").exists():
        raise CommandError(
            f"--output {test}: name a new test, such as test_sold_out.py; neither it nor its .json file may exist yet",
            USAGE,
        )
    return test


async def _bundle_of(sagas: Countermand, conversation: str, graph: str) -> ReplayBundle:
    async with temporal_client(sagas.settings, sagas.tools) as client:
        with closing(await asyncio.to_thread(open_checkpoints, sagas.settings)) as store:
            runs = await asyncio.to_thread(read_conversation, store, well_formed(conversation))
        try:
            return await make_bundle(client, runs, graph)
        except CountermandError as error:
            raise CommandError(f"{conversation}: {error}") from error


@replay.command
async def run(
    path: Annotated[Path, Parameter(help="A bundle from 'countermand replay record'.")],
    /,
    *,
    graph: GraphChoice = None,
    fault: Annotated[
        str,
        Parameter(
            help="TOOL[:KIND]: inject a fault at the tool's first call, or at the step with this number. Kinds: "
            "refusal (the default), rollback, lost-response, kill, failing-undo, late-request, repeated-request."
        ),
    ] = "",
    state: StateFunction = None,
    recorded: RecordedTools = (),
    record_again: Annotated[bool, Parameter(help="Ask the real model, and replace the bundle.")] = False,
    volatile: Annotated[str, Parameter(help="A regular expression for values that change from run to run.")] = "",
    json_output: Json = False,
) -> int:
    """Run your current graph against a bundle, which answers for the model.

    Exit codes: 0 passed; 1 a difference, an effect that remains, or an error; 2 usage.

    Example: countermand replay run trip.json --graph app:agent --state agency:bookings --fault book:lost-response
    """
    bundle = await asyncio.to_thread(load_bundle, path)
    chosen = _graph_named(graph)
    if chosen is None:
        hint = f"; the bundle says that it was recorded with {bundle.graph!r:.100}" if bundle.graph else ""
        raise CommandError(f"name the graph to run, as in --graph app:agent{hint}", USAGE)

    with as_usage_error(ReplayOptionInvalid):
        options = ReplayOptions(state=imported_function("--state", state), recorded=recorded, volatile=volatile)
        report, actual = await run_bundle(chosen, path, options, fault=fault, record=record_again)

    if json_output:
        print_json({"passed": not report.finding, **report.model_dump(mode="json"), "sagas": actual.sagas})
    else:
        numbers = count(1)
        for saga in actual.sagas:
            lines = [f"{next(numbers)} {line_of(step)}" for step in saga.steps]
            stdout().print("\n".join([*lines, f"The saga ends as {saga.state}."]), soft_wrap=True)
        stdout().print(str(report), soft_wrap=True)
    return ERROR if report.finding else COMMITTED
