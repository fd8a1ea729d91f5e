"""The releases that the current code must continue: each published one, and a new recording of the code itself."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.compatibility.deployment import DATABASES
from tests.integration.compatibility.frozen import RELEASES


@pytest.fixture(scope="session")
def current_release(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Path:
    """What ``make freeze`` would write today. This keeps the recorder working between releases."""
    folder = tmp_path_factory.mktemp("releases") / "current"
    command = [sys.executable, "-m", "tests.integration.compatibility.record", folder]
    subprocess.run(command, cwd=pytestconfig.rootpath, check=True)
    return folder


@pytest.fixture(
    scope="session",
    params=[pytest.param(None, id="current"), *(pytest.param(path, id=path.name) for path in RELEASES)],
)
def release(request: pytest.FixtureRequest) -> Path:
    return request.param or request.getfixturevalue("current_release")


@pytest.fixture(scope="session", params=DATABASES)
def state(release: Path, request: pytest.FixtureRequest) -> Path:
    """What a release has stored with one kind of database, which is the folder's name."""
    return release / request.param


def pytest_itemcollected(item: pytest.Item) -> None:
    """The gate continues the open work of the newest release, on SQLite."""
    chosen = item.callspec.params if hasattr(item, "callspec") else {}
    if item.path.name == "test_open_sagas.py" and chosen == {"release": RELEASES[-1], "state": "sqlite"}:
        item.add_marker(pytest.mark.gate)
