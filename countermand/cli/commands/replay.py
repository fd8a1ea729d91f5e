"""``countermand replay``: record a saga as a test or a bundle, and check the current code against bundles."""

import asyncio
import re
from contextlib import closing
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from countermand.agents.calls.recorder import read_runs
from countermand.agents.packs import load_tools
from countermand.cli.options.graphs import GraphChoice, choose_application, default_graph
from countermand.cli.options.sagas import SagaId, imported, temporal_client
from countermand.cli.terminal.console import COMMITTED, ERROR, USAGE, CommandError, Json, print_json, stderr, stdout
from countermand.runtime.audit_log import open_checkpoints
from countermand.saga.model.wording import counted
from countermand.saga.recovery.sagas import read_saga
from countermand.settings import Settings
from countermand.testing.replay import bundle as bundles
from countermand.testing.replay.check import ADVICE
from countermand.testing.replay.check import check as check_bundle

Workflows = Annotated[list[str] | None, Parameter(help="Your own workflow, as package.module:Class; can be repeated.")]
Paths = Annotated[list[Path], Parameter(help="Bundles from 'countermand replay record'.")]


async def record(
    saga_id: SagaId,
    /,
    *,
    output: Annotated[
        Path | None,
        Parameter(name=["--output", "-o"], help="The file to write. Default: SAGA_ID.json, or test_SAGA_ID.py."),
    ] = None,
    pytest: Annotated[bool, Parameter(help="Write a test, and the readable bundle that it replays.")] = False,
    graph: GraphChoice = None,
    json_output: Json = False,
) -> int:
    """Record a bundle or a test, and return the exit code."""
    name = f"test_{re.sub(r'[^A-Za-z0-9]', '_', saga_id)}.py" if pytest else f"{saga_id.replace('/', '-')}.json"
    path = output or Path(name)
    if not path.parent.is_dir():
        raise CommandError(
            f"--output: the folder {path.parent} does not exist: create it, or choose another file", USAGE
        )
    if pytest:
        return await _write_test(saga_id, graph or default_graph(None, None), path, json_output=json_output)
    async with temporal_client() as client:
        bundle = await bundles.record(client, saga_id)
    await asyncio.to_thread(bundles.save, bundle, path)
    if json_output:
        print_json({"saga": saga_id, "path": str(path), "runs": [run.workflow_id for run in bundle.runs]})
    else:
        stdout().print(f"{path}: {counted(len(bundle.runs), 'workflow run')} of {saga_id}")
    return COMMITTED


async def _write_test(saga_id: str, graph: str | None, test: Path, *, json_output: bool) -> int:
    from countermand.testing.regression import CONTAINS, make_bundle, source_of_test  # noqa: PLC0415 - it loads LangChain

    file = test.with_suffix(".json")
    if graph is None:
        raise CommandError("--pytest needs the graph that ran the saga: pass --graph app:agent", USAGE)
    if test.suffix != ".py" or test.exists() or file.exists():  # noqa: ASYNC240 - nothing else runs yet
        raise CommandError(
            f"--output {test}: name a new test, such as test_sold_out.py; neither it nor its .json file may exist yet",
            USAGE,
        )
    sagas, _, _ = choose_application(graph)
    async with temporal_client(sagas.settings, sagas.tools) as client:
        await read_saga(client, saga_id)
        with closing(await asyncio.to_thread(open_checkpoints, sagas.settings)) as store:
            runs = await asyncio.to_thread(read_runs, store, saga_id)
        if not runs.inputs or runs.inputs[0].state is None:
            raise CommandError(
                f"the start of {saga_id} is not recorded: set COUNTERMAND_RECORD_RUNS=1 where the graph runs. That "
                "records the later runs of wrapped graphs, unless they are inside a transaction() or their process dies"
            )
        bundle = await make_bundle(client, saga_id, runs)
    await asyncio.to_thread(bundle.save, file)
    await asyncio.to_thread(test.write_text, source_of_test(bundle, graph, file), "utf-8")
    real = sorted({*runs.part_of_graph})
    if json_output:
        print_json({"saga": saga_id, "test": str(test), "path": str(file), "contains": CONTAINS, "real": [*real]})
        return COMMITTED
    stdout().print(f"Wrote {test} and {file}: {counted(len(bundle.steps), 'step')}, {bundle.state}.", soft_wrap=True)
    stdout().print(f"Read the bundle before you commit it. {CONTAINS}", soft_wrap=True)
    if real:
        stdout().print(f"The test really runs {', '.join(real)}, which steer the graph or call tools.", soft_wrap=True)
    return COMMITTED


async def check(
    paths: Paths,
    /,
    *,
    workflow: Workflows = None,
    json_output: Json = False,
) -> int:
    """Check the bundles, and return the exit code."""
    tools = load_tools(Settings().tools)
    workflows = [_workflow_named(name) for name in workflow or []]
    results = {str(path): await check_bundle(bundles.load(path), tools, workflows) for path in paths}
    if json_output:
        print_json({path: [divergence.model_dump(mode="json") for divergence in results[path]] for path in results})
    else:
        for path, divergences in results.items():
            stdout().print(f"{path}: {'differs' if divergences else 'same'}", soft_wrap=True)
            for divergence in divergences:
                stderr().print(f"  {divergence.message}", style="red", soft_wrap=True)
    if not any(results.values()):
        return COMMITTED
    stderr().print(ADVICE, soft_wrap=True)
    return ERROR


def _workflow_named(name: str) -> type:
    """Import the workflow that ``--workflow`` names. Raises ``CommandError`` if that fails."""
    resolved = imported("--workflow", name)
    if not isinstance(resolved, type):
        raise CommandError(f"--workflow: {name} is not a class: use package.module:Class", USAGE)
    return resolved
