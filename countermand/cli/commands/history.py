"""``countermand history``: export a saga's Temporal histories, and replay them with the current workflow code."""

import asyncio
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from countermand.cli.options.sagas import SagaId, check_output_folder, imported, temporal_client
from countermand.cli.terminal.console import COMMITTED, ERROR, USAGE, CommandError, Json, print_json, stderr, stdout
from countermand.saga.model.types import JsonObject
from countermand.saga.model.wording import counted
from countermand.settings import Settings
from countermand.testing.histories.divergences import ADVICE, find_divergences
from countermand.testing.histories.files import export_histories, load_histories
from countermand.tools.loading import load_tools

history = App(name="history")


@history.command
async def export(
    saga_id: SagaId,
    /,
    *,
    output: Annotated[
        Path | None, Parameter(name=["--output", "-o"], help="The file to write. Default: SAGA_ID.history.json.")
    ] = None,
    json_output: Json = False,
) -> int:
    """Write the histories of a saga, and of its recovery, revocation and residuals, to one file.

    The file contains all arguments and results in plain text: read it before you share it.

    Example: countermand history export chat-1a2b3c4d/t2 -o histories/order.json
    """
    path = output or Path(f"{saga_id.replace('/', '-')}.history.json")
    check_output_folder(path)
    async with temporal_client() as client:
        histories = await export_histories(client, saga_id)
    await asyncio.to_thread(histories.save, path)
    if json_output:
        print_json({"saga": saga_id, "path": str(path), "runs": [run.workflow_id for run in histories.runs]})
    else:
        stdout().print(f"{path}: {counted(len(histories.runs), 'workflow run')} of {saga_id}")
    return COMMITTED


@history.command
async def replay(
    paths: Annotated[list[Path], Parameter(help="Files from 'countermand history export'.")],
    /,
    *,
    workflow: Annotated[
        list[str] | None, Parameter(help="Your own workflow, as package.module:Class; can be repeated.")
    ] = None,
    json_output: Json = False,
) -> int:
    """Replay histories with the current workflow code, to see whether a release would break running sagas.

    Compares the order and arguments of all activities and child workflows, and the results of the workflows. No tool
    runs. Exit codes: 0 the same; 1 a difference, or an error; 2 usage.

    Example: countermand history replay histories/*.json
    """
    tools = load_tools(Settings().tools)
    workflows = [_workflow_named(name) for name in workflow or []]
    results = {str(path): await find_divergences(load_histories(path), tools, workflows) for path in paths}
    if json_output:
        by_path: JsonObject = {}
        for path, divergences in results.items():
            by_path[path] = [divergence.model_dump(mode="json") for divergence in divergences]
        print_json(by_path)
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
