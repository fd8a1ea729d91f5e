"""The two scripts that take an application's folder to compose.yaml."""

import json
import runpy
import sys
from pathlib import Path

import pytest

from tests.support.deployment import COMPOSITION, ROOT


@pytest.fixture(autouse=True)
def in_the_application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["script"])


def run(script: str, files: dict[str, str]) -> None:
    for name, content in files.items():
        Path(name).write_text(content, "utf-8")
    runpy.run_path(str(ROOT / "deploy" / script), run_name="__main__")


@pytest.mark.parametrize(
    ("files", "graph"),
    [
        ({"app.py": ""}, "app:agent"),
        ({"app.py": "", "langgraph.json": '{"graphs": {"trips": "./app.py:graph"}}'}, "trips"),
        ({"compose.countermand.yaml": "services: {}"}, ""),
    ],
)
def test_init_finds_the_graph_and_never_replaces_the_secrets(files: dict[str, str], graph: str) -> None:
    run("init.py", files)

    folder = Path("countermand-deploy")
    assert f"GRAPH='{graph}'" in (folder / ".env").read_text("utf-8").splitlines()
    assert {file.name for file in (folder / "secrets").iterdir()} == {*COMPOSITION["secrets"], "admin_token"}
    assert folder.stat().st_mode & 0o077 == 0
    with pytest.raises(SystemExit, match="not replaced"):
        run("init.py", {})


@pytest.mark.parametrize(
    ("files", "problem"),
    [({}, "no langgraph.json or app.py"), ({"langgraph.json": '{"graphs": {"a": 1, "b": 2}}'}, "a, b")],
)
def test_init_does_not_guess(files: dict[str, str], problem: str) -> None:
    with pytest.raises(SystemExit, match=problem):
        run("init.py", files)

    assert [file.name for file in Path().iterdir()] == [*files]


@pytest.mark.parametrize(
    ("files", "lines"),
    [
        ({}, []),
        ({"pyproject.toml": "[build-system]"}, ["-e HERE"]),
        ({"pyproject.toml": "[project]\ndependencies = ['stripe>=17']"}, ["stripe>=17"]),
        (
            {"requirements.txt": "", "langgraph.json": json.dumps({"dependencies": ["stripe", "."]})},
            ["stripe", "-r HERE/requirements.txt"],
        ),
    ],
)
def test_requirements(files: dict[str, str], lines: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    run("requirements_of.py", files)

    assert capsys.readouterr().out.replace(Path.cwd().as_uri(), "HERE").strip().splitlines() == lines
