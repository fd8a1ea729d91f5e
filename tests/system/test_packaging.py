"""Every kind of install contains the whole package and only the import name ``countermand``."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path
from zipfile import ZipFile

import pytest

ROOT = Path(__file__).parents[2]
IMPORTS = """
import importlib, json, pathlib
rooms = ["agents", "saga", "tools", "cache", "testing", "cli", "runtime"]
found = [importlib.import_module(f"countermand.{room}") for room in rooms]
print(json.dumps([str(pathlib.Path(module.__file__).parent) for module in found]))
"""


def run(*arguments: str | Path, path: Path | None = None, cwd: Path) -> str:
    environment = {**os.environ, "PYTHONPATH": str(path or ""), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    program = [sys.executable, *arguments]
    ran = subprocess.run(program, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def contents(wheel: Path) -> dict[str, str]:
    """SHA-256 of every file of the package in a wheel."""
    with ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if name.startswith("countermand/")]
        return {name: hashlib.sha256(archive.read(name)).hexdigest() for name in names}


def in_tree() -> dict[str, str]:
    """SHA-256 of every file of the package in the source tree, read through the links."""
    files: dict[str, str] = {}
    for folder, folders, names in os.walk(ROOT / "countermand", followlinks=True):
        folders[:] = [name for name in folders if name != "__pycache__"]
        for path in (Path(folder) / name for name in names):
            files[path.relative_to(ROOT).as_posix()] = hashlib.sha256(path.read_bytes()).hexdigest()
    return files


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """A wheel built from the tree, and one built from the sdist."""
    out = tmp_path_factory.mktemp("dist")
    build = ["-m", "build", "--no-isolation", "--outdir"]
    run(*build, out / "sdist", ROOT, cwd=out)
    run(*build, out / "tree", "--wheel", ROOT, cwd=out)
    return {kind: next((out / kind).glob("*.whl")) for kind in ("sdist", "tree")}


@pytest.mark.parametrize("kind", ["sdist", "tree"])
def test_a_wheel_contains_exactly_the_package(wheels: dict[str, Path], kind: str) -> None:
    assert contents(wheels[kind]) == in_tree()


@pytest.mark.parametrize("target", ["--wheel", "--sdist"])
def test_a_checkout_without_symlinks_does_not_build(tmp_path: Path, target: str) -> None:
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    package = tmp_path / "countermand"
    package.mkdir()
    (package / "__init__.py").touch()
    for link in ("agents", "cache", "saga", "tools"):
        (package / link).write_text(f"../{link}")

    with pytest.raises(AssertionError, match="countermand/agents is not a link"):
        run("-m", "build", "--no-isolation", target, cwd=tmp_path)

    assert list(tmp_path.glob("dist/*")) == []


def test_the_editable_install_is_this_tree(tmp_path: Path) -> None:
    direct = json.loads(distribution("countermand").read_text("direct_url.json") or "{}")

    assert direct["dir_info"] == {"editable": True}
    assert json.loads(run("-c", IMPORTS, cwd=tmp_path))[0] == str(ROOT / "countermand" / "agents")


def test_it_installs_alongside_openai_agents(wheels: dict[str, Path], tmp_path: Path) -> None:
    site = tmp_path / "site"
    install = ["-m", "pip", "install", "--quiet", "--no-compile", "--no-deps", "--target", site]
    run(*install, "--no-index", wheels["sdist"], cwd=tmp_path)
    run(*install, "--require-hashes", "-r", ROOT / "requirements" / "beside.txt", cwd=tmp_path)

    rooms: list[str] = json.loads(run("-c", IMPORTS, path=site, cwd=tmp_path))
    assert [Path(room).parent for room in rooms] == [site / "countermand"] * len(rooms)
    printed = run("-c", "import agents; print(agents.Agent(name='theirs').name)", path=site, cwd=tmp_path)
    assert printed == "theirs\n"


def test_an_install_has_one_import_name(wheels: dict[str, Path]) -> None:
    with ZipFile(wheels["sdist"]) as archive:
        names = {name.partition("/")[0] for name in archive.namelist()}

    assert {name for name in names if not name.endswith(".dist-info")} == {"countermand"}


def test_an_install_adds_the_command_and_the_fixtures(wheels: dict[str, Path]) -> None:
    with ZipFile(wheels["sdist"]) as archive:
        (entry_points,) = [archive.read(name) for name in archive.namelist() if name.endswith("/entry_points.txt")]

    assert b"[console_scripts]" in entry_points
    assert b"[pytest11]" in entry_points


def test_the_wheel_does_not_contain_or_name_the_demo(wheels: dict[str, Path]) -> None:
    with ZipFile(wheels["sdist"]) as archive:
        code = [name for name in archive.namelist() if name.endswith((".py", ".pyi", "/entry_points.txt"))]

        assert [name for name in code if b"order_desk" in archive.read(name)] == []
        # That module has only the interface of the demo's entry point.
        assert [name for name in code if "demo" in name] == ["countermand/tools/demo.py"]
