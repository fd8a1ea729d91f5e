"""pytest in a project that has only installed the package, on a machine whose variables name production."""

import os
import socket
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from countermand import Call, Countermand, Settings, compensable
from countermand.testing import isolated

APP = '''
from countermand import Countermand, compensable

BOOKED = []


@compensable(undo=lambda call: BOOKED.remove(call.result), refusals=())
def book(item: str) -> str:
    """Book an item."""
    BOOKED.append(item)
    return item


sagas = Countermand(book, name="shop")


def order():
    BOOKED.clear()
    with sagas.transaction(idempotency_key="the same in every test"):
        book("flight")
    return BOOKED
'''

TESTS = """
import pytest

import app


@pytest.mark.parametrize("repeat", [1, 2])
def test_sync(sagas, repeat):
    assert (sagas, app.order()) == (app.sagas, ["flight"])


def test_without_the_fixture(monkeypatch):
    monkeypatch.delenv("COUNTERMAND_AUDIT_KEY")
    assert app.order() == ["flight"]


async def use(sagas):
    async with sagas.transaction():
        app.book("car")
    async with sagas.transaction() as saga:
        await app.book.ainvoke({"item": "hotel"})
    report = await sagas.areport(saga.id)
    assert (report.state, app.BOOKED[-2:]) == ("committed", ["car", "hotel"])


@pytest.mark.asyncio
async def test_asyncio(sagas):
    await use(sagas)


@pytest.mark.asyncio(loop_scope="module")
async def test_asyncio_on_a_shared_loop(sagas):
    await use(sagas)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_anyio(sagas, anyio_backend):
    await use(sagas)
"""

UNRELATED = """
import os
import sys


def test_unrelated(request):
    assert request.config.pluginmanager.has_plugin("countermand.testing.plugin")
    assert not {"temporalio", "pydantic", "yaml", "langchain_core"} & sys.modules.keys()
    assert [name for name in os.environ if name.startswith("COUNTERMAND_")] == ["COUNTERMAND_TEST_FOLDER"]
    assert not os.path.exists(os.environ["COUNTERMAND_TEST_FOLDER"])
"""


@pytest.fixture
def production(tmp_path: Path) -> Generator[dict[str, str]]:
    """The variables of servers and of a state folder that nothing may touch."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        yield {
            "COUNTERMAND_TEMPORAL_HOST": address,
            "COUNTERMAND_REDIS_URL": f"redis://{address}",
            "COUNTERMAND_STATE_FOLDER": str(tmp_path / "production"),
            "COUNTERMAND_AUDIT_DATABASE": str(tmp_path / "production"),
            "COUNTERMAND_AUDIT_KEY": "the key of production",
            "TEMPORAL_ADDRESS": address,
            "TEMPORAL_API_KEY": "the key of production",
        }
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert not (tmp_path / "production").exists()


def run_pytest(folder: Path, tests: str, *options: str, **variables: str) -> str:
    (folder / "app.py").write_text(APP)
    (folder / "test_app.py").write_text(tests)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("COUNTERMAND", "PYTEST"))}
    program = [sys.executable, "-m", "pytest", "-q", *options]
    ran = subprocess.run(
        program, cwd=folder, env=environment | variables, capture_output=True, text=True, timeout=200, check=False
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


@pytest.mark.nightly
def test_sync_and_async_tests_get_private_servers(tmp_path: Path, production: dict[str, str]) -> None:
    assert "6 passed" in run_pytest(tmp_path, TESTS, "-n1", COUNTERMAND_APP="app:sagas", **production)


def test_an_unrelated_test_pays_nothing_and_needs_no_async_plugin(tmp_path: Path) -> None:
    (tmp_path / "pytest_asyncio.py").write_text("raise ImportError")

    assert "1 passed" in run_pytest(tmp_path, UNRELATED, "-pno:asyncio", "-pno:langsmith_plugin")


async def test_isolated_works_in_a_running_loop_and_restores_the_settings(
    production: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    held: list[str] = []

    def release(call: Call[str]) -> None:
        held.remove(call.result)

    @compensable(undo=release, refusals=())
    async def hold_seat(seat: str) -> str:
        """Hold a seat."""
        held.append(seat)
        return seat

    for name, value in production.items():
        monkeypatch.setenv(name, value)
    sagas = Countermand(settings=(own := Settings(recovery_seconds=7)))

    with isolated(sagas):
        private = sagas.settings
        async with sagas.transaction():
            await hold_seat("1A")

    assert (held, private.recovery_seconds, private.state_folder.exists()) == (["1A"], 7, False)
    assert sagas.settings is own
    assert production.items() <= os.environ.items()
