"""The retail desk example, installed from wheels in a fresh environment and tested offline by its own tests."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from sysconfig import get_path

import pytest

from tests.support import shared_cases as cases

ROOT = Path(__file__).parents[3]
DESK = ROOT / "examples" / "retail_desk"
PROGRAMS = ("temporal", "temporal-test-server")
"""Programs installed by ``countermand[embedded]``."""

SAMPLE = ("(concurrent_plans and gold)", "another_writer", "test_ownership", "is_refused", "has_a_sample")
"""Without ``--full``: plans that commit next to plans that fail, a conflict, and the rules of the shop."""


def run(*program: str | Path, cwd: Path, **more: str) -> str:
    """Run a program without this repository on its path, check that it succeeds, and return its output."""
    inherited = {name: value for name, value in os.environ.items() if name not in {"PYTHONPATH", "COUNTERMAND_APP"}}
    environment = {**inherited, "PIP_DISABLE_PIP_VERSION_CHECK": "1", **more}
    ran = subprocess.run(program, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Python in a fresh environment: both wheels are installed there, their dependencies come from this one."""
    place = tmp_path_factory.mktemp("fresh")
    for project in (ROOT, DESK):
        run(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", place, project, cwd=place)
    run(sys.executable, "-m", "venv", "--without-pip", place / "venv", cwd=place)
    python = place / "venv" / "bin" / "python"
    install = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-deps", "--no-index")
    run(*install, *place.glob("*.whl"), cwd=place)
    site = Path(run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=place).strip())
    # Python ignores .pth files in folders added by another one, so this repository's editable install is not visible.
    # The demo's entry points are visible, so its code must be too.
    (site / "dependencies.pth").write_text(f"{get_path('purelib')}\n{DESK.with_name('order_desk') / 'src'}", "utf-8")
    for program in PROGRAMS:
        (python.parent / program).symlink_to(Path(sys.executable).parent / program)
    return python


def test_its_own_tests_pass_from_the_wheel(
    python: Path, tmp_path: Path, full: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(DESK / "tests", tmp_path / "tests", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(DESK / "pyproject.toml", tmp_path)
    where = "import countermand, retail_desk; print(countermand.__file__, retail_desk.__file__)"
    for module in run(python, "-c", where, cwd=tmp_path).split():
        assert Path(module).is_relative_to(python.parents[1])

    chosen = ("--full",) if full else ("-k", " or ".join(SAMPLE))

    output = run(python, "-m", "pytest", *chosen, cwd=tmp_path, SHARED_CASES=str(cases.shared_folder()))

    with capsys.disabled():
        print("", *(line for line in output.splitlines() if line.startswith("plans:") or " passed" in line), sep="\n")  # noqa: T201 - shows which plans ran


def test_a_chat_serves_the_tools_of_an_installed_toolset(python: Path, tmp_path: Path) -> None:
    shop = {
        "RETAIL_DESK_DATABASE": f"sqlite:///{tmp_path}/shop.db",
        "COUNTERMAND_APP": "retail_desk.tools:TOOLS",
        "COUNTERMAND_STATE_FOLDER": str(tmp_path / "state"),
    }
    run(python, "-m", "retail_desk.seed", DESK / "tests" / "small" / "shop.json", cwd=tmp_path, **shop)
    order = ("chat", "--team", DESK / "src" / "retail_desk" / "team.yaml", "--model", f"script:{DESK / 'demo.yaml'}")

    request = (python.parent / "countermand", *order, "-m", "Please cancel my lamp")

    try:
        planned = run(*request, "--dry-run", cwd=tmp_path, **shop)
        # The shop would refuse to cancel the order again if the dry run had done so.
        output = run(*request, "--json", cwd=tmp_path, **shop)
    finally:
        run(python.parent / "countermand", "down", cwd=tmp_path, **shop)

    assert "cancel_pending_order" in planned
    saga = json.loads(output)["saga"]
    assert saga["state"] == "committed"
    assert [step["tool"] for step in saga["steps"]][-2:] == ["cancel_pending_order", "modify_pending_order_payment"]
