"""The testbed of the crash matrix, one per test process, and its journal."""

from collections.abc import AsyncGenerator, Generator
from pathlib import Path

import pytest

from tests.system.crash.cases import all_cases
from tests.system.crash.journal import Journal
from tests.system.crash.report import write_report
from tests.system.crash.testbed import CrashTestbed, start_testbed

BUILD = Path(__file__).parents[3] / "build"


@pytest.fixture(scope="package")
async def testbed(tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[CrashTestbed]:
    """Servers that can be killed."""
    async with start_testbed(tmp_path_factory.mktemp("crash") / "state") as testbed:
        yield testbed


@pytest.fixture(scope="package")
def journal(request: pytest.FixtureRequest, full: bool) -> Generator[Journal]:
    """The verdicts so far. After a full run, writes the report."""
    folder = request.config.cache.mkdir("crash-matrix") if full and request.config.cache else None
    journal = Journal(folder / "journal.jsonl" if folder else None)
    yield journal
    if len(journal.verdicts) == len(all_cases()):
        BUILD.mkdir(exist_ok=True)
        write_report(journal.verdicts, BUILD)
        journal.clear()
