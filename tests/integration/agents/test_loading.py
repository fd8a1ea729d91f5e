"""Custom tools: from an installed package by entry point, and from modules named in a setting."""

import json
import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

MODULE = """
    from countermand.saga.model.types import Frozen, StepContext
    from countermand import Toolset, tool


    class Nothing(Frozen):
        pass


    @tool(effect="read")
    async def {tool}(call: StepContext, args: Nothing) -> Nothing:
        "Does nothing."
        return args


    TOOLS = Toolset({tool})
"""

PYPROJECT = """
    [build-system]
    requires = ["hatchling"]
    build-backend = "hatchling.build"

    [project]
    name = "acme-tools"
    version = "1.0"

    [project.entry-points."countermand.tools"]
    acme = "acme_tools.shelves:TOOLS"

    [tool.hatch.build.targets.wheel]
    packages = ["acme_tools"]
"""

LIST = """
    import json
    from countermand.settings import Settings
    from countermand.agents.team.loading import load_tools
    print(json.dumps(list(load_tools(Settings().tools))))
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with an installed package that registers a tool by entry point, and two more modules."""
    source = tmp_path_factory.mktemp("source")
    (source / "acme_tools").mkdir()
    (source / "acme_tools" / "__init__.py").touch()
    (source / "acme_tools" / "shelves.py").write_text(dedent(MODULE.format(tool="look_at_shelf")))
    (source / "pyproject.toml").write_text(dedent(PYPROJECT))
    target = tmp_path_factory.mktemp("site")
    offline = ["--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--target", target]
    subprocess.run([sys.executable, "-m", "pip", "install", *offline, source], check=True)
    (target / "more_tools.py").write_text(dedent(MODULE.format(tool="look_again")))
    (target / "wrong_tools.py").write_text(dedent(MODULE.format(tool="look_away")).replace('"read"', '"compensable"'))
    unpriced = dedent(MODULE.format(tool="look_away")).replace('"read"', '"irreversible", probe=print')
    (target / "unpriced_tools.py").write_text(unpriced)
    return target


def run(installed: Path, *, tools: str = "") -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(installed), "COUNTERMAND_TOOLS": tools}
    program = [sys.executable, "-c", dedent(LIST)]
    return subprocess.run(program, capture_output=True, text=True, env=environment, check=False, cwd=installed)


def listed(ran: subprocess.CompletedProcess[str]) -> list[str]:
    assert ran.returncode == 0, ran.stderr
    names: list[str] = json.loads(ran.stdout)
    return names


BUILTIN = {"revoke_transaction", "reserve_limit", "run_plan_script", "run_script", "extend_model_budget"}


def test_an_installed_package_registers_its_tools_and_replaces_the_demo_pack(installed: Path) -> None:
    assert set(listed(run(installed))) == {"look_at_shelf", *BUILTIN}


def test_the_setting_loads_more_modules(installed: Path) -> None:
    names = listed(run(installed, tools="more_tools:TOOLS, acme_tools.shelves:TOOLS"))

    assert sorted(names) == sorted({"look_at_shelf", "look_again", *BUILTIN})


def test_the_demo_pack_can_be_loaded_with_other_packs_by_name(installed: Path) -> None:
    assert {"look_at_shelf", "quote_order"} <= set(listed(run(installed, tools="countermand.demo.pack:DEMO")))


@pytest.mark.parametrize(
    ("tools", "message"),
    [
        ("no_such_module", "COUNTERMAND_TOOLS names 'no_such_module', which can't be imported: No module named"),
        ("more_tools", "COUNTERMAND_TOOLS names 'more_tools', which is not a Toolset"),
        ("wrong_tools", "tool 'look_away' is compensable but has no compensation"),
        ("unpriced_tools", "tool 'look_away' has an effect, and limits must know what it costs"),
    ],
)
def test_a_module_that_cannot_be_loaded_is_reported_by_name(installed: Path, tools: str, message: str) -> None:
    ran = run(installed, tools=tools)

    assert ran.returncode != 0
    assert f"ToolDeclarationError: {message}" in ran.stderr.splitlines()[-1]
