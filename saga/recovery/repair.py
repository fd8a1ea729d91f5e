"""Repair: act on what ``reconcile`` found, by recovery where it is enough, else by residuals for an operator."""

from collections.abc import Sequence
from enum import Enum, auto

from temporalio.client import Client

from countermand.saga.execution.residuals import ResidualsInput
from countermand.saga.history.ledgers import read_execution
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.idempotency_keys import StepKey, parse_key
from countermand.saga.model.reports import UNFINISHED, Cause, CauseKind, Compensation, SagaState
from countermand.saga.model.types import Frozen, Outcome, SagaOptions, StepContext
from countermand.saga.recovery.reconcile import Finding, FindingKind, Reconciliation, read_recorded_sagas
from countermand.saga.recovery.recover import recover
from countermand.saga.recovery.residuals import hold
from countermand.saga.recovery.sagas import RecordedSaga


class RepairAction(Enum):
    """How a finding is repaired: by the saga's recovery, by an operator's decision, or by hand at the provider."""

    RECOVER = auto()
    HOLD = auto()
    BY_HAND = auto()


class Repairs(Frozen):
    """What was started: ids of recovered sagas, and of those with new residuals; and the keys that are left by hand."""

    recovered: tuple[str, ...]
    held: tuple[str, ...]
    by_hand: tuple[str, ...]


def decide_repair(finding: Finding, state: SagaState | None) -> RepairAction:
    """Decide how to repair a finding.

    An effect without a saga history is never undone automatically: once retention has ended, a valid effect looks the
    same.

    Args:
        finding: What does not agree.
        state: Of the finding's saga; None if it has no history.
    """
    if finding.saga_id is None or finding.kind in {FindingKind.MISSING, FindingKind.AMOUNT_DIFFERS}:
        return RepairAction.BY_HAND
    return RepairAction.RECOVER if state in UNFINISHED else RepairAction.HOLD


def residuals_of(saga_id: str, findings: Sequence[Finding], account: RecordedSaga | None) -> ResidualsInput:
    """The findings of one saga as residuals. Once they are resolved, a committed saga is committed again."""
    state = account.state if account else None
    return ResidualsInput(
        saga_id=saga_id,
        cause=Cause(kind=CauseKind.UNKNOWN, message=f"reconciled: {findings[0].detail}"),
        steps=tuple(_reopened(finding, account) for finding in findings),
        mended=state
        if state is SagaState.COMMITTED or state is SagaState.PARTLY_COMPENSATED
        else SagaState.COMPENSATED,
    )


async def repair(
    client: Client, reconciliation: Reconciliation, *, task_queue: str, options: SagaOptions | None = None
) -> Repairs:
    """Start the repair of every finding that can be repaired from here.

    Args:
        client: Connected with ``CountermandPlugin``.
        reconciliation: What ``reconcile`` returned.
        task_queue: For the residuals of effects whose saga has no history.
        options: Of the workflows that are started.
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
    """The id under which a finding is repaired.

    That of an execution which Temporal lacks is ``<saga>:<execution>``. Another saga may have its id by now, or get it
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
        "first_undo": None,
        "stray_attempt": False,
        "failed_undo": step.undo_ended if finding.kind is FindingKind.LATE_FAILURE else None,
        "message": finding.detail,
    }
    return step.model_copy(update=changes)
