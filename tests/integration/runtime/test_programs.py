"""Which programs run the embedded servers."""

import sys
from pathlib import Path

import pytest

from countermand.runtime.embedded import servers
from countermand.runtime.embedded.endpoints import EmbeddedError
from countermand.runtime.embedded.programs import Program, find_temporal, find_valkey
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

    assert find_temporal() == Program(path=temporal, version=(1, 31), origin="PATH")
    assert find_valkey() == Program(path=redis, version=(7, 0), origin="PATH")


@pytest.mark.parametrize(
    ("output", "problem"), [("temporal version 1.1.0 (Server 1.25.0)", "has 1.25"), ("usage", "reports no version")]
)
def test_an_unsuitable_program_is_passed_over_unless_it_is_configured(
    tmp_path: Path, output: str, problem: str
) -> None:
    unsuitable = write_program(tmp_path / "temporal", output)

    assert find_temporal().origin in {"conda-forge", "a third party's wheel"}
    with pytest.raises(EmbeddedError, match=rf"1.28 or newer is required .*{problem}\): set COUNTERMAND_TEMPORAL_PROG"):
        find_temporal(unsuitable)


def test_the_state_of_a_newer_server_is_never_opened(tmp_path: Path) -> None:
    newer = write_program(tmp_path / "newer", "temporal version 9.0.0 (Server 9.1.0)")
    assert servers.temporal(Settings(temporal_program=newer), servers.Ports(), tmp_path).command[0] == str(newer)

    with pytest.raises(EmbeddedError, match=r"version 9\.1 or newer is required to open the state in"):
        servers.temporal(Settings(), servers.Ports(), tmp_path)
