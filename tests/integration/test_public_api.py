"""The public API: a snapshot of its names, which are the only ones that documentation and examples import."""

import re
from importlib import import_module
from inspect import cleandoc
from pathlib import Path

import pytest
from typing_extensions import is_typeddict

from tests.support.public_names import PUBLIC
from tests.support.public_types import OPAQUE, annotations_of, exported, unexported_types

ROOT = Path(__file__).parents[2]
"""A published name goes only with an upgrade step in the changelog; see docs/compatibility.md."""

UNEXPORTED = """
    ApprovalRequest CallOutcome CheckReport CompensableOptions Conversation DeclaredTool IrreversibleOptions
    ExpectedOutcome Finding RunReport JobConfirmation JobPhase BatchLineResult LockWait ModelCost
    ModelUsage ObjectSnapshot PendingStep PolicyVerdict ProbeBaseline RawCall
    ReplacedCall Residual ResidualDecisionResult CustomerApproval CustomerChoice CustomerReply CustomerTexts
    ResidualStatus RevocationJobStatus RevocationReport RevocationTotals RollbackCause SagaPreview SagaTool
    SessionPolicyState Simulator StepPreview StepReport ThreadState ToolDecorator ToolOptions
    RestorableOptions ServedGraph ToolError ToolSpec TransactionBlock TurnOutcome WorkflowSaga UnsetScope
    CauseCount Failure RevocationLine
"""
"""The other classes in public signatures. Export one only if users have to write its name."""

DOCUMENTATION = [
    ROOT / "README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "examples").rglob("*.py")),
    *sorted((ROOT / "examples").rglob("*.md")),
]


@pytest.mark.parametrize("package", PUBLIC)
def test_the_public_names_are_unchanged_and_can_be_imported(package: str) -> None:
    module = import_module(package)

    assert sorted(module.__all__) == sorted(PUBLIC[package].split())
    for name in PUBLIC[package].split():
        assert getattr(module, name).__module__, name


def names_used_in(path: Path, package: str) -> set[str]:
    """The names that a file imports from a package. For a page, also those that its code calls or its text quotes."""
    text = path.read_text("utf-8")
    imports = re.findall(rf"from {re.escape(package)} import (\([^)]*\)|.*)", text)
    names = set(re.findall(r"\w+", " ".join(imports)))
    if path.suffix == ".md":
        names.update(re.findall(rf"{re.escape(package)}\.(\w+)", text))
        names.update(re.findall(r"(?<![\w.])(\w+)\(", text))
        names.update(re.findall(r"`(\w+)`", text))
    return names


@pytest.mark.parametrize("package", PUBLIC)
def test_the_documentation_or_an_example_needs_every_public_name(package: str) -> None:
    used = {name for path in DOCUMENTATION for name in names_used_in(path, package)}

    assert set(PUBLIC[package].split()) - used == set(), "show users what it is for, or don't export it"


def test_no_internal_class_appears_in_a_public_signature() -> None:
    assert sorted(unexported_types(PUBLIC)) == sorted(UNEXPORTED.split())


def documented() -> dict[str, object]:
    """All that the API reference describes."""
    return {**exported(PUBLIC), **unexported_types(PUBLIC)}


def test_no_public_signature_takes_seconds_as_a_float() -> None:
    annotations = [found for name, value in documented().items() for found in annotations_of(name, value)]

    assert [place for place, hint in annotations if hint in (float, float | None)] == []


UNDESCRIBED = {"Money", "ToolSpec"}
"""The docstring of ``Money`` goes into every prompt, so it stays short; most fields of a tool are its options."""


def description_of(kind: type) -> str:
    """A class's docstring. A ``TypedDict`` has the annotations of its base too, which that base describes."""
    inherited = "".join(description_of(base) for base in getattr(kind, "__orig_bases__", ()) if is_typeddict(base))
    return cleandoc(kind.__doc__ or "") + inherited


def test_every_public_field_and_enum_member_is_described() -> None:
    missing = [
        f"{name}.{field}"
        for name, value in documented().items()
        if isinstance(value, type) and name not in OPAQUE | UNDESCRIBED
        for field in getattr(value, "__members__", value.__annotations__)
        if not field.startswith("_") and f"\n    {field}: " not in description_of(value)
    ]

    assert missing == []


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'countermand' has no attribute 'nothing'"):
        _ = import_module("countermand").nothing


@pytest.mark.parametrize("path", DOCUMENTATION, ids=lambda path: str(path.relative_to(ROOT)))
def test_documentation_and_examples_import_only_public_names(path: Path) -> None:
    found = re.findall(r"^\s*(?:from|import) (countermand[\w.]*)", path.read_text("utf-8"), re.MULTILINE)
    internal = [module for module in found if module not in PUBLIC]

    assert not internal, "import it from one of the public packages"
