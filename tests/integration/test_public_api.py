"""The public API: a snapshot of its names, which are the only ones that documentation and examples import."""

import re
from collections.abc import Iterator
from importlib import import_module
from inspect import cleandoc
from pathlib import Path
from typing import cast, get_args, get_origin

import pytest

from countermand.tools import EffectOptions, SagaTool, ToolOptions

ROOT = Path(__file__).parents[2]
PUBLIC = {
    "countermand": """
        Agent AnswerConflict Budget Conversation Cost Countermand CountermandError CountermandPlugin EncryptionError
        Execution Failed
        Frozen Guarantees IdempotencyError IncompatibleRelease KeepOpenMiddleware Limit Limits ModelBudgets Money
        Monitoring NothingToResume Overloaded PartlyDone Pending Plan PlannedStep Policy Principal Probed SagaReport
        SagaRolledBack SagaState Selection Settings SettingsInvalid StepContext Team ToolRefused ToolUnavailable Toolset
        TransactionBlock Trust UndoConflict Undone abort_transaction callback_url compensable irreversible read_only
        restorable
    """,
    "countermand.agents": """
        Application BatchRecord ChatModel Ending LedgerSummaryMiddleware LineReport ModelPrice ModelUnavailable
        ServedGraph SharedState ThreadState TurnContext TurnMiddleware TurnResult handoff next_agent plan_script_tool
        revoke_transaction run_script
    """,
    "countermand.cache": """
        Cipher Connection ContextCache Feed
    """,
    "countermand.saga": """
        ApprovalRequest AuditLog Cause CauseKind Compensation Conflict Difference LockWait ModelCost NoTransaction
        Outcome PendingStep PlanLine PlannedSaga PolicyRefused Residual ResidualStatus Saga SagaFailed SagaNotFound
        SagaOptions SessionState StepReport TemporalUnreachable ToolMissing Usage Used Verdict served_tools
        workflow_saga
    """,
    "countermand.tools": """
        derive_key
        Declared Decorator Effect EffectOptions EffectStatus ExternalResult JsonObject ListedEffect ProbeAnswer Queued
        Cell Outlook SagaTool Snapshot Tool ToolDeclarationError ToolOptions Tracking
    """,
    "countermand.operations": """
        Choice Completion Decided Decision InvalidCompletion NoSuchResidual NotRevocable ResidualsUnresponsive Signer
        complete decide revoke settled
        Confirmation JobStatus Phase Prospect Revocation SagaPreview StepPreview Totals
        confirm_revoke preview_revoke revocation_lines stop_revoke
    """,
    "countermand.telemetry": "TracingPlugin",
    "countermand.tools.files": "undoable",
    "countermand.tools.providers.aws": """
        TOOLS AwsAccount Instances Launch find_launch launch list_instances terminate use_account
        await_load_balancer balance_instances launch_instances read_host_name route_host_name
    """,
    "countermand.tools.providers.mail": "TOOLS MailAccount SentMail send send_mail use_account",
    "countermand.tools.providers.stripe": """
        TOOLS CardPayment Charge StripeAccount authorize find_authorization list_holds release use_account
        capture_card_payment hold_card_payment
    """,
    "countermand.tools.sql": "Database Row Rows sql_tool",
    "countermand.testing": """
        GraphTurn CheckFailed CheckReport Expect Fault RawCall Trial database_rows replay_bundle
        ScriptCall ScriptStep ScriptedModel acheck check isolated load_model load_tools
        FaultSwitch Simulator SimulatorState temporal_local temporal_skipping until
        OfflineModel simulator_url
    """,
}
"""Once a name is published, deprecate it before you remove it, as docs/compatibility.md describes."""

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


OPAQUE = {
    "GraphTurn",
    "AuditLog",
    "Connection",
    "ContextCache",
    "Feed",
    "SessionState",
    "Decorator",
    "KeepOpenMiddleware",
    "LedgerSummaryMiddleware",
    "SagaTool",
    "Settings",
    "Tool",
    "TurnMiddleware",
}
"""Users only pass these on: their members are not public."""

GIVEN = {
    "Conversation.__init__",
    "Rows.__init__",
    "Saga.__init__",
    "TransactionBlock.__init__",
}
"""Users receive these objects, and never create them."""


def exported() -> dict[str, object]:
    return {name: getattr(import_module(package), name) for package, names in PUBLIC.items() for name in names.split()}


def signatures() -> Iterator[tuple[str, object]]:
    """Each annotation of the public functions, fields, properties and methods, with its place."""
    public = exported()
    tools = {name for name, value in public.items() if isinstance(value, SagaTool)}
    for name in public.keys() - OPAQUE - tools:
        parts = {name: public[name]}
        for member, value in vars(public[name]).items() if isinstance(public[name], type) else ():
            if member == "__init__" or not member.startswith("_"):
                parts[f"{name}.{member}"] = getattr(value, "fget", value)
        for place in parts.keys() - GIVEN:
            for hint in getattr(parts[place], "__annotations__", {}).values():
                yield place, hint


def our_classes(hint: object) -> Iterator[str]:
    """The names of this package's classes in an annotation."""
    origin = get_origin(hint) or hint
    # pydantic attributes RootModel[...] to the module that first uses it.
    if isinstance(origin, type) and origin.__module__.startswith("countermand") and "[" not in origin.__name__:
        yield origin.__name__
    for argument in cast("list[object]", hint) if isinstance(hint, list) else get_args(hint):
        yield from our_classes(argument)


def test_every_class_in_a_public_signature_is_exported() -> None:
    public = exported()

    assert {(place, name) for place, hint in signatures() for name in our_classes(hint) if name not in public} == set()


def test_no_public_signature_takes_seconds_as_a_float() -> None:
    assert [place for place, hint in signatures() if hint in (float, float | None)] == []


UNDESCRIBED = {"Money", "Tool"}
"""The docstring of ``Money`` goes into every prompt, so it stays short; most fields of a tool are its options."""


def description_of(kind: type) -> str:
    """A class's docstring. A ``TypedDict`` has the annotations of its base too, which that base describes."""
    inherited = description_of(ToolOptions) if kind is EffectOptions else ""
    return cleandoc(kind.__doc__ or "") + inherited


def test_every_public_field_and_enum_member_is_described() -> None:
    missing = [
        f"{name}.{field}"
        for name, value in exported().items()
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
