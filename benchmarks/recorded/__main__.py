"""Play recorded runs through ``create_agent`` and their benchmarks' own tools, with and without Countermand.

    python -m benchmarks.recorded FOLDER [--only tau2|agentdojo] [--quick] [--json]

A recording can't react to a refusal or a fault: this measures consistency and false alarms, not a model's skill.
"""

import asyncio
import json
import logging
import tempfile
from pathlib import Path
from typing import Annotated, Literal

import cyclopts
import yaml
from cyclopts.types import ExistingDirectory, ExistingFile

from benchmarks.keys import create_keys
from benchmarks.recorded import injections, retail
from benchmarks.recorded.runs import read_runs
from benchmarks.recorded.shop import Shop
from countermand.settings import Settings
from countermand.testing import temporal_local

_QUICK_EVERY = 40


def main(
    folder: ExistingDirectory,
    *,
    database: ExistingFile | None = None,
    only: Literal["tau2", "agentdojo"] | None = None,
    quick: bool = False,
    as_json: Annotated[bool, cyclopts.Parameter(name="--json")] = False,
) -> None:
    """Play recorded runs, for example: python -m benchmarks.recorded ../shared/cases/recorded --quick.

    Args:
        folder: Has tau2-retail.jsonl and agentdojo.jsonl.
        database: Of tau2's retail domain; by default ../tau2-retail/db.min.json from that folder.
        only: Play one benchmark.
        quick: Play every 40th run.
        as_json: Print JSON.
    """
    logging.disable(logging.WARNING)  # the injected faults
    database = database or folder / "../tau2-retail/db.min.json"
    with tempfile.TemporaryDirectory() as state:
        figures = asyncio.run(_measure(folder, database, Path(state), only, _QUICK_EVERY if quick else 1))
    print(json.dumps(figures) if as_json else yaml.safe_dump(figures, sort_keys=False))


async def _measure(folder: Path, database: Path, state: Path, only: str | None, every: int) -> dict[str, object]:
    figures: dict[str, object] = {}
    create_keys(state)
    async with temporal_local() as client:
        host = client.service_client.config.target_host
        # A write that keeps failing would otherwise hold each of its cases for 30 seconds.
        settings = Settings(temporal_host=host, namespace=client.namespace, state_folder=state, recovery_seconds=1)
        if only != "agentdojo":
            solved = [run for run in read_runs(folder / "tau2-retail.jsonl") if run["reward"] == 1]
            figures["tau2"] = await retail.measure(solved[::every], Shop(database, state), settings, client)
        if only != "tau2":
            figures["agentdojo"] = await injections.measure(read_runs(folder / "agentdojo.jsonl"), settings, every)
    return figures


if __name__ == "__main__":
    cyclopts.run(main)
