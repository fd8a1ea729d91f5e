"""Reconcile: compare what is in effect at the providers with what the sagas recorded.

A saga knows only what its providers returned at the time. Say a refund was reported as done, and failed days later: the
saga reads ``compensated``, but the charge is in effect. Tools can list their provider's effects, each with its
idempotency key, and a key leads to its step. ``reconcile`` looks up each effect's step and each step's effect,
and reports this charge as a ``late_failure``. ``repair`` then hands the step to an operator, as a residual.

A saga is ``held`` if it was under way in a backup that was restored. It may then have steps that no history shows.
``saga.residuals`` is the state of its residuals workflow, and ``saga.closed`` is set if only its record is left.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from pydantic import Field, ValidationError
from temporalio.client import Client

from countermand.saga.execution.residuals_workflow import ResidualsInput
from countermand.saga.history.runs import closed_sagas_of, read_execution, why_gone
from countermand.saga.history.steps import RecordedStep
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.idempotency_keys import ParsedKey, parse_call_key, saga_digest
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import LASTING, UNFINISHED, CauseKind, CompensationStatus, RollbackCause, SagaState
from countermand.saga.model.tool_options import EffectStatus, ListedEffect
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, JsonObject, SagaOptions, StepContext
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.saga.recovery.residuals_client import reopen
from countermand.saga.recovery.saga_reader import RecordedSaga, list_saga_ids, read_recorded_saga
from countermand.saga.recovery.terminated_saga import recover


class DiscrepancyKind(StrEnum):
    """How provider and saga disagree.

    ``ORPHAN``: an effect that no saga keeps. ``MISSING``: a committed saga keeps an effect that the provider does not
    list. ``AMOUNT_DIFFERS``: the provider lists another amount. ``LATE_FAILURE``: the undo was reported done, but the
    effect is still there. ``DUPLICATE``: a further effect with the same key, such as a second charge.
    """

    ORPHAN = "orphan"
    MISSING = "missing"
    AMOUNT_DIFFERS = "amount_differs"
    LATE_FAILURE = "late_failure"
    DUPLICATE = "duplicate"


class Discrepancy(FrozenModel):
    """One disagreement."""

    kind: DiscrepancyKind
    tool: str
    key: str
    saga_id: str | None = Field(description="None for another system's key; 'unknown-<digest>' for a lost saga.")
    step_no: int | None
    id: str | None = Field(description="The provider's; None if it lists nothing.")
    amount: int | None
    currency: str | None
    args: JsonObject
    detail: str


class _DiscrepancyDetail(NamedTuple):
    kind: DiscrepancyKind
    detail: str


class ReconciliationReport(FrozenModel):
    """How much was compared, and every disagreement."""

    began: datetime
    effects: int
    sagas: int
    expired: int = Field(default=0, description="Effects that were not compared: their saga's record is gone.")
    unlisted: tuple[str, ...] = Field(default=(), description="Tools that were not compared: they list no effects.")
    foreign: tuple[str, ...] = Field(default=(), description="Task queues of other applications: not compared.")
    findings: tuple[Discrepancy, ...]


async def reconcile(client: Client, own_queues: Collection[str] = ()) -> ReconciliationReport:
    """Compare all effects with all sagas; read-only. Sagas under way are skipped: a later comparison covers them.

    Effects are listed before sagas are read, so that the saga of every listed effect is found.

    Args:
        client: A client that was connected with the tools.
        own_queues: If given, a saga on another task queue is left out if this process lacks one of its tools.

    Raises:
        ToolMissing: Any other saga's history names a tool that this process does not have.
    """
    return await _compare(client, list(tools_of(client).values()), own_queues)


async def _compare(client: Client, known: Collection[ToolSpec], own_queues: Collection[str]) -> ReconciliationReport:
    """Compare the effects that the ``known`` tools list with the sagas. See ``reconcile``."""
    began = datetime.now(UTC)
    tools = tools_of(client)
    new_names = _new_names(known)
    # Under its former name, a tool would list the same effects again.
    known = [tool for tool in known if tool.name not in new_names]
    listing_tools = {tool.name for tool in known if tool.list_effects is not None}
    async with tools.connected():
        listed = await _list_effects(known)

    listed_ids = await list_saga_ids(client)
    saga_by_key = await _saga_ids_by_key(client, {key for _, key in listed}, listed_ids)
    named_by_effects = set(saga_by_key.values())
    sagas = await read_recorded_sagas(client, named_by_effects | listed_ids)

    # An effect can't be compared if its saga's record has expired, or if its saga is another application's.
    expired_ids = {saga_id for saga_id in named_by_effects - sagas.keys() if await why_gone(client, saga_id)}
    foreign = {saga.id: saga for saga in sagas.values() if _is_foreign(saga, tools, own_queues)}
    left_out = expired_ids | foreign.keys()
    sagas = {saga.id: _renamed(saga, new_names) for saga in sagas.values() if saga.id not in foreign}
    effects = {(tool, key): found for (tool, key), found in listed.items() if saga_by_key.get(key) not in left_out}

    used = _names_of_used_tools(sagas.values(), tools)
    unlisted = [tools.named(name) for name in sorted(used - listing_tools)]
    if more := [tool for tool in unlisted if tool.list_effects]:
        # These tools of an application were found only through its sagas. Start over, to list effects first.
        return await _compare(client, [*known, *more], own_queues)

    findings: list[Discrepancy] = []
    for (tool_name, key), (first, *further) in effects.items():
        tool = tools.named(tool_name)
        saga_id = saga_by_key.get(key)
        saga = sagas.get(saga_id or "")
        if problem := _check_effect(tool, first, saga, began):
            findings.append(_finding(problem, tool, first, saga_id))
        if saga is None or not saga.running:
            duplicate = _DiscrepancyDetail(
                DiscrepancyKind.DUPLICATE, f"the provider also lists {first.id} with this key"
            )
            findings += [_finding(duplicate, tool, effect, saga_id) for effect in further]
    for saga in sagas.values():
        findings += _missing_effects(saga, listing_tools, effects.keys(), began)

    return ReconciliationReport(
        began=began,
        effects=len(effects),
        sagas=len(sagas),
        expired=sum(saga_by_key.get(key) in expired_ids for _, key in listed),
        unlisted=tuple(tool.name for tool in unlisted if tool.effect is EffectKind.COMPENSABLE),
        foreign=tuple(sorted({saga.task_queue for saga in foreign.values()})),
        findings=tuple(findings),
    )


def _new_names(tools: Iterable[ToolSpec]) -> dict[str, str]:
    """Return the names of the renamed tools, by their former names."""
    new_names: dict[str, str] = {}
    for tool in tools:
        # Skip the copy of a renamed tool that undoes its old steps: that copy's ``name`` is one of the former names.
        if tool.name not in tool.formerly:
            new_names |= dict.fromkeys(tool.formerly, tool.name)
    return new_names


def _renamed(saga: RecordedSaga, new_names: Mapping[str, str]) -> RecordedSaga:
    """Give a saga's steps the current names of their tools, under which their effects are listed."""
    steps = [step.model_copy(update={"tool": new_names.get(step.tool, step.tool)}) for step in saga.steps]
    return saga.model_copy(update={"steps": tuple(steps)})


async def _list_effects(tools: Iterable[ToolSpec]) -> dict[tuple[str, str], list[ListedEffect]]:
    """Ask the providers for their effects, and return these by their tool's name and their key."""
    effects: dict[tuple[str, str], list[ListedEffect]] = {}
    for tool in tools:
        if tool.list_effects is None:
            continue
        for effect in await tool.list_effects():
            with_same_key = effects.setdefault((tool.name, effect.key), [])
            # The pages of a listing may overlap.
            if all(other.id != effect.id for other in with_same_key):
                with_same_key.append(effect)
    return effects


def _is_foreign(saga: RecordedSaga, tools: Toolset, own_queues: Collection[str]) -> bool:
    """Whether a saga is another application's: it ran on another task queue, with a tool that this process lacks."""
    if not own_queues or saga.task_queue in own_queues:
        return False
    return any(tools.find(step.tool) is None for step in saga.steps)


def _names_of_used_tools(sagas: Iterable[RecordedSaga], tools: Toolset) -> set[str]:
    """The names of the tools of these sagas' steps. Raises ``ToolMissing`` if one is not in ``tools``."""
    names: set[str] = set()
    for saga in sagas:
        names.update(step.tool for step in saga.steps)
    if unknown := {name for name in names if tools.find(name) is None}:
        # Without these tools their effects can't be listed, and the comparison would be incomplete.
        raise ToolMissing(*unknown)
    return names


async def read_recorded_sagas(client: Client, saga_ids: Iterable[str]) -> dict[str, RecordedSaga]:
    """The sagas of these ids, without those that have neither history nor record."""
    recorded = await bounded_gather(lambda saga_id: read_recorded_saga(client, saga_id), saga_ids)
    return {saga.id: saga for saga in recorded if saga is not None}


async def _saga_ids_by_key(client: Client, keys: Iterable[str], listed_ids: set[str]) -> dict[str, str]:
    """Find the saga of each key, among those that Temporal lists and those in the audit log. Omit foreign keys."""
    own_keys = [parsed for key in keys if (parsed := parse_call_key(key))]
    digests = {key.saga_digest for key in own_keys}
    records = closed_sagas_of(client)
    logged_ids = await records.ids_with_digests(digests) if records and digests else set[str]()

    by_digest: dict[str, list[str]] = {}
    for saga_id in sorted(listed_ids | logged_ids):
        by_digest.setdefault(saga_digest(saga_id), []).append(saga_id)
    return {key.call_key: await _saga_id_of(client, key, by_digest.get(key.saga_digest, [])) for key in own_keys}


async def _saga_id_of(client: Client, key: ParsedKey, candidates: Sequence[str]) -> str:
    """Choose a key's saga among the ``candidates``, which have its digest."""
    if not candidates:
        # Say the saga began after a backup that was restored. Its effects need an id under which they can be held.
        return f"unknown-{key.saga_digest}"
    if len(candidates) > 1:
        # Among millions of ids, two may have the same digest.
        for saga in (await read_recorded_sagas(client, candidates)).values():
            if any(step.call.execution == key.execution for step in saga.steps):
                return saga.id
    return candidates[0]


def _step_with(saga: RecordedSaga | None, key: str, tool: str) -> RecordedStep | None:
    """Find a saga's step by its key and its tool. After a reset, two tools may have had the same key."""
    steps = saga.steps if saga else ()
    return next((step for step in steps if step.call.step_key == key and step.tool == tool), None)


def _check_effect(
    tool: ToolSpec, effect: ListedEffect, saga: RecordedSaga | None, began: datetime
) -> _DiscrepancyDetail | None:
    """What is wrong with an effect that a provider lists, if anything is. ``began`` is the time of the listing."""
    if effect.status is EffectStatus.PASSED_ON:
        # A later call has taken the effect over, as a capture does with a hold.
        return None
    if saga is None:
        return _DiscrepancyDetail(DiscrepancyKind.ORPHAN, "no saga with this key has a history (any more)")

    step = _step_with(saga, effect.key, tool.name)
    # A running saga may yet record or undo the effect. An operator who accepts a saga accepts its unknown steps too.
    if saga.running or _was_accepted(saga, step):
        return None
    if step is None:
        return _DiscrepancyDetail(DiscrepancyKind.ORPHAN, f"the newest execution of saga {saga.id} has no such step")
    return _check_against_step(tool, effect, saga, step, began)


def _check_against_step(
    tool: ToolSpec, effect: ListedEffect, saga: RecordedSaga, step: RecordedStep, began: datetime
) -> _DiscrepancyDetail | None:
    """Compare a listed effect with its step, in a saga that is not running."""
    if _keeps(saga, step):
        return _check_amount(tool, effect, step)
    was_undone_since_listing = step.undo_ended is not None and step.undo_ended > began
    if _is_residual(saga, step, tool) or was_undone_since_listing:
        return None
    if step.compensation is CompensationStatus.DONE:
        return _DiscrepancyDetail(DiscrepancyKind.LATE_FAILURE, "its undo was reported done, but it is still in effect")
    return _DiscrepancyDetail(DiscrepancyKind.ORPHAN, f"saga {saga.id} is {saga.state} and does not keep it")


def _was_accepted(saga: RecordedSaga, step: RecordedStep | None) -> bool:
    """Return True if a step is missing or in doubt in a restored saga that an operator has accepted as committed."""
    is_unknown = step is None or (step.outcome is CallOutcome.UNKNOWN and step.in_effect)
    return saga.held and saga.state is SagaState.COMMITTED and is_unknown


def _keeps(saga: RecordedSaga, step: RecordedStep) -> bool:
    """Return True if the effect should exist: the step is done and not undone, and its saga is committed or held."""
    if step.outcome is not CallOutcome.DONE or step.compensation in {CompensationStatus.DONE, CompensationStatus.NOOP}:
        return False
    # A kept saga that had a call in doubt reads ``kept`` only in its residuals workflow, once that call is resolved.
    if saga.state in LASTING or saga.residuals is SagaState.KEPT:
        return True
    # After a restore, the effects stay until an operator decides.
    return saga.held and saga.state is SagaState.NEEDS_ATTENTION


def _is_residual(saga: RecordedSaga, step: RecordedStep, tool: ToolSpec) -> bool:
    """Whether the saga itself reports the step as a residual. Its listed effect is then no disagreement."""
    if saga.residuals is SagaState.COMPENSATING:
        # The rollback is still under way.
        return True
    if saga.state in UNFINISHED or step.compensation is CompensationStatus.DONE:
        # The saga was lost and needs a recovery, or it believes that the effect is gone.
        return False
    if saga.residuals is SagaState.NEEDS_ATTENTION:
        return True
    # An irreversible effect remains after any rollback. Only ``compensated`` claims that there is none.
    return tool.effect is EffectKind.IRREVERSIBLE and saga.state is not SagaState.COMPENSATED


def _check_amount(tool: ToolSpec, effect: ListedEffect, step: RecordedStep) -> _DiscrepancyDetail | None:
    """Compare an effect's amount with the step's result: its only field of type ``Money``, or else its ``total``."""
    money_field = tool.money_fields[0] if len(tool.money_fields) == 1 else "total"
    try:
        recorded = Money.model_validate((step.result or {}).get(money_field))
    except ValidationError:
        return None

    if effect.amount is None or (recorded.amount == effect.amount and recorded.currency == effect.currency):
        return None
    message = f"the saga recorded {recorded.amount} {recorded.currency} in minor units"
    return _DiscrepancyDetail(DiscrepancyKind.AMOUNT_DIFFERS, message)


def _missing_effects(
    saga: RecordedSaga, listing_tools: Collection[str], listed: Collection[tuple[str, str]], began: datetime
) -> list[Discrepancy]:
    """The effects that a committed saga keeps and no provider lists. ``listed`` has each effect's tool and key."""
    # Providers need not list older effects.
    is_too_old = saga.closed is not None and saga.closed < began - RETENTION_AT_LEAST
    if saga.running or is_too_old:
        return []

    findings: list[Discrepancy] = []
    for step in saga.steps:
        if step.tool not in listing_tools or not _keeps(saga, step):
            continue
        ended = step.ended or saga.closed
        # A call that ended after the listing began may be missing from the list only for that reason.
        ended_before_listing = ended is not None and ended < began
        if ended_before_listing and (step.tool, step.call.step_key) not in listed:
            findings.append(_missing(saga, step))
    return findings


def _missing(saga: RecordedSaga, step: RecordedStep) -> Discrepancy:
    # A saga that was held after a restore may never have committed.
    verb = "recorded" if saga.held else "committed"
    return Discrepancy(
        kind=DiscrepancyKind.MISSING,
        tool=step.tool,
        key=step.call.step_key,
        saga_id=saga.id,
        step_no=step.no,
        id=None,
        amount=None,
        currency=None,
        args=step.args,
        detail=f"saga {saga.id} {verb} it, but the provider does not list it",
    )


def _finding(problem: _DiscrepancyDetail, tool: ToolSpec, effect: ListedEffect, saga_id: str | None) -> Discrepancy:
    parts = parse_call_key(effect.key)
    return Discrepancy(
        kind=problem.kind,
        tool=tool.name,
        key=effect.key,
        saga_id=saga_id,
        step_no=parts.step_no if parts else None,
        id=effect.id,
        amount=effect.amount,
        currency=effect.currency,
        args=effect.args,
        detail=problem.detail,
    )


# Repair: act on what ``reconcile`` found, by recovery where it is enough, else by residuals for an operator.


class RepairAction(Enum):
    """How a finding is repaired: by recovery, as a residual for an operator to decide, or by hand at the provider."""

    RECOVER = auto()
    HOLD = auto()
    BY_HAND = auto()


class RepairReport(FrozenModel):
    """The ids of the sagas being recovered and of those with new residuals, and the keys left for manual repair."""

    recovered: tuple[str, ...]
    held: tuple[str, ...]
    by_hand: tuple[str, ...]


def decide_repair(finding: Discrepancy, state: SagaState | None) -> RepairAction:
    """Decide how to repair a finding.

    An effect without a saga history is never undone automatically: once retention has ended, a valid effect looks the
    same.

    Args:
        finding: What does not agree.
        state: The state of the finding's saga; None if it has no history.
    """
    # The undo of a step finds only one effect, so it can't remove a duplicate.
    can_be_undone = finding.kind in {DiscrepancyKind.ORPHAN, DiscrepancyKind.LATE_FAILURE}
    if finding.saga_id is None or not can_be_undone:
        return RepairAction.BY_HAND
    return RepairAction.RECOVER if state in UNFINISHED else RepairAction.HOLD


def residuals_of(saga_id: str, findings: Sequence[Discrepancy], saga: RecordedSaga | None) -> ResidualsInput:
    """The findings of one saga as residuals. Once they are resolved, a committed saga is committed again."""
    state = saga.state if saga else None
    if state is None or state not in {*LASTING, SagaState.PARTLY_COMPENSATED}:
        state = SagaState.COMPENSATED
    return ResidualsInput(
        saga_id=saga_id,
        cause=RollbackCause(kind=CauseKind.UNKNOWN, message=f"reconciled: {findings[0].detail}"),
        steps=tuple(_reopened(finding, saga) for finding in findings),
        final_state=state,
    )


async def repair(
    client: Client, reconciliation: ReconciliationReport, *, task_queue: str, options: SagaOptions | None = None
) -> RepairReport:
    """Start the repair of every finding that can be repaired from here.

    Args:
        client: Connected with ``CountermandPlugin``.
        reconciliation: What ``reconcile`` returned.
        task_queue: For the residuals of effects whose saga has no history.
        options: The options of the workflows that are started.
    """
    options = options or SagaOptions()
    saga_ids = {finding.saga_id for finding in reconciliation.findings if finding.saga_id is not None}
    sagas = await read_recorded_sagas(client, saga_ids)

    by_hand: list[str] = []
    to_recover: set[str] = set()
    to_hold: dict[str, list[Discrepancy]] = {}
    for finding in reconciliation.findings:
        saga_id = await _saga_id_for_repair(client, finding, sagas.get(finding.saga_id or ""))
        saga = sagas.get(saga_id)
        match decide_repair(finding, saga.state if saga else None):
            case RepairAction.BY_HAND:
                by_hand.append(finding.key)
            case RepairAction.RECOVER:
                to_recover.add(saga_id)
            case RepairAction.HOLD:
                to_hold.setdefault(saga_id, []).append(finding)

    recovered = [saga_id for saga_id in sorted(to_recover) if await recover(client, saga_id, options)]
    for saga_id, findings in sorted(to_hold.items()):
        saga = sagas.get(saga_id)
        residuals = residuals_of(saga_id, findings, saga).model_copy(update={"options": options})
        await reopen(client, residuals, task_queue=saga.task_queue if saga else task_queue)
    return RepairReport(recovered=tuple(recovered), held=tuple(sorted(to_hold)), by_hand=tuple(by_hand))


async def _saga_id_for_repair(client: Client, finding: Discrepancy, saga: RecordedSaga | None) -> str:
    """Return the saga id under which a finding is repaired.

    If Temporal lacks the finding's execution, this is ``<saga>:<execution>``. Another saga may use the plain id, now or
    later, as the next turn of a conversation does after a restore.
    """
    saga_id = finding.saga_id or ""
    key = parse_call_key(finding.key)
    if key is None:
        return saga_id
    if saga and any(step.call.execution == key.execution for step in saga.steps):
        return saga_id
    if key.execution == await read_execution(client, saga_id):
        return saga_id
    return f"{saga_id}:{key.execution}"


def _reopened(finding: Discrepancy, saga: RecordedSaga | None) -> RecordedStep:
    """The finding's step, to be undone: from the saga's history, or from the provider's listing if it has none."""
    step = _step_with(saga, finding.key, finding.tool)
    if step is None:
        parts = parse_call_key(finding.key)
        call = StepContext(
            saga_id=finding.saga_id or "",
            execution=parts.execution if parts else "",
            step_no=finding.step_no or 1,
            key=finding.key,
        )
        return RecordedStep(
            tool=finding.tool,
            call=call,
            args=finding.args,
            outcome=CallOutcome.UNKNOWN,
            stray_attempt=False,
            message=finding.detail,
        )
    changes = {
        # The saga recorded a refusal, but the provider lists the effect.
        "outcome": CallOutcome.UNKNOWN if step.outcome is CallOutcome.REFUSED else step.outcome,
        # With no undo due, and no late request to look for, the step waits for an operator's decision.
        "compensation": CompensationStatus.NONE,
        "check": None,
        "stray_attempt": False,
        # This gives the next undo a new key. Under the old key, the provider would report the failed undo as done.
        "failed_undo": step.undo_ended if finding.kind is DiscrepancyKind.LATE_FAILURE else None,
        "message": finding.detail,
    }
    return step.model_copy(update=changes)
