"""``countermand new-pack`` creates a pack whose tests pass, and that can be chatted with at once."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import Commands


def run(*program: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    clean = {name: value for name, value in os.environ.items() if not name.startswith("COUNTERMAND_")}
    return subprocess.run(
        [sys.executable, "-m", *program], cwd=cwd, env=clean, capture_output=True, text=True, timeout=240, check=False
    )


def test_a_new_pack_works_at_once(tmp_path: Path) -> None:
    created = run("countermand", "new-pack", "book-shop", cwd=tmp_path)
    pack = tmp_path / "book-shop"
    try:
        chat = run("countermand", "chat", "-m", "Lend me Dune", cwd=pack)
    finally:
        run("countermand", "down", cwd=pack)
    tests = run("pytest", "-q", cwd=pack)

    assert created.returncode == 0, created.stderr
    assert (chat.returncode, chat.stdout.strip()) == (0, "You have borrowed Dune."), chat.stderr
    assert tests.returncode == 0, tests.stdout + tests.stderr
    assert "4 passed" in tests.stdout
    assert not [path for path in pack.rglob("*.*") if path.is_file() and b"my_pack" in path.read_bytes()]


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("json", "Python already has a module 'json'"),
        ("Book Shop", "is not a pack's name"),
        ("../shop", "is not a pack's name"),
        ("taken", "taken already exists"),
    ],
)
async def test_a_name_that_cannot_be_used_is_reported(name: str, error: str, tmp_path: Path) -> None:
    (tmp_path / "taken").touch()

    ran = await Commands(tmp_path / "state").run("new-pack", name)

    assert ran.code == 2
    assert error in ran.err
    assert await asyncio.to_thread(os.listdir, tmp_path) == ["taken"]
