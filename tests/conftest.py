"""Shared configuration: tests that need the shared cases, and the length of long tests."""

import gc
import os
import random
from collections.abc import AsyncGenerator, Generator
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings

from countermand.demo.client import providers_at
from countermand.testing.worlds import WorldUnderTest
from tests.support import ast_parse
from tests.support.shared_cases import FOLDER

pytest_plugins = ["tests.support.audit_trails", "tests.support.saga_fixtures"]

ast_parse.make_safe_in_threads()

CI_EXAMPLES, FULL_EXAMPLES = 60, 5_000

# Real servers have no fixed response time. Examples may share a function's fixtures, since each starts new sagas.
_REAL_SERVERS = settings(
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture, HealthCheck.data_too_large],
)
settings.register_profile("ci", _REAL_SERVERS, max_examples=CI_EXAMPLES, database=None)
settings.register_profile("full", _REAL_SERVERS, max_examples=FULL_EXAMPLES, database=None)

TESTS = Path(__file__).parent


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--full", action="store_true", help="run the crash and soak matrices in full")


def pytest_xdist_auto_num_workers() -> int:
    """One process more than there are cores, because tests often wait for servers; at most 4, each has its own."""
    return min(4, (os.cpu_count() or 1) + 1)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    settings.load_profile("full" if config.getoption("--full") else "ci")
    if config.getoption("--hypothesis-seed") is None:
        # Chosen here and not by hypothesis, so that all xdist workers share it and the header can show it.
        config.option.hypothesis_seed = str(random.SystemRandom().getrandbits(32))


def pytest_collection_finish() -> None:
    """Exclude all modules and tests from garbage collections, which then take milliseconds."""
    gc.collect()
    gc.freeze()


def pytest_report_header(config: pytest.Config) -> str:
    return f"generated examples: reproduce them with --hypothesis-seed={config.getoption('--hypothesis-seed')}"


def pytest_sessionstart() -> None:
    if os.environ.get("CI") == "true" and not FOLDER.is_dir():
        raise pytest.UsageError(f"CI runs all tests, but {FOLDER} does not exist: set SHARED_CASES")


def _needs_cases(path: Path) -> bool:
    return "from tests.support.shared_cases import" in path.read_text("utf-8")


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    skipped = collection_path.match("test_*.py") and not FOLDER.is_dir() and _needs_cases(collection_path)
    return True if skipped else None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    # Computed here, since with xdist another process collects the tests.
    if not FOLDER.is_dir():
        skipped = sorted(path.relative_to(TESTS) for path in TESTS.rglob("test_*.py") if _needs_cases(path))
        terminalreporter.section(f"{len(skipped)} modules skipped", red=True)
        terminalreporter.write_line(f"{FOLDER} does not exist: set SHARED_CASES to the folder of shared cases.")
        terminalreporter.write_line(" ".join(map(str, skipped)))


@pytest.fixture(autouse=True)
def _without_logs_of_commands() -> Generator[None]:
    """A command that a test runs in this process sends all later logs to the stream of that test."""
    yield
    structlog.reset_defaults()


@pytest.fixture(scope="session")
def full(request: pytest.FixtureRequest) -> bool:
    """Whether the long matrices run in full."""
    return bool(request.config.getoption("--full"))


@pytest.fixture
async def providers(world: WorldUnderTest) -> AsyncGenerator[None]:
    """Connect tools that a test calls directly to the world."""
    async with providers_at(world.url):
        yield
