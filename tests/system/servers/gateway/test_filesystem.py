"""Through the real filesystem server, a change is restored exactly, refused, or reported as a conflict."""

import asyncio
from collections import Counter
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest

from countermand import SagaReport, SagaState
from countermand.servers.gateway.config import load_config
from tests.support.commands import Commands
from tests.support.mcp.gateways import Gateway, Mcp, call, text_of
from tests.support.programs import MCP_FILESYSTEM, MCP_GIT, MCP_MEMORY, Program

CONTENTS = [
    b"",
    b"old\n",
    b"old\r\nlines\r\n\0",
    "\ufeffold é 🎉 \ufffd".encode(),
    "old café".encode("latin-1"),
    "old".encode("utf-16"),
    b"\x89PNG\xff old",
    b"old" + b"x" * 200_000,
    b"old" + b"\x01" * 200_000,
    b"old" + b"x" * 2_000_000,
]
FILES = ["a.txt", "b.png", "sub/c"]
NEW = ["new", "sub/new", "made", "made/d"]


def hashes(folder: Path) -> dict[Path, str]:
    return {path: sha256(path.read_bytes()).hexdigest() if path.is_file() else "" for path in folder.rglob("*")}


def random_call(random: Random, folder: Path) -> tuple[str, dict[str, object]]:
    path, other = (str(folder / random.choice(names)) for names in (FILES * 3 + NEW + ["sub"], FILES + NEW * 3))
    calls: dict[str, dict[str, object]] = {
        "write_file": {"path": path, "content": random.choice(["", "new\r\n", "old ü", "y" * 300_000])},
        "edit_file": {"path": path, "edits": [{"oldText": "old", "newText": "new"}], "dryRun": random.random() < 0.1},
        "move_file": {"source": path, "destination": other},
        "create_directory": {"path": other},
    }
    return random.choices([*calls.items()], [3, 2, 2, 1])[0]


async def abort_random_edits(client: Mcp, folder: Path, seed: str) -> SagaState:
    random = Random(seed)  # noqa: S311 - test data
    (folder / "sub").mkdir(parents=True)
    for name in FILES:
        (folder / name).write_bytes(random.choice(CONTENTS + CONTENTS[:4]))
    expected = hashes(folder)
    await call(client, "begin")
    for _ in range(5):
        before = hashes(folder)
        if (await client.call_tool_mcp(*random_call(random, folder))).is_error:
            assert hashes(folder) == before, seed
    by_person = ""
    if random.random() < 0.4:
        edited = random.choice(sorted(path for path, content in hashes(folder).items() if content))
        edited.write_bytes(edited.read_bytes() + b"\xe9 added by a person")
        by_person = hashes(folder)[edited]

    report = SagaReport.model_validate((await call(client, "abort")).structured_content)

    state, now = report.state, hashes(folder)
    theirs = {path: content for path, content in now.items() if content and content == by_person}
    assert len(theirs) == bool(by_person), seed
    if state is SagaState.COMPENSATED:
        assert (now, now.keys()) == (expected | theirs, expected.keys()), seed
    else:
        assert (state, bool(by_person)) == (SagaState.NEEDS_ATTENTION, True), (
            f"{seed}: {report.cause} {report.residuals}"
        )
    return state


@pytest.mark.timeout(1800)
async def test_an_abort_loses_no_byte(client: Mcp, folder: Path, full: bool, pytestconfig: pytest.Config) -> None:
    seed, rounds = pytestconfig.getoption("--hypothesis-seed"), 100 if full else 10

    states = Counter([await abort_random_edits(client, folder / str(no), f"{seed}/{no}") for no in range(rounds)])

    assert states[SagaState.COMPENSATED], states


async def test_parallel_edits_and_new_files_are_undone_and_a_failed_edit_ends_nothing(
    client: Mcp, folder: Path
) -> None:
    file = folder / "list"
    file.write_bytes(b"a\r\nb\r\n")
    before = hashes(folder)
    await call(client, "begin")

    await asyncio.gather(
        *(call(client, "edit_file", path=str(file), edits=[{"oldText": old, "newText": "x"}]) for old in "azb")
    )
    await call(client, "create_directory", path=f"{folder}/sub")
    await call(client, "write_file", path=f"{folder}/sub/new", content="new")
    await call(client, "move_file", source=str(file), destination=f"{folder}/sub/list")
    assert [(folder / "sub" / name).read_bytes() for name in ("list", "new")] == [b"x\nx\n", b"new"]
    await call(client, "abort")

    assert hashes(folder) == before


async def test_a_symbolic_link_misleads_no_move_and_no_undo(client: Mcp, folder: Path) -> None:
    for release in ("v1", "v2"):
        (folder / release).mkdir()
        (folder / release / "config").write_text("old")
    (folder / "current").symlink_to("v1")
    (folder / "config").symlink_to("v1/config")
    (folder / "e\u0301").touch()
    before = hashes(folder)
    await call(client, "begin")

    for alias in ("current", "config", "\u00e9"):
        refusal = await call(client, "move_file", source=f"{folder}/{alias}", destination=f"{folder}/moved")
        assert "symbolic link" in text_of(refusal)
    assert hashes(folder) == before
    await call(client, "write_file", path=f"{folder}/current/config", content="new")
    (folder / "current").unlink()
    (folder / "current").symlink_to("v2")

    assert (await call(client, "abort")).is_error
    assert [(folder / release / "config").read_text() for release in ("v1", "v2")] == ["new", "old"]


async def test_a_binary_file_is_overwritten_only_if_a_person_agrees(
    gateway: Gateway, client: Mcp, folder: Path
) -> None:
    logo, questions = folder / "logo.png", list[str]()
    logo.write_bytes(b"\x89PNG\xff")

    async def agree(question: str, *_: object) -> bool:
        questions.append(question)
        return True

    assert "logo.png is not UTF-8" in text_of(await call(client, "write_file", path=str(logo), content="oops"))
    assert logo.read_bytes() == b"\x89PNG\xff"
    async with gateway.connect(elicitation_handler=agree) as asked:
        await call(asked, "begin")
        await call(asked, "write_file", path=str(logo), content="oops")
        aborted = await call(asked, "abort")

    assert "is not UTF-8. All earlier steps become final" in questions[0]
    assert (aborted.is_error, logo.read_bytes()) == (True, b"oops")


async def test_each_client_works_and_is_undone_in_its_own_roots(gateway: Gateway, tmp_path: Path) -> None:
    readmes = [tmp_path / project / "README" for project in ("one", "two")]
    for readme in readmes:
        readme.parent.mkdir()
        readme.write_text("old")
    one, two = (gateway.connect(roots=[readme.parent.as_uri()]) for readme in readmes)
    async with one as first, two as second:
        await call(first, "write_file", path="README", content="one")
        await call(second, "write_file", path="README", content="two")
        assert [readme.read_text() for readme in readmes] == ["one", "two"]
        await call(first, "undo_last")

    assert [readme.read_text() for readme in readmes] == ["old", "two"]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("preset", "server"), [("filesystem", MCP_FILESYSTEM), ("memory", MCP_MEMORY), ("git", MCP_GIT)]
)
async def test_suggest_chooses_the_preset(preset: str, server: Program, tmp_path: Path) -> None:
    command = [str(server.require()), *(["."] if preset == "filesystem" else [])]
    suggested = await Commands(tmp_path / "state").run("gateway", "suggest", *command)
    (tmp_path / "gateway.yaml").write_text(suggested.out)

    assert load_config(tmp_path / "gateway.yaml").servers[preset].preset == preset
