"""The presets of the real memory and git servers, judged by their files."""

import json
import subprocess
from pathlib import Path
from random import Random

import pytest

from tests.support.mcp.gateways import Gateway, Mcp, call, text_of
from tests.support.programs import GIT


def graph(home: Path) -> list[str]:
    entries = [json.loads(line) for line in (home / "memory.jsonl").read_text().splitlines()]
    return sorted(repr({**entry, "observations": sorted(entry.get("observations", ()))}) for entry in entries)


def calls_about(name: str, other: str, texts: list[str]) -> dict[str, dict[str, object]]:
    relations: dict[str, object] = {"relations": [{"from": name, "to": other, "relationType": "knows"}]}
    return {
        "create_entities": {"entities": [{"name": name, "entityType": other, "observations": texts}]},
        "add_observations": {"observations": [{"entityName": name, "contents": texts}]},
        "create_relations": relations,
        "delete_observations": {"deletions": [{"entityName": name, "observations": texts}]},
        "delete_relations": relations,
        "delete_entities": {"entityNames": [name]},
    }


async def test_an_abort_restores_the_graph(client: Mcp, home: Path, full: bool, pytestconfig: pytest.Config) -> None:
    random = Random(pytestconfig.getoption("--hypothesis-seed"))  # noqa: S311 - test data
    for tool, args in [*calls_about("a", "b", ["x", "x", "y"]).items()][:3]:
        assert not (await client.call_tool_mcp(tool, args)).is_error
    before = graph(home)
    for _ in range(40 if full else 2):
        await call(client, "begin")
        for tool in random.sample([*calls_about("", "", [])] * 2, 12):
            args = calls_about(random.choice("ab"), random.choice("ab"), random.choices("xyz", k=2))[tool]
            result = await client.call_tool_mcp(tool, args)
            assert not result.is_error or "not found" in text_of(result)

        assert not (await call(client, "abort")).is_error
        assert graph(home) == before


async def test_an_entity_that_another_client_has_added_to_stays(gateway: Gateway, client: Mcp, home: Path) -> None:
    await call(client, "begin")
    await client.call_tool_mcp("create_entities", calls_about("ada", "person", [])["create_entities"])
    async with gateway.connect() as other:
        await other.call_tool_mcp("add_observations", calls_about("ada", "", ["counts"])["add_observations"])
    before = graph(home)

    assert "nothing was restored" in text_of(await call(client, "abort"))
    assert graph(home) == before


def git(folder: Path, command: str) -> str:
    program = [GIT.require(), "-c", "user.name=t", "-c", "user.email=t@example.com", *command.split()]
    return subprocess.check_output(program, cwd=folder, text=True)


@pytest.fixture
def repository(folder: Path) -> Path:
    for name in "abc":
        (folder / name).write_text(name)
    for command in ("init -qb main", "add a", "commit -qm first", "branch topic"):
        git(folder, command)
    return folder


async def test_a_checkout_and_a_first_add_are_undone(client: Mcp, repository: Path) -> None:
    before = git(repository, "status -sb")
    await call(client, "begin")
    await call(client, "git_checkout", repo_path=str(repository), branch_name="topic")
    await call(client, "git_add", repo_path=str(repository), files=["b"])

    second = await call(client, "git_add", repo_path=str(repository), files=["c"])

    assert "other changes are staged" in text_of(second)
    assert git(repository, "status -sb") == "## topic\nA  b\n?? c\n"
    await call(client, "abort")
    assert git(repository, "status -sb") == before


@pytest.mark.parametrize("meanwhile", ["add c", "commit -qm second"])
async def test_what_a_person_did_to_the_index_is_a_conflict(client: Mcp, repository: Path, meanwhile: str) -> None:
    await call(client, "git_add", repo_path=str(repository), files=["b"])
    git(repository, meanwhile)
    before = git(repository, "status -sb")

    assert "nothing was restored" in text_of(await call(client, "undo_last"))
    assert git(repository, "status -sb") == before
