"""Follows every page that has commands: the README, the guides and the examples."""

import asyncio
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from tests.support.reader import Reader
from tests.system.docs.terminal import commands_of, reader_with_servers
from tests.unit.docs.blocks import ROOT, Command, blocks_of, name_of, pages

BATCH_GUIDE = ROOT / "docs/guides/batches.md"


@pytest.fixture
async def reader(page: Path, tmp_path: Path, full: bool) -> AsyncGenerator[Reader]:
    async with reader_with_servers(page, tmp_path, full=full) as reader:
        yield reader


@pytest.mark.parametrize("page", [page for page in pages() if commands_of(page)], ids=name_of)
async def test_the_commands_print_what_the_page_shows(page: Path, reader: Reader) -> None:
    await reader.follow(page)


def save_the_files(reader: Reader, page: Path) -> None:
    for block in blocks_of(page):
        if block.file_name:
            reader.save(block.file_name, block.text)


@pytest.mark.parametrize("page", [BATCH_GUIDE], ids=name_of)
async def test_check_runs_no_tool_unless_somebody_has_agreed(page: Path, reader: Reader) -> None:
    save_the_files(reader, page)

    await reader.type(Command("countermand check app:agent -m flight", shown="…will really run…"))

    assert not await asyncio.to_thread((reader.folder / "agency.db").exists)


ONE_BOOKING = """
from countermand import Countermand, Principal, compensable

@compensable(undo=lambda _: None)
def book() -> None:
    'Book.'

sagas = Countermand(book, name="desk")
if __name__ == "__main__":
    with sagas.transaction(principal=Principal(user="ada")):
        book()
"""


# The embedded servers, which ``full`` would use, have a worker of their own.
@pytest.mark.parametrize("full", [False])
@pytest.mark.parametrize("page", [BATCH_GUIDE], ids=name_of)
async def test_a_revocation_without_a_worker_says_how_to_start_one(reader: Reader) -> None:
    reader.save("desk.py", ONE_BOOKING)
    await reader.type(Command("python desk.py", shown=""))
    await reader.type(Command("export COUNTERMAND_APP=desk:sagas", shown=""))

    await reader.type(Command("countermand saga revoke --user ada --last --yes &", shown="…'countermand worker …"))


@pytest.mark.parametrize("full", [True])
@pytest.mark.parametrize("page", [ROOT / "docs/guides/revoke.md"], ids=name_of)
async def test_on_the_embedded_servers_a_revocation_with_a_graph_needs_no_worker(page: Path, reader: Reader) -> None:
    save_the_files(reader, page)
    await reader.type(Command("python triage.py", shown="committed {1: 'Duplicate', 2: 'Slow search'}"))

    await reader.type(Command("countermand saga revoke --user ada --yes --graph app:agent", shown="…\n1 saga undone."))

    await reader.type(Command("python tracker.py", shown="{1: 'Checkout fails', 2: 'Slow search'}"))


WITH_A_REAL_MODEL = """
from app import book, sagas
from langchain.agents import create_agent

agent = sagas.wrap(create_agent("openai:smollm2", [book]))
"""


@pytest.mark.parametrize("page", [BATCH_GUIDE], ids=name_of)
async def test_a_run_of_a_guides_agent_with_a_real_model_replays(page: Path, reader: Reader) -> None:
    """SmolLM2-1.7B-Instruct, on llama.cpp, was asked for a flight, a hotel and a car."""
    bundle = Path(__file__).with_name("smollm2.json")
    save_the_files(reader, page)
    reader.save("real.py", WITH_A_REAL_MODEL)
    reader.save("test_it.py", f"def test_it(replay): replay('real:agent', {str(bundle)!r}, recorded=['*'])")

    await reader.type(Command("env -u OPENAI_API_KEY python -m pytest -q", shown="…1 passed in…"))

    assert not await asyncio.to_thread((reader.folder / "agency.db").exists)
