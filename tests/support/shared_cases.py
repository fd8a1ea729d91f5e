"""External test cases, which are not part of the repository."""

import json
import os
from pathlib import Path

import pytest
from pydantic import JsonValue

__tracebackhide__ = True  # A skip is reported with the file of the test, not with this one.

FOLDER = Path(os.environ.get("SHARED_CASES") or Path(__file__).parents[3] / "shared" / "cases")


def shared_folder() -> Path:
    """Their folder. Without it, the calling test is skipped, or the module that is being imported."""
    if not FOLDER.is_dir():
        pytest.skip(f"{FOLDER} does not exist: set SHARED_CASES to the folder of shared cases", allow_module_level=True)
    return FOLDER


def read_json(name: str) -> JsonValue:
    """Read a JSON file, by its path in the folder."""
    return json.loads((shared_folder() / name).read_text())


def read_lines(name: str) -> list[dict[str, JsonValue]]:
    """Read a JSON Lines file, by its path in the folder."""
    return [json.loads(line) for line in (shared_folder() / name).read_text().splitlines() if line.strip()]
