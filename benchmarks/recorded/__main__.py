"""Play recorded runs through ``create_agent`` and their benchmarks' own tools, with and without Countermand.

    python -m benchmarks.recorded tau2 CLONE [--quick] [--json]
    python -m benchmarks.recorded agentdojo FILE [--quick] [--json]

A recording can't react to a refusal or a fault: this measures consistency and false alarms, not a model's skill.
"""

import asyncio
import json
import logging
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

import cyclopts
import yaml
from cyclopts.types import ExistingDirectory, ExistingFile
from temporalio.client import Client

from benchmarks.keys import create_keys
from benchmarks.recorded import injections, retail
from benchmarks.recorded.runs import TAU2_DATABASE, read_runs, read_solved_tau2_runs
from benchmarks.recorded.shop import Shop
from countermand.settings import Settings
from countermand.testing import temporal_local

_QUICK_EVERY = 40

AsJson = Annotated[bool, cyclopts.Parameter(name="--json")]
Benchmark = Callable[[Settings, Client], Awaitable[dict[str, object]]]

app = cyclopts.App(name="python -m benchmarks.recorded", help=(__doc__ or "").partition("\n")[0])


@app.command(name="tau2")
def tau2(clone: ExistingDirectory, *, quick: bool = False, as_json: AsJson = False) -> None:
    """Play tau2's retail conversations, for example: python -m benchmarks.recorded tau2 ../tau2-bench.

    Args:
        clone: A clone of github.com/sierra-research/tau2-bench, at the commit 1b67be78.
        quick: Play every 40th run.
        as_json: Print JSON.
    """
    runs = read_solved_tau2_runs(clone)[:: _QUICK_EVERY if quick else 1]

    async def measure(settings: Settings, client: Client) -> dict[str, object]:
        shop = Shop(clone / TAU2_DATABASE, settings.state_folder)
        return await retail.measure(runs, shop, settings, client)

    _report(measure, as_json=as_json)


@app.command
def agentdojo(file: ExistingFile, *, quick: bool = False, as_json: AsJson = False) -> None:
    """Play AgentDojo's banking and Slack runs, for example: python -m benchmarks.recorded agentdojo runs.jsonl.

    Args:
        file: One run in each line, with suite, task_id, injection_task_id, injections, attack_succeeded and messages.
        quick: Play every 40th run.
        as_json: Print JSON.
    """

    async def measure(settings: Settings, _client: Client) -> dict[str, object]:
        return await injections.measure(read_runs(file), settings, _QUICK_EVERY if quick else 1)

    _report(measure, as_json=as_json)


def _report(benchmark: Benchmark, *, as_json: bool) -> None:
    # Each injected fault would log a warning.
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as state:
        figures = asyncio.run(_on_new_server(benchmark, Path(state)))
    print(json.dumps(figures) if as_json else yaml.safe_dump(figures, sort_keys=False))


async def _on_new_server(benchmark: Benchmark, state: Path) -> dict[str, object]:
    create_keys(state)
    async with temporal_local() as client:
        host = client.service_client.config.target_host
        # A write that keeps failing would otherwise hold each of its cases for 30 seconds.
        settings = Settings(temporal_host=host, namespace=client.namespace, state_folder=state, recovery_seconds=1)
        return await benchmark(settings, client)


if __name__ == "__main__":
    app()
