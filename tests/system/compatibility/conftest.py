"""The releases that the current code must continue: each published one, and a new recording of the code itself."""

import subprocess
import sys
from pathlib import Path

import pytest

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
