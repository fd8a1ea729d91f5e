"""``countermand replay record`` and ``replay check``."""

import asyncio
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from countermand.agents.team.loading import load_tools
from countermand.cli.options.sagas import SagaId, imported, temporal_client
from countermand.cli.terminal.console import COMMITTED, ERROR, USAGE, CommandError, Json, print_json, stderr, stdout
from countermand.saga.model.wording import counted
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
        Path | None, Parameter(name=["--output", "-o"], help="The file to write. Default: SAGA_ID.json.")
    ] = None,
    json_output: Json = False,
) -> int:
    """Record a bundle; returns the exit code."""
    path = output or Path(f"{saga_id.replace('/', '-')}.json")
    if not path.parent.is_dir():
        raise CommandError(
            f"--output: the folder {path.parent} does not exist: create it, or choose another file", USAGE
        )
    async with temporal_client() as client:
        bundle = await bundles.record(client, saga_id)
    await asyncio.to_thread(bundles.save, bundle, path)
    if json_output:
        print_json({"saga": saga_id, "path": str(path), "runs": [run.workflow_id for run in bundle.runs]})
    else:
        stdout().print(f"{path}: {counted(len(bundle.runs), 'workflow run')} of {saga_id}")
    return COMMITTED


async def check(
    paths: Paths,
    /,
    *,
    workflow: Workflows = None,
    json_output: Json = False,
) -> int:
    """Check bundles; returns the exit code."""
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
