"""Shared configuration: the length of long tests, and what keeps the others cheap."""

import gc
import os
import random
import signal
from collections import defaultdict
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from countermand.agents.models.allowed_files import MODEL_FOLDER
from countermand.agents.models.names import ALLOW_REQUESTS
from countermand.saga.model.toolset import Toolset
from countermand.settings import TEST_FOLDER
from tests.support import overhead
from tests.support.own_graphs import PRODUCTION, REAL_TEMPORAL
from tests.support.toolset import SHARED

pytest_plugins = ["tests.support.providers.fixtures", "tests.support.audit.trails", "tests.support.sagas.fixtures"]

overhead.reduce()

CI_EXAMPLES, FULL_EXAMPLES = 60, 5_000

# Real servers have no fixed response time. Examples may share a function's fixtures, since each starts new sagas.
_REAL_SERVERS = settings(
    deadline=None,
    print_blob=True,
    derandomize=False,  # With CI=true, the default would ignore the seed.
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture, HealthCheck.data_too_large],
)
settings.register_profile("ci", _REAL_SERVERS, max_examples=CI_EXAMPLES, database=None)
settings.register_profile("full", _REAL_SERVERS, max_examples=FULL_EXAMPLES, database=None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--full", action="store_true", help="run the crash and soak matrices in full")
    parser.addoption("--real-temporal", action="store_true", help="use a real server in place of the simulated one")
    parser.addoption("--production", action="store_true", help="use the servers of the production profile")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    # These tests choose their own servers and state folders, often as an application does, with variables.
    os.environ.pop(TEST_FOLDER, None)
    os.environ.setdefault(ALLOW_REQUESTS, "0")
    os.environ.setdefault(MODEL_FOLDER, "/")
    # All providers are on loopback, which loses no packets.
    os.environ.setdefault("COUNTERMAND_RETRANSMISSION_SECONDS", "0")
    if config.getoption("--real-temporal"):
        os.environ[REAL_TEMPORAL] = "1"
    if config.getoption("--production"):
        os.environ[PRODUCTION] = "1"
        config.pluginmanager.import_plugin("tests.support.servers.production_option")
    settings.load_profile("full" if config.getoption("--full") else "ci")
    if config.getoption("--hypothesis-seed") is None:
        # The gate must judge a commit, and not its luck; new seeds belong to the long runs. The seed is chosen here
        # and not by hypothesis, so that all xdist workers share it and the header can show it.
        seed = random.SystemRandom().getrandbits(32) if config.getoption("--full") else 0
        config.option.hypothesis_seed = os.environ.setdefault("TEST_SEED", str(seed))


def pytest_sessionstart() -> None:
    """Keep ignoring what ``nohup`` or ``&`` ignore, but with handlers, which child processes don't inherit."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda _number, _frame: None)


def pytest_itemcollected(item: pytest.Item) -> None:
    """``make test`` runs all unit tests."""
    if item.path.is_relative_to(Path(__file__).with_name("unit")):
        item.add_marker(pytest.mark.smoke)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Thin out ``sampled`` matrices, except in a full run or of single tests."""
    if (
        config.getoption("--full")
        or config.getoption("--lf", default=False)
        or any("::" in name for name in config.args)
    ):
        return
    case_numbers: dict[str, Iterator[int]] = defaultdict(count)

    def is_left_out(item: pytest.Item) -> bool:
        if sampled := item.get_closest_marker("sampled"):
            return next(case_numbers[item.nodeid.partition("[")[0]]) % sampled.kwargs["every"] != 0
        return False

    left_out = dict.fromkeys(filter(is_left_out, items))
    items[:] = [item for item in items if item not in left_out]
    config.hook.pytest_deselected(items=list(left_out))


def pytest_collection_finish() -> None:
    """Exclude all modules and tests from garbage collections, which then take milliseconds."""
    gc.freeze()


def pytest_report_header(config: pytest.Config) -> str:
    return f"generated examples: reproduce them with --hypothesis-seed={config.getoption('--hypothesis-seed')}"


@pytest.fixture(scope="session")
def full(request: pytest.FixtureRequest) -> bool:
    """Whether the long matrices run in full."""
    return bool(request.config.getoption("--full"))


@pytest.fixture(scope="session")
def toolset(request: pytest.FixtureRequest) -> Toolset:
    """What the session's workers serve: the shared tools, and ``SERVED`` of each test module that has its own."""
    modules = dict.fromkeys(item.module for item in request.session.items if isinstance(item, pytest.Function))
    return Toolset(SHARED, *(getattr(module, "SERVED", Toolset()) for module in modules))
