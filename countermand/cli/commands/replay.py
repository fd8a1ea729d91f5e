"""``countermand replay``: record a graph's run as a bundle, and run the current graph against it."""

import asyncio
import re
from contextlib import closing
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from countermand.agents.langgraph.transaction.run_recorder import read_runs
from countermand.application.client import Countermand
from countermand.cli.options.graphs import GraphChoice, application_of_settings, choose_application, default_graph
from countermand.cli.options.sagas import SagaId, check_output_folder, imported_function, temporal_client
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    USAGE,
    CommandError,
    Json,
    exit_code_of,
    print_json,
    stdout,
)
from countermand.runtime.databases import open_checkpoints
from countermand.saga.model.exception_formatting import counted
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing.replay.bundle import CONTAINS, ReplayBundle, load_bundle, make_bundle
from countermand.testing.replay.generated_test import NOT_TESTED, source_of_test
from countermand.testing.replay.options import ReplayOptionInvalid, ReplayOptions
from countermand.testing.replay.run import ReplayRun
from countermand.tools.loading import load_demo

replay = App(name="replay")


@replay.command
async def record(
    saga_id: SagaId,
    /,
    *,
    output: Annotated[
        Path | None,
        Parameter(name=["--output", "-o"], help="The file to write. Default: SAGA_ID.json, or test_SAGA_ID.py."),
    ] = None,
    pytest: Annotated[bool, Parameter(help="Write a test, and next to it the bundle that it runs.")] = False,
    graph: GraphChoice = None,
    json_output: Json = False,
) -> int:
    """Write a graph's run to a bundle: its input, its model's answers and its tools' results.

    It needs COUNTERMAND_RECORD_RUNS=1 where the graph ran. A bundle contains the conversation and all arguments in
    plain text: read it before you share it.

    Example: countermand replay record run-1a2b3c4d --pytest --graph app:agent -o test_sold_out.py
    """
    test = _new_test(output, saga_id) if pytest else None
    default_file = Path(f"{saga_id.replace('/', '-')}.json")
    file = test.with_suffix(".json") if test else (output or default_file)
    check_output_folder(file)

    chosen = _graph_named(graph)
    if chosen is None:
        raise CommandError("name the graph that ran the saga, as in --graph app:agent", USAGE)
    is_demo = not (graph or default_graph())
    # The demo's graph runs on the settings' workers, whichever application wraps it.
    sagas = application_of_settings() if is_demo else choose_application(chosen).sagas

    bundle = await _bundle_of(sagas, saga_id, chosen)
    await asyncio.to_thread(bundle.save, file)
    if test:
        await asyncio.to_thread(test.write_text, source_of_test(bundle, file), "utf-8")
    _show_recorded(bundle, file, test, json_output=json_output)
    return COMMITTED


def _graph_named(graph: str | None) -> str | None:
    """The graph of ``--graph``, or else the one that ``chat`` would use."""
    if chosen := graph or default_graph():
        return chosen
    demo = load_demo()
    return demo.graph if demo else None


def _new_test(output: Path | None, saga_id: str) -> Path:
    """Return the path of the test to write. Raises ``CommandError`` if the test or its bundle would replace a file."""
    test = output or Path(f"test_{re.sub(r'[^A-Za-z0-9]', '_', saga_id)}.py")
    if test.suffix != ".py" or test.exists() or test.with_suffix(".json").exists():
        raise CommandError(
            f"--output {test}: name a new test, such as test_sold_out.py; neither it nor its .json file may exist yet",
            USAGE,
        )
    return test


async def _bundle_of(sagas: Countermand, saga_id: str, graph: str) -> ReplayBundle:
    async with temporal_client(sagas.settings, sagas.tools) as client:
        # This raises the right error for an unknown id, which would otherwise be reported as not recorded.
        await read_saga(client, saga_id)
        with closing(await asyncio.to_thread(open_checkpoints, sagas.settings)) as store:
            runs = await asyncio.to_thread(read_runs, store, saga_id)
        # An input without a state only resumes an earlier run, so a replay could not begin with it.
        if not runs.inputs or runs.inputs[0].state is None:
            raise CommandError(
                f"the start of {saga_id} is not recorded: set COUNTERMAND_RECORD_RUNS=1 where the graph runs. That "
                "records the later runs of wrapped graphs, unless they are inside a transaction() or their process "
                "dies. A saga that begins with the answer to a pause that has committed can't be replayed"
            )
        return await make_bundle(client, saga_id, runs, graph)


def _show_recorded(bundle: ReplayBundle, file: Path, test: Path | None, *, json_output: bool) -> None:
    # No recorded result can replace these tools, such as handoffs, so a replay has to run their code.
    real = sorted({*bundle.runs.part_of_graph})
    if json_output:
        print_json(
            {
                "saga": bundle.saga,
                "path": str(file),
                "test": str(test) if test else None,
                "contains": CONTAINS,
                "real": [*real],
                "untested": [NOT_TESTED],
            }
        )
        return
    written = f"{test} and {file}" if test else file
    options = "real= and state= in the test" if test else "--real and --state to 'replay run'"
    lines = [
        f"Wrote {written}: {counted(len(bundle.steps), 'step')}, {bundle.state}.",
        f"Read the bundle before you commit it. {CONTAINS}",
        f"{NOT_TESTED} To test them, pass {options}.",
    ]
    if real:
        lines.append(f"A replay has to run {', '.join(real)}, which steer the graph or call tools.")
    stdout().print("\n".join(lines), soft_wrap=True)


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
            "refusal (the default), lost-response, kill, failing-undo; with --real, late-request and repeated-request."
        ),
    ] = "",
    real: Annotated[
        list[str] | None,
        Parameter(help="A tool that really runs, with its undo, or a pattern such as '*'; can be repeated."),
    ] = None,
    state: Annotated[
        str | None,
        Parameter(help="MODULE:FUNCTION that returns what is in effect at your providers. The undos must restore it."),
    ] = None,
    volatile: Annotated[str, Parameter(help="A regular expression for arguments that change from run to run.")] = "",
    json_output: Json = False,
) -> int:
    """Run your current graph against a bundle, which answers for the model and the tools.

    Exit codes: 0 the same as recorded; 1 a difference, an undo that leaves its effect, or an error; 2 usage. With
    --fault, the saga's ending takes the place of 0: 0 committed, 3 compensated, 4 needs attention.

    Example: countermand replay run trip.json --graph app:agent --fault book_hotel:lost-response
    """
    bundle = await asyncio.to_thread(load_bundle, path)
    chosen = _graph_named(graph)
    if chosen is None:
        hint = f"; the bundle says that it was recorded with {bundle.graph!r:.100}" if bundle.graph else ""
        raise CommandError(f"name the graph to run, as in --graph app:agent{hint}", USAGE)

    try:
        options = ReplayOptions(
            real=real or (), state=imported_function("--state", state), fault=fault, volatile=volatile
        )
        report = await ReplayRun(bundle, options).run(chosen)
    except ReplayOptionInvalid as error:
        raise CommandError(str(error), USAGE) from error
    if report.state is None and report.difference:
        # The run has failed before its first step, so there are no steps to report.
        raise CommandError(f"{path}: {report.difference}")

    if json_output:
        print_json({"passed": not report.problems, **report.model_dump(mode="json")})
    else:
        stdout().print(str(report), soft_wrap=True)
        if not (fault or report.problems):
            stdout().print("The run is the same as recorded.")

    if report.problems:
        return ERROR
    if fault and report.state:
        return exit_code_of(report.state)
    return COMMITTED
