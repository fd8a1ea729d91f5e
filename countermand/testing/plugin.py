"""pytest fixtures: real servers for tests of agents, tools and sagas.

pytest loads this module for every project in the environment. So it only sets one variable, and nothing is imported or
started until a test needs it.
"""

# ruff: noqa: PLC0415 - see above

import atexit
import os
import shutil
import tempfile
import uuid
from collections.abc import Callable, Generator
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, cast

import pytest

if TYPE_CHECKING:
    from countermand.agents.models.scripted import ScriptStep
    from countermand.application.client import Countermand
    from countermand.saga.model.toolset import Toolset


_NOTE = "countermand"


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    """Keep tests from the application's own servers, before a ``conftest.py`` can import that application.

    A test that runs a declared effect without the fixture ``sagas`` gets embedded servers in a temporary folder.
    """
    folder = Path(tempfile.gettempdir(), f"countermand-{uuid.uuid4().hex[:12]}")
    os.environ["COUNTERMAND_TEST_FOLDER"] = str(folder)
    atexit.register(shutil.rmtree, folder, ignore_errors=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--record-again``."""
    parser.getgroup("countermand").addoption(
        "--record-again", action="store_true", help="record the bundles of 'replay' again, with the real models"
    )


def pytest_terminal_summary(terminalreporter: Any) -> None:  # noqa: ANN401 - its class is private before pytest 8.4
    """Say what the replays have not tested, and which bundles they have changed."""
    passed: list[pytest.TestReport] = terminalreporter.getreports("passed")
    notes = {f"{test.fspath}: {note}" for test in passed for name, note in test.user_properties if name == _NOTE}
    for note in sorted(notes):
        terminalreporter.write_line(note, yellow=True)


@pytest.fixture
def replay(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Runs a graph against a bundle whose path is relative to the test's file; see ``replay_bundle``."""
    from countermand.testing.replay.run import replay_bundle

    def run(graph: Any, bundle: str | Path, **options: Any) -> None:  # noqa: ANN401 - as in replay_bundle
        __tracebackhide__ = True
        try:
            report = replay_bundle(
                graph, request.path.parent / bundle, record=request.config.option.record_again, **options
            )
        except AssertionError as difference:
            # Without the frames of the threads in between.
            raise AssertionError(*difference.args) from difference.__cause__
        # Unlike a warning, a property fails no test under ``-W error``. It also reaches xdist's main process.
        cast("Any", request).node.user_properties.extend((_NOTE, note) for note in report.notes)

    return run


@pytest.fixture
def _offline_models() -> Generator[None]:
    """Block requests to real models unless the variable allows them, and allow scripts in any folder."""
    from countermand.agents.models.allowed_files import MODEL_FOLDER
    from countermand.agents.models.names import ALLOW_REQUESTS

    with pytest.MonkeyPatch.context() as variables:
        for name, default in ((ALLOW_REQUESTS, "0"), (MODEL_FOLDER, "/")):
            variables.setenv(name, os.environ.get(name, default))
        yield


@pytest.fixture(scope="session")
def toolset() -> Toolset:
    """The tools to serve: those of ``COUNTERMAND_APP``, unless your ``conftest.py`` overrides it."""
    from countermand.settings import Settings
    from countermand.tools.loading import load_tools

    return load_tools(Settings().app)


@pytest.fixture
def sagas(request: pytest.FixtureRequest, _offline_models: None) -> Generator[Countermand]:
    """The ``Countermand`` that the test's file imports, ``isolated`` for this test; or else one with the ``toolset``.

    The file may import the object, a graph that it has wrapped, or a module with one of these.
    """
    from countermand.application.client import Countermand
    from countermand.testing.isolation import isolated

    imported = _applications_imported_by(cast("Any", request).module)
    if len(imported) > 1:
        pytest.fail("this file imports several Countermand objects: choose one, 'with isolated(...):'", pytrace=False)
    application = imported.pop() if imported else Countermand(request.getfixturevalue("toolset"))
    with isolated(application):
        yield application


def _applications_imported_by(test_module: ModuleType) -> set[Countermand]:
    """Find the ``Countermand`` objects and the wrapped graphs in a test's module, and in the modules it imports."""
    from countermand.agents.langgraph.wrap import wrapping_of
    from countermand.application.client import Countermand

    values: list[object] = list(vars(test_module).values())
    for imported in vars(test_module).values():
        if isinstance(imported, ModuleType):
            values.extend(vars(imported).values())

    applications: set[Countermand] = set()
    for value in values:
        wrapping = wrapping_of(value)
        candidate = wrapping.application if wrapping else value
        if isinstance(candidate, Countermand):
            applications.add(candidate)
    return applications


@pytest.fixture
def script(tmp_path: Path, _offline_models: None) -> Callable[..., str]:
    """Writes a script of ``ScriptStep`` and returns the name of the model that follows it: ``script:PATH``."""
    import yaml

    def write(*steps: ScriptStep) -> str:
        path = tmp_path / f"script-{uuid.uuid4().hex[:8]}.yaml"
        path.write_text(yaml.safe_dump([step.model_dump(mode="json") for step in steps]), "utf-8")
        return f"script:{path}"

    return write
