"""Reconcile: compare what is in effect at the providers with what the sagas recorded."""

from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime
from enum import Enum, StrEnum, auto

from pydantic import Field
from temporalio.client import Client

from countermand.saga.execution.residuals import ResidualsInput
from countermand.saga.history.requests import bounded_gather
from countermand.saga.history.runs import read_execution, why_gone
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.ids import StepKey, parse_key
from countermand.saga.model.options import EffectStatus, ListedEffect
from countermand.saga.model.reports import LASTING, UNFINISHED, Cause, CauseKind, Compensation, SagaState
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import Effect, Frozen, JsonObject, Outcome, SagaOptions, StepContext
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.saga.recovery.recover import recover
from countermand.saga.recovery.residuals import hold
from countermand.saga.recovery.sagas import RecordedSaga, list_saga_ids, read_recorded_saga


class FindingKind(StrEnum):
    """How provider and saga disagree.

    ``ORPHAN``: an effect that no saga keeps. ``MISSING``: a committed saga keeps an effect that the provider does not
    list. ``AMOUNT_DIFFERS``: the provider lists another amount. ``LATE_FAILURE``: the undo was reported done, but the
    effect is still there.
    """

    ORPHAN = "orphan"
    MISSING = "missing"
    AMOUNT_DIFFERS = "amount_differs"
    LATE_FAILURE = "late_failure"


class Finding(Frozen):
    """One disagreement."""

    kind: FindingKind
    tool: str
    key: str
    saga_id: str | None = Field(description="None if the key is not one of Countermand's.")
    step_no: int | None
    id: str | None = Field(description="The provider's; None if it lists nothing.")
    amount: int | None
    currency: str | None
    args: JsonObject
    detail: str


class Reconciliation(Frozen):
    """How much was compared, and every disagreement."""

    began: datetime
    effects: int
    sagas: int
    expired: int = Field(default=0, description="Effects that were not compared: their saga's record is gone.")
    unlisted: tuple[str, ...] = Field(default=(), description="Tools that were not compared: they list no effects.")
    foreign: tuple[str, ...] = Field(default=(), description="Task queues of other applications: not compared.")
    findings: tuple[Finding, ...]


async def reconcile(
    client: Client, own_queues: Collection[str] = (), declared: Iterable[AnyTool] = ()
) -> Reconciliation:
    """Compare all effects with all sagas; read-only. Sagas under way are skipped: a later comparison covers them.

    Effects are listed before sagas are read, so that the saga of every listed effect is found.

    Args:
        client: A client that was connected with the tools.
        own_queues: If given, a saga on another task queue is left out if this process lacks one of its tools.
        declared: An application's declared tools, whose effects are compared even if no saga names them any more.

    Raises:
        ToolMissing: Any other saga's history names a tool that this process does not have.
    """
    known = {tool.name: tool for tool in (*declared, *tools_of(client).values())}
    return await _compare(client, known.values(), own_queues)


async def _compare(client: Client, known: Collection[AnyTool], own_queues: Collection[str]) -> Reconciliation:
    began = datetime.now(UTC)
    tools = tools_of(client)
    async with tools.connected():
        listing = {
            tool.name: await tool.monitoring.list_effects()
            for tool in known
            if tool.monitoring.list_effects is not None
        }
    effects = {(tool, effect.key): effect for tool, listed in listing.items() for effect in listed}
    named = {saga_id for _, key in effects if (saga_id := _parse_key(key)[0]) is not None}
    sagas = await read_recorded_sagas(client, named | await list_saga_ids(client))
    gone = {saga_id for saga_id in named - sagas.keys() if await why_gone(client, saga_id)}
    expired = [effects.pop((tool, key)) for tool, key in [*effects] if _parse_key(key)[0] in gone]
    others = [saga for saga in sagas.values() if own_queues and saga.task_queue not in own_queues]
    foreign = {saga.id: sagas.pop(saga.id) for saga in others if not all(tools.find(step.tool) for step in saga.steps)}
    effects = {(tool, key): effect for (tool, key), effect in effects.items() if _parse_key(key)[0] not in foreign}
    used = {step.tool for saga in sagas.values() for step in saga.steps}
    if unknown := {name for name in used if tools.find(name) is None}:
        # Without these tools their effects can't be listed, and the comparison would be incomplete.
        raise ToolMissing(*unknown)
    unlisted = [tools.named(name) for name in sorted(used - listing.keys())]
    if more := [tool for tool in unlisted if tool.monitoring.list_effects]:
        # An application's tools are in no list: only its sagas name them.
        return await _compare(client, [*known, *more], own_queues)
    findings = [
        finding
        for (tool, key), effect in effects.items()
        if (finding := _check_effect(tools.named(tool), effect, sagas.get(_parse_key(key)[0] or ""), began))
    ]
    for saga in sagas.values():
        findings += _missing_effects(saga, listing.keys(), effects.keys(), began)
    return Reconciliation(
        began=began,
        effects=len(effects),
        sagas=len(sagas),
        expired=len(expired),
        unlisted=tuple(tool.name for tool in unlisted if tool.effect is Effect.COMPENSABLE),
        foreign=tuple(sorted({saga.task_queue for saga in foreign.values()})),
        findings=tuple(findings),
    )


async def read_recorded_sagas(client: Client, saga_ids: Iterable[str]) -> dict[str, RecordedSaga]:
    """The sagas of these ids, without those that have neither history nor record."""
    recorded = await bounded_gather(lambda saga_id: read_recorded_saga(client, saga_id), saga_ids)
    return {saga.id: saga for saga in recorded if saga is not None}


def _parse_key(key: str) -> tuple[str | None, int | None]:
    """The saga and the step of an idempotency key; None for both if the key is not one of Countermand's."""
    parts = parse_key(key)
    return (parts.saga_id, parts.step_no) if parts else (None, None)


def _check_effect(tool: AnyTool, effect: ListedEffect, saga: RecordedSaga | None, began: datetime) -> Finding | None:
    """What is wrong with an effect that a provider lists, if anything is."""
    steps = saga.steps if saga else ()
    step = next((step for step in steps if (step.call.step_key, step.tool) == (effect.key, tool.name)), None)
    if effect.status is EffectStatus.PASSED_ON or (saga is not None and (saga.running or _was_accepted(saga, step))):
        return None
    if saga is None or step is None:
        detail = (
            f"the newest execution of saga {saga.id} has no such step"
            if saga
            else "no saga with this key has a history (any more)"
        )
        return _finding(FindingKind.ORPHAN, tool, effect, detail)
    if _keeps(saga, step):
        return _check_amount(tool, effect, step)
    if _is_residual(saga, step, tool) or (step.undo_ended is not None and step.undo_ended > began):
        return None
    if step.compensation is Compensation.DONE:
        return _finding(FindingKind.LATE_FAILURE, tool, effect, "its undo was reported done, but it is still in effect")
    return _finding(FindingKind.ORPHAN, tool, effect, f"saga {saga.id} is {saga.state} and does not keep it")


def _was_accepted(saga: RecordedSaga, step: RecordedStep | None) -> bool:
    """Return True if a step is missing or in doubt in a restored saga that an operator has accepted as committed."""
    is_unknown = step is None or (step.outcome is Outcome.UNKNOWN and step.in_effect)
    return saga.held and saga.state is SagaState.COMMITTED and is_unknown


def _keeps(saga: RecordedSaga, step: RecordedStep) -> bool:
    """Return True if the effect should exist: the step is done and not undone, and its saga is committed or held."""
    undone = step.compensation in {Compensation.DONE, Compensation.NOOP}
    is_held = saga.held and saga.state is SagaState.NEEDS_ATTENTION
    stays = saga.state in LASTING or saga.residuals is SagaState.KEPT or is_held
    return stays and step.outcome is Outcome.DONE and not undone


def _is_residual(saga: RecordedSaga, step: RecordedStep, tool: AnyTool) -> bool:
    """Whether the saga itself reports the step as a residual."""
    if saga.residuals is SagaState.COMPENSATING:
        return True
    if saga.state in UNFINISHED or step.compensation is Compensation.DONE:
        return False
    stays = tool.effect is Effect.IRREVERSIBLE and saga.state is not SagaState.COMPENSATED
    return stays or saga.residuals is SagaState.NEEDS_ATTENTION


def _check_amount(tool: AnyTool, effect: ListedEffect, step: RecordedStep) -> Finding | None:
    total = (step.result or {}).get(tool.money_fields[0] if len(tool.money_fields) == 1 else "total")
    expected = (total.get("amount"), total.get("currency")) if isinstance(total, dict) else None
    if effect.amount is None or expected is None or expected == (effect.amount, effect.currency):
        return None
    amount, currency = expected
    return _finding(FindingKind.AMOUNT_DIFFERS, tool, effect, f"the saga recorded {amount} {currency} in minor units")


def _missing_effects(
    saga: RecordedSaga, listed_tools: Collection[str], listed: Collection[tuple[str, str]], began: datetime
) -> list[Finding]:
    """The effects that a committed saga keeps and no provider lists."""
    # Providers need not list older effects.
    if saga.running or (saga.closed is not None and saga.closed < began - RETENTION_AT_LEAST):
        return []
    return [
        Finding(
            kind=FindingKind.MISSING,
            tool=step.tool,
            key=step.call.step_key,
            saga_id=saga.id,
            step_no=step.no,
            id=None,
            amount=None,
            currency=None,
            args=step.args,
            detail=f"saga {saga.id} {'recorded' if saga.held else 'committed'} it, but the provider does not list it",
        )
        for step in saga.steps
        if step.tool in listed_tools and _keeps(saga, step) and (step.tool, step.call.step_key) not in listed
        if (ended := step.ended or saga.closed) is not None and ended < began
    ]


def _finding(kind: FindingKind, tool: AnyTool, effect: ListedEffect, detail: str) -> Finding:
    saga_id, step_no = _parse_key(effect.key)
    return Finding(
        kind=kind,
        tool=tool.name,
        key=effect.key,
        saga_id=saga_id,
        step_no=step_no,
        id=effect.id,
        amount=effect.amount,
        currency=effect.currency,
        args=effect.args,
        detail=detail,
    )


# Repair: act on what ``reconcile`` found, by recovery where it is enough, else by residuals for an operator.


class RepairAction(Enum):
    """How a finding is repaired: by recovery, as a residual for an operator to decide, or by hand at the provider."""

    RECOVER = auto()
    HOLD = auto()
    BY_HAND = auto()


class Repairs(Frozen):
    """The ids of the sagas being recovered and of those with new residuals, and the keys left for manual repair."""

    recovered: tuple[str, ...]
    held: tuple[str, ...]
    by_hand: tuple[str, ...]


def decide_repair(finding: Finding, state: SagaState | None) -> RepairAction:
    """Decide how to repair a finding.

    An effect without a saga history is never undone automatically: once retention has ended, a valid effect looks the
    same.

    Args:
        finding: What does not agree.
        state: The state of the finding's saga; None if it has no history.
    """
    if finding.saga_id is None or finding.kind in {FindingKind.MISSING, FindingKind.AMOUNT_DIFFERS}:
        return RepairAction.BY_HAND
    return RepairAction.RECOVER if state in UNFINISHED else RepairAction.HOLD


def residuals_of(saga_id: str, findings: Sequence[Finding], account: RecordedSaga | None) -> ResidualsInput:
    """The findings of one saga as residuals. Once they are resolved, a committed saga is committed again."""
    state = account.state if account else None
    if state is None or state not in {*LASTING, SagaState.PARTLY_COMPENSATED}:
        state = SagaState.COMPENSATED
    return ResidualsInput(
        saga_id=saga_id,
        cause=Cause(kind=CauseKind.UNKNOWN, message=f"reconciled: {findings[0].detail}"),
        steps=tuple(_reopened(finding, account) for finding in findings),
        final_state=state,
    )


async def repair(
    client: Client, reconciliation: Reconciliation, *, task_queue: str, options: SagaOptions | None = None
) -> Repairs:
    """Start the repair of every finding that can be repaired from here.

    Args:
        client: Connected with ``CountermandPlugin``.
        reconciliation: What ``reconcile`` returned.
        task_queue: For the residuals of effects whose saga has no history.
        options: The options of the workflows that are started.
    """
    options = options or SagaOptions()
    accounts = await read_recorded_sagas(
        client, {finding.saga_id for finding in reconciliation.findings if finding.saga_id is not None}
    )
    by_hand: list[str] = []
    to_recover: set[str] = set()
    to_hold: dict[str, list[Finding]] = {}
    for finding in reconciliation.findings:
        saga_id = await _held_as(client, finding, accounts.get(finding.saga_id or ""))
        account = accounts.get(saga_id)
        match decide_repair(finding, account.state if account else None):
            case RepairAction.BY_HAND:
                by_hand.append(finding.key)
            case RepairAction.RECOVER:
                to_recover.add(saga_id)
            case RepairAction.HOLD:
                to_hold.setdefault(saga_id, []).append(finding)
    recovered = [saga_id for saga_id in sorted(to_recover) if await recover(client, saga_id, options)]
    for saga_id, findings in sorted(to_hold.items()):
        account = accounts.get(saga_id)
        residuals = residuals_of(saga_id, findings, account).model_copy(update={"options": options})
        await hold(client, residuals, task_queue=account.task_queue if account else task_queue)
    return Repairs(recovered=tuple(recovered), held=tuple(sorted(to_hold)), by_hand=tuple(by_hand))


async def _held_as(client: Client, finding: Finding, account: RecordedSaga | None) -> str:
    """Return the saga id under which a finding is repaired.

    If Temporal lacks the finding's execution, this is ``<saga>:<execution>``. Another saga may use the plain id, now or
    later, as the next turn of a conversation does after a restore.
    """
    saga_id, key = finding.saga_id or "", parse_key(finding.key)
    known = {step.call.execution for step in account.steps} if account else set[str]()
    if key is None or key.execution in {"", *known} or key.execution == await read_execution(client, saga_id):
        return saga_id
    return f"{saga_id}:{key.execution}"


def _reopened(finding: Finding, account: RecordedSaga | None) -> RecordedStep:
    """The finding's step, to be undone: from the saga's history, or from the provider's listing if it has none."""
    steps = account.steps if account else ()
    step = next((step for step in steps if (step.call.step_key, step.tool) == (finding.key, finding.tool)), None)
    if step is None:
        parts = parse_key(finding.key) or StepKey("", "", 1)
        call = StepContext(**parts._asdict(), key=finding.key)
        return RecordedStep(
            tool=finding.tool,
            call=call,
            args=finding.args,
            outcome=Outcome.UNKNOWN,
            stray_attempt=False,
            message=finding.detail,
        )
    changes = {
        # The saga recorded a refusal, but the provider lists the effect.
        "outcome": Outcome.UNKNOWN if step.outcome is Outcome.REFUSED else step.outcome,
        "compensation": Compensation.NONE,
        "check": None,
        "stray_attempt": False,
        "failed_undo": step.undo_ended if finding.kind is FindingKind.LATE_FAILURE else None,
        "message": finding.detail,
    }
    return step.model_copy(update=changes)
