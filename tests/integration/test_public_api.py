"""The public API: a snapshot of its names, which are the only ones that documentation and examples import."""

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PUBLIC = {
    "countermand": """
        Agent BatchRecord Cause CauseKind Chat Compensation CountermandError CountermandPlugin Frozen JsonObject Limit
        Limits Policy PolicyRefused Principal
        ListedEffect Money Outcome Pack Plan PlannedSaga PlannedStep ProbeAnswer Probed Saga SagaOptions SagaReport
        SagaRolledBack SagaState Team Tool StepContext ToolRefused ToolUnavailable Undone Toolset from_langchain
        Cost Execution Guarantees Monitoring ToolOptions Trust from_mcp served_tools tool tool_for transaction
    """,
    "countermand.operations": "Choice Decision NotRevocable decide revocable revoke",
    "countermand.telemetry": "TracingPlugin",
    "countermand.tools.sql": "Database Row Rows sql_tool",
    "countermand.testing": """
        DatabaseUnderTest Downstream Expect FaultPoint Finding Happened Rule SagaEnv ScriptCall ScriptStep TurnResult
        check_tool load_team load_tools prove_rollback temporal_local
        temporal_skipping until
    """,
}
"""Removing a name breaks users' code: mention it in the changelog."""

DOCUMENTATION = [
    ROOT / "README.md",
    *sorted((ROOT / "docs").glob("*.md")),
    *sorted((ROOT / "examples").rglob("*.py")),
    *sorted((ROOT / "examples").rglob("*.md")),
    *sorted((ROOT / "countermand" / "cli" / "pack_template").rglob("*.py")),
]


@pytest.mark.parametrize("package", PUBLIC)
def test_the_public_names_are_unchanged_and_can_be_imported(package: str) -> None:
    module = import_module(package)

    assert sorted(module.__all__) == sorted(PUBLIC[package].split())
    for name in PUBLIC[package].split():
        assert getattr(module, name).__module__, name


@pytest.mark.parametrize("package", ["countermand", "countermand.testing"])
def test_type_checkers_see_the_same_names(package: str) -> None:
    source = Path(import_module(package).__file__ or "").read_text("utf-8")
    # Not parsed: Python 3.11 may raise SystemError if another thread parses code at the same time.
    (checked,) = re.findall(r"^if TYPE_CHECKING:\n((?:    .*\n)+)", source, re.MULTILINE)
    seen = re.findall(r"\w+", re.sub(r"from \S+ import", "", checked))

    assert sorted(seen) == sorted(PUBLIC[package].split())


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'countermand' has no attribute 'nothing'"):
        _ = import_module("countermand").nothing


@pytest.mark.parametrize("path", DOCUMENTATION, ids=lambda path: str(path.relative_to(ROOT)))
def test_documentation_and_examples_import_only_public_names(path: Path) -> None:
    # Examples also call the demo's client and use its wire models.
    found = re.findall(r"^\s*(?:from|import) (countermand[\w.]*)", path.read_text("utf-8"), re.MULTILINE)
    internal = [module for module in found if module not in PUBLIC and not module.startswith("countermand.demo")]

    assert not internal, "import it from countermand, countermand.testing or countermand.operations"


@pytest.mark.parametrize(
    ("imported", "absent"),
    [
        ("countermand", {"temporalio", "langgraph", "langchain_core", "sqlalchemy", "cryptography"}),
        ("countermand.saga", {"langgraph", "langchain_core", "sqlalchemy", "cryptography", "redis"}),
        ("countermand.tools.decorator", {"langgraph", "langchain_core", "sqlalchemy", "cryptography", "redis"}),
        ("countermand.runtime.plugin", {"fastmcp", "mcp", "mcp_types"}),
    ],
)
def test_an_import_does_not_load_unneeded_packages(imported: str, absent: set[str]) -> None:
    program = f"import sys, {imported}; print(*{{name.partition('.')[0] for name in sys.modules}})"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()

    assert not absent & set(loaded)
