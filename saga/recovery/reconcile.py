"""Reconcile: compare what is in effect at the providers with what the sagas recorded.

A saga knows only what its providers returned at the time. Say a refund was reported as done, and failed days later: the
saga reads ``compensated``, but the charge is in effect. Tools can list their provider's effects, each with its
idempotency key, and a key leads to its step. ``reconcile`` looks up each effect's step and each step's effect,
and reports this charge as a ``late_failure``. ``repair`` then hands the step to an operator, as a residual.

A saga is ``held`` if it was under way in a backup that was restored. It may then have steps that no history shows.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from enum import StrEnum
from typing import NamedTuple

from pydantic import Field, ValidationError
from temporalio.client import Client

from countermand.saga.history.load import Ledger, load
from countermand.saga.history.runs import closed_sagas_of, why_gone
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.ledger.saga import RecordedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.idempotency_keys import ParsedKey, parse_call_key, saga_digest
from countermand.saga.model.ids import SagaName
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import LASTING, CauseKind, CompensationStatus, RollbackCause, SagaState
from countermand.saga.model.tool_options import EffectStatus, ListedEffect
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, JsonObject, SagaOptions, StepContext
from countermand.saga.records.store import records_of
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.saga.recovery.saga_reader import list_saga_ids
from countermand.saga.recovery.send import DEFAULT_OPTIONS, reopen
from countermand.saga.recovery.terminated_saga import recover_located

_OF_NO_STEP = (
    "its key is not that of a step: another system has made it, or an undo that has not ended, or that 0.6 ran"
)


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
    newest = await _load_all(client, listed_ids | {saga.saga_id for saga in named_by_effects})

    # An effect can't be compared if its saga's record has expired, or if its saga is another application's.
    ids_with_saga = {saga.saga_id for saga in newest}
    expired = {
        saga for saga in named_by_effects if saga.saga_id not in ids_with_saga and await why_gone(client, saga.saga_id)
    }
    # It may also be that of an earlier saga with the same id.
    ledgers = newest | await _load_all(client, map(str, named_by_effects - newest.keys() - expired))
    foreign = {name: ledger for name, ledger in ledgers.items() if _is_foreign(ledger, tools, own_queues)}
    left_out = expired | foreign.keys()
    sagas = {name: _renamed(ledger, new_names) for name, ledger in ledgers.items() if name not in foreign}
    of_undos = await _keys_of_undos(client, {key for _, key in listed} - saga_by_key.keys(), ledgers.values())
    effects = {
        (tool, key): found
        for (tool, key), found in listed.items()
        if saga_by_key.get(key) not in left_out and key not in of_undos
    }

    used = _names_of_used_tools([ledger.saga for ledger in sagas.values()], tools)
    unlisted = [tools.named(name) for name in sorted(used - listing_tools)]
    if more := [tool for tool in unlisted if tool.list_effects]:
        # These tools of an application were found only through its sagas. Start over, to list effects first.
        return await _compare(client, [*known, *more], own_queues)

    findings: list[Discrepancy] = []
    for (tool_name, key), by_id in effects.items():
        first, *further = by_id.values()
        tool = tools.named(tool_name)
        name = saga_by_key.get(key)
        saga_id = name and name.saga_id
        ledger = sagas.get(name) if name else None
        if problem := _check_effect(tool, first, ledger, began):
            findings.append(_finding(problem, tool, first, saga_id))
        if ledger is None or not ledger.segments.is_running:
            duplicate = _DiscrepancyDetail(
                DiscrepancyKind.DUPLICATE, f"the provider also lists {first.id} with this key"
            )
            findings += [_finding(duplicate, tool, effect, saga_id) for effect in further]
    for ledger in sagas.values():
        findings += _missing_effects(ledger, listing_tools, effects.keys(), began)

    return ReconciliationReport(
        began=began,
        effects=len(effects),
        sagas=len(sagas),
        expired=sum(saga_by_key.get(key) in expired for _, key in listed),
        unlisted=tuple(tool.name for tool in unlisted if tool.effect is EffectKind.COMPENSABLE),
        foreign=tuple(sorted({ledger.segments.task_queue for ledger in foreign.values()})),
        findings=tuple(findings),
    )


async def _keys_of_undos(client: Client, keys: Collection[str], ledgers: Iterable[Ledger]) -> set[str]:
    """The keys with which undos have called declared tools. Such an effect, like a credit, is meant to stay."""
    in_ledgers = {key for ledger in ledgers for step in ledger.saga.steps for key in step.inner_keys}
    return in_ledgers | await records_of(client).inner_keys_among(keys)


def _new_names(tools: Iterable[ToolSpec]) -> dict[str, str]:
    """Return the names of the renamed tools, by their former names."""
    new_names: dict[str, str] = {}
    for tool in tools:
        # Skip the copy of a renamed tool that undoes its old steps: that copy's ``name`` is one of the former names.
        if tool.name not in tool.formerly:
            new_names |= dict.fromkeys(tool.formerly, tool.name)
    return new_names


def _renamed(ledger: Ledger, new_names: Mapping[str, str]) -> Ledger:
    """Give a saga's steps the current names of their tools, under which their effects are listed."""
    steps = [step.changed(tool=new_names.get(step.tool, step.tool)) for step in ledger.saga.steps]
    return replace(ledger, saga=replace(ledger.saga, by_name={step.name: step for step in steps}))


async def _list_effects(tools: Iterable[ToolSpec]) -> dict[tuple[str, str], dict[str, ListedEffect]]:
    """Ask the providers for their effects. Returns them by their tool's name and their key, and then by their id."""
    effects: dict[tuple[str, str], dict[str, ListedEffect]] = {}
    for tool in tools:
        if tool.list_effects is None:
            continue
        for effect in await tool.list_effects():
            # The pages of a listing may overlap.
            effects.setdefault((tool.name, effect.key), {}).setdefault(effect.id, effect)
    return effects


def _is_foreign(ledger: Ledger, tools: Toolset, own_queues: Collection[str]) -> bool:
    """Whether a saga is another application's: it ran on another task queue, with a tool that this process lacks."""
    if not own_queues or ledger.segments.task_queue in own_queues:
        return False
    return any(tools.find(step.tool) is None for step in ledger.saga.steps)


def _names_of_used_tools(sagas: Iterable[RecordedSaga], tools: Toolset) -> set[str]:
    """The names of the tools of these sagas' steps. Raises ``ToolMissing`` if one is not in ``tools``."""
    names: set[str] = set()
    for saga in sagas:
        names.update(step.tool for step in saga.steps)
    if unknown := {name for name in names if tools.find(name) is None}:
        # Without these tools their effects can't be listed, and the comparison would be incomplete.
        raise ToolMissing(*unknown)
    return names


async def _load_all(client: Client, names: Iterable[str]) -> dict[SagaName, Ledger]:
    """The sagas of these names, without those that have neither history nor record."""
    ledgers = await bounded_gather(lambda name: load(client, name), names)
    return {ledger.segments.name: ledger for ledger in ledgers if ledger is not None}


async def _saga_ids_by_key(client: Client, keys: Iterable[str], listed_ids: set[str]) -> dict[str, SagaName]:
    """Find the saga of each key, among those that Temporal lists and those in the audit log. Omit foreign keys."""
    own_keys = [parsed for key in keys if (parsed := parse_call_key(key))]
    digests = {key.saga_digest for key in own_keys}
    records = closed_sagas_of(client)
    logged_ids = await records.ids_with_digests(digests) if records and digests else set[str]()

    by_digest: dict[str, list[str]] = {}
    for saga_id in sorted(listed_ids | logged_ids):
        by_digest.setdefault(saga_digest(saga_id), []).append(saga_id)
    return {
        key.call_key: SagaName(await _saga_id_of(client, key, by_digest.get(key.saga_digest, [])), key.execution)
        for key in own_keys
    }


async def _saga_id_of(client: Client, key: ParsedKey, candidates: Sequence[str]) -> str:
    """Choose a key's saga among the ``candidates``, which have its digest."""
    if not candidates:
        # Say the saga began after a backup that was restored. Its effects need an id under which they can be held.
        return f"unknown-{key.saga_digest}"
    if len(candidates) > 1:
        # Among millions of ids, two may have the same digest.
        for saga_id in candidates:
            if await load(client, saga_id, key.execution):
                return saga_id
    return candidates[0]


def _step_with(steps: Iterable[RecordedStep], key: str, tool: str) -> RecordedStep | None:
    """Find a saga's step by its key and its tool. After a reset, two tools may have had the same key."""
    return next((step for step in steps if step.call.step_key == key and step.tool == tool), None)


def _check_effect(
    tool: ToolSpec, effect: ListedEffect, ledger: Ledger | None, began: datetime
) -> _DiscrepancyDetail | None:
    """What is wrong with an effect that a provider lists, if anything is. ``began`` is the time of the listing."""
    if effect.status is EffectStatus.PASSED_ON:
        # A later call has taken the effect over, as a capture does with a hold.
        return None
    if ledger is None:
        detail = "no saga with this key has a history (any more)" if parse_call_key(effect.key) else _OF_NO_STEP
        return _DiscrepancyDetail(DiscrepancyKind.ORPHAN, detail)

    saga = ledger.saga
    step = _step_with(saga.steps, effect.key, tool.name)
    # A running saga may yet record or undo the effect. An operator who accepts a saga accepts its unknown steps too.
    if ledger.segments.is_running or _was_accepted(saga, step):
        return None
    if step is None:
        return _DiscrepancyDetail(DiscrepancyKind.ORPHAN, f"saga {saga.id} has no such step")
    return _check_against_step(tool, effect, ledger, step, began)


def _check_against_step(
    tool: ToolSpec, effect: ListedEffect, ledger: Ledger, step: RecordedStep, began: datetime
) -> _DiscrepancyDetail | None:
    """Compare a listed effect with its step, in a saga that is not running."""
    saga = ledger.saga
    if _keeps(saga, step):
        return _check_amount(tool, effect, step)
    was_undone_since_listing = step.undo_ended is not None and step.undo_ended > began
    if _is_residual(ledger, step) or was_undone_since_listing:
        return None
    if step.compensation is CompensationStatus.DONE:
        return _DiscrepancyDetail(DiscrepancyKind.LATE_FAILURE, "its undo was reported done, but it is still in effect")
    return _DiscrepancyDetail(DiscrepancyKind.ORPHAN, f"saga {saga.id} is {saga.state} and does not keep it")


def _was_accepted(saga: RecordedSaga, step: RecordedStep | None) -> bool:
    """Return True if a step is missing or in doubt in a saga that an operator has accepted as committed."""
    is_unknown = step is None or (step.outcome is CallOutcome.UNKNOWN and step.in_effect)
    has_decided = saga.held or (step is not None and bool(saga.decisions))
    return has_decided and saga.state is SagaState.COMMITTED and is_unknown


def _keeps(saga: RecordedSaga, step: RecordedStep) -> bool:
    """Return True if the effect should exist: the step is done and not undone, and its saga keeps or holds it."""
    if step.outcome is not CallOutcome.DONE or not step.in_effect:
        return False
    # After a restore, the effects stay until an operator decides.
    is_held = saga.held and saga.state is SagaState.NEEDS_ATTENTION
    return is_held or (step.is_settled and saga.final_state in LASTING)


def _is_residual(ledger: Ledger, step: RecordedStep) -> bool:
    """Whether the saga itself reports the step as a residual. Its listed effect is then no disagreement."""
    if ledger.segments.is_lost:
        return False
    is_under_way = ledger.saga.state is SagaState.COMPENSATING and not step.is_settled
    return is_under_way or (step.in_effect and not step.is_settled)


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
    ledger: Ledger, listing_tools: Collection[str], listed: Collection[tuple[str, str]], began: datetime
) -> list[Discrepancy]:
    """The effects that a committed saga keeps and no provider lists. ``listed`` has each effect's tool and key."""
    saga = ledger.saga
    record = ledger.segments.record
    # Providers need not list older effects.
    is_too_old = record is not None and record.decided < began - RETENTION_AT_LEAST
    if ledger.segments.is_running or is_too_old:
        return []

    findings: list[Discrepancy] = []
    for step in saga.steps:
        if step.tool not in listing_tools or not _keeps(saga, step):
            continue
        ended = step.ended or (record and record.decided)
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


class RepairReport(FrozenModel):
    """The ids of the sagas being recovered and of those with new residuals, and the keys left for manual repair."""

    recovered: tuple[str, ...]
    held: tuple[str, ...]
    by_hand: tuple[str, ...]


async def repair(
    client: Client, reconciliation: ReconciliationReport, *, task_queue: str, options: SagaOptions = DEFAULT_OPTIONS
) -> RepairReport:
    """Start the repair of every finding that can be repaired from here.

    Args:
        client: Connected with ``CountermandPlugin``.
        reconciliation: What ``reconcile`` returned.
        task_queue: For the residuals of effects whose saga has no history.
        options: The options of the workflows that are started.
    """
    by_hand: list[str] = []
    by_saga: dict[SagaName, list[Discrepancy]] = {}
    for finding in reconciliation.findings:
        key = parse_call_key(finding.key)
        # The undo of a step finds only one effect, so it can't remove a duplicate.
        if key and finding.saga_id and finding.kind in {DiscrepancyKind.ORPHAN, DiscrepancyKind.LATE_FAILURE}:
            by_saga.setdefault(SagaName(finding.saga_id, key.execution), []).append(finding)
        else:
            by_hand.append(finding.key)

    recovered: list[str] = []
    held: list[str] = []
    for name, findings in sorted(by_saga.items()):
        ledger = await load(client, *name)
        if ledger is not None and ledger.segments.is_lost:
            if await recover_located(client, ledger.segments, options):
                recovered.append(ledger.segments.id)
            continue
        # An effect without a saga is never undone automatically: after retention, a valid effect looks the same.
        known = ledger.saga.steps if ledger else ()
        steps = [_reopened(finding, name, known) for finding in findings]
        cause = RollbackCause(kind=CauseKind.UNKNOWN, message=f"reconciled: {findings[0].detail}")
        await reopen(client, name, steps, cause, task_queue=task_queue, options=options)
        held.append(ledger.segments.id if ledger else str(name))
    return RepairReport(recovered=tuple(recovered), held=tuple(held), by_hand=tuple(by_hand))


def _reopened(finding: Discrepancy, saga: SagaName, steps: Iterable[RecordedStep]) -> RecordedStep:
    """The finding's step, to be undone: from the saga's history, or from the provider's listing if it has none."""
    step = _step_with(steps, finding.key, finding.tool)
    if step is None:
        call = StepContext(
            saga_id=saga.saga_id,
            execution=saga.execution,
            step_no=finding.step_no or 1,
            key=finding.key,
            rule="",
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
        "failed_undo": step.undo_ended or datetime.now(UTC) if finding.kind is DiscrepancyKind.LATE_FAILURE else None,
        "message": finding.detail,
    }
    return step.reopened(**changes)
