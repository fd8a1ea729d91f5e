"""``countermand audit check-history``: check that sagas ran as the model of the protocol allows."""

import asyncio
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from pydantic import ValidationError
from temporalio.client import WorkflowHistory

from countermand.agents.team.loading import load_tools
from countermand.cli.options.sagas import SagaId, temporal_client
from countermand.cli.terminal.console import COMMITTED, ERROR, USAGE, CommandError, Json, print_json, stderr, stdout
from countermand.runtime.client import configured_converter
from countermand.saga.model.types import JSON_OBJECT
from countermand.settings import Settings
from countermand.testing.proofs.history import Checked
from countermand.testing.proofs.history import check_history as check
from countermand.testing.replay.bundle import load, record


async def check_history(
    *sagas: SagaId,
    file: Annotated[
        list[Path] | None,
        Parameter(help="A history exported by Temporal, or a bundle; can be repeated."),
    ] = None,
    json_output: Json = False,
) -> int:
    """Check histories; returns the exit code."""
    if not sagas and not file:
        raise CommandError("nothing to check: name a saga, or --file with an exported history", USAGE)
    settings = Settings()
    tools = load_tools(settings.tools)
    histories = [history for path in file or [] for history in await asyncio.to_thread(_read, path)]
    if sagas:
        async with temporal_client() as client:
            histories += [run.as_history() for saga in sagas for run in (await record(client, saga)).runs]

    converter = configured_converter(settings)
    checks = [(history.workflow_id, await check(history.events, converter, tools)) for history in histories]
    if json_output:
        print_json([{"workflow": workflow, **checked.model_dump(mode="json")} for workflow, checked in checks])
    else:
        for workflow, checked in checks:
            _print(workflow, checked)
    return COMMITTED if all(checked.event is None for _, checked in checks) else ERROR


def _print(workflow: str, checked: Checked) -> None:
    if checked.event is not None:
        line = f"{workflow}: not a path of the model at event {checked.event}: {checked.message}"
        stderr().print(line, style="red", soft_wrap=True)
    elif checked.steps == 0:
        stdout().print(f"{workflow}: no calls with effects", soft_wrap=True)
    else:
        stdout().print(f"{workflow}: a path of the model, {checked.steps} steps", soft_wrap=True)


def _read(path: Path) -> list[WorkflowHistory]:
    """The histories in a bundle, or the one that Temporal's command line or web page exported."""
    try:
        document = JSON_OBJECT.validate_json(path.read_bytes())
        if "events" in document:
            return [WorkflowHistory.from_json(path.stem, document)]
    except OSError as error:
        raise CommandError(f"--file {path}: {error.strerror}", USAGE) from error
    except (ValidationError, ValueError) as error:
        raise CommandError(
            f"--file {path}: not a history: export it with 'temporal workflow show --output json'", USAGE
        ) from error
    return [run.as_history() for run in load(path).runs]
