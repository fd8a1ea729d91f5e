"""The commands in an environment that has everything except the demo."""

import json
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.support.commands import Commands


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The interpreter of an environment with links to all installed packages and programs but the demo."""
    folder = tmp_path_factory.mktemp("environment")
    venv.create(folder, symlinks=True)
    for name in ("purelib", "scripts"):
        ours = Path(sysconfig.get_path(name))
        theirs = folder / ours.relative_to(sys.prefix)
        for path in ours.iterdir():
            if "order_desk" not in path.name and not (theirs / path.name).exists():
                (theirs / path.name).symlink_to(path)
    return str(folder / "bin" / "python")


@pytest.fixture
def commands(python: str, tmp_path: Path) -> Commands:
    return Commands(tmp_path / "state", python=python, cold=True)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("command", ["chat", "web", "batch run -"])
async def test_a_command_without_an_agent_says_how_to_name_a_graph(commands: Commands, command: str) -> None:
    ran = await commands.run(*command.split())

    assert (ran.code, ran.out) == (2, "")
    assert ran.err == "error: there is no agent: name your graph with --graph app:agent\n"
    assert not commands.folder.exists()


async def test_the_embedded_servers_have_no_world(commands: Commands) -> None:
    async with commands.up() as running:
        servers = running.servers()
        shown = [await commands.run(*words.split()) for words in ("up --json", "up", "up --help", "--help", "doctor")]

    assert [ran.code for ran in shown] == [0] * len(shown), shown
    assert json.loads(shown[0].out)["endpoints"]["embedded"]
    assert [command for command in servers.values() if "world serve" in command] == []
    printed = "".join(ran.out + ran.err for ran in shown)
    assert "world" not in printed.lower()
