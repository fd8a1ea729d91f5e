"""Check that recorded sagas are paths of the model: ``python -m tests.protocol.check_history FILE...``.

A file comes from ``export_histories`` or ``temporal workflow show --output json``.
``COUNTERMAND_APP`` names its tools.
"""

import asyncio
import sys
from collections.abc import Iterable
from pathlib import Path

from temporalio.client import WorkflowHistory

from countermand.runtime.client import configured_converter
from countermand.saga.model.types import JSON_OBJECT
from countermand.settings import Settings
from countermand.tools.loading import load_tools
from tests.protocol.history import check_history
from tests.support.histories.files import load_histories


async def check_files(paths: Iterable[Path]) -> int:
    """Print a line for each history in the files; returns 1 if one of them is not a path of the model."""
    settings, code = Settings(), 0
    # Such a file is not encrypted, and nothing acts on what is read here.
    converter = configured_converter(settings.model_copy(update={"accept_plain_payloads": True}))
    tools = load_tools(settings.app)
    for history in (history for path in paths for history in _histories(path)):
        checked = await check_history(history.events, converter, tools)
        if checked.event is None:
            verdict = f"a path of the model, {checked.steps} steps"
        else:
            verdict, code = f"not a path of the model at event {checked.event}: {checked.message}", 1
        sys.stdout.write(f"{history.workflow_id}: {verdict}\n")
    return code


def _histories(path: Path) -> list[WorkflowHistory]:
    document = JSON_OBJECT.validate_json(path.read_bytes())
    if "events" in document:
        return [WorkflowHistory.from_json(path.stem, document)]
    return [run.as_history() for run in load_histories(path).runs]


if __name__ == "__main__":
    sys.exit(asyncio.run(check_files(map(Path, sys.argv[1:]))) if sys.argv[1:] else __doc__)
