"""Which programs run the embedded servers."""

import sys
from pathlib import Path

import pytest

from countermand.runtime.embedded import servers
from countermand.runtime.embedded.endpoints import EmbeddedServerError
from countermand.runtime.embedded.programs import ServerBinary, find_temporal, find_valkey
from countermand.settings import Settings


@pytest.fixture(autouse=True)
def _activated_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{tmp_path}")


def write_program(path: Path, output: str) -> Path:
    path.write_text(f"#!/bin/sh\necho '{output}'\n")
    path.chmod(0o700)
    return path


def test_programs_on_the_path_come_first_and_are_judged_by_the_servers_version(tmp_path: Path) -> None:
    temporal = write_program(tmp_path / "temporal", "temporal version 0.0.0-DEV (Server 1.31.0, UI 2.49.1)")
    redis = write_program(tmp_path / "redis-server", "Redis server v=7.0.15 sha=00000000:0")

    assert find_temporal() == ServerBinary(path=temporal, version=(1, 31), origin="PATH")
    assert find_valkey() == ServerBinary(path=redis, version=(7, 0), origin="PATH")


@pytest.mark.parametrize("output", ["temporal version 1.1.0 (Server 1.25.0)", "usage"])
def test_an_unsuitable_program_is_passed_over(tmp_path: Path, output: str) -> None:
    write_program(tmp_path / "temporal", output)

    assert find_temporal().origin in {"conda-forge", "a third party's wheel"}


def test_the_state_of_a_newer_server_is_never_opened(tmp_path: Path) -> None:
    program = write_program(tmp_path / "temporal", "temporal version 9.0.0 (Server 9.1.0)")
    assert str(program) in servers.temporal(Settings(), servers.ServerPorts(), tmp_path).command
    write_program(program, "temporal version 1.6.0 (Server 1.31.0)")

    with pytest.raises(
        EmbeddedServerError, match=r"9\.1 or newer is required to open the state in .*temporal has 1\.31"
    ):
        servers.temporal(Settings(), servers.ServerPorts(), tmp_path)
