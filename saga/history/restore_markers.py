"""The traces of a backup restore in Temporal: terminated workflows, and sagas held for an operator's decision.

A saga that was open in a backup may have made more calls since, or committed, and no history shows that. Undoing the
steps that the backup knows could refund an order that was shipped. So a restore terminates such a saga, and holds
its steps as residuals, which only an operator resolves.

A workflow of the user's own may have begun its saga only after the backup. Nothing shows which workflows have a saga
ahead of them. So a restore signals each that was busy, and that holds its saga if it comes to one. So do its
children, and the runs as which it continues: any of them may repeat a run that the backup lacks.
"""

from typing import NoReturn, cast

from temporalio import workflow
from temporalio.client import Client, WorkflowExecution, WorkflowExecutionStatus

from countermand.saga.history.load import load
from countermand.saga.history.temporal_queries import closing_event
from countermand.saga.ledger.saga import AFTER_BACKUP_NAME
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import UndoRecheck
from countermand.saga.model.idempotency_keys import call_key_of
from countermand.saga.model.ids import SagaName, StepId
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, Principal, StepContext

STOPPED = "it was running in a backup that was restored"
"""The reason with which a restore terminates a workflow."""

RESTORED = "countermand.restored"
"""The signal to a workflow that was busy in a backup, and had no open saga; and the header of the runs it starts."""

_LAST = 999
"""The step number of ``AFTER_BACKUP``, higher than that of any real step."""


def _never_called(*_given: object) -> NoReturn:
    raise NotImplementedError("it only stands for calls that no history has")


AFTER_BACKUP = ToolSpec(
    name=AFTER_BACKUP_NAME,
    description="Whatever a saga did after a backup was taken.",
    effect=EffectKind.IRREVERSIBLE,
    args=FrozenModel,
    result=FrozenModel,
    forward=_never_called,
)
"""A placeholder tool. Each held saga gets a step of it in doubt, so undoing its known steps can't end the rollback."""


class RestoreNotice:
    """The handler of the signal ``RESTORED``, which the plugin gives every workflow."""

    def __init__(self) -> None:
        self.is_received = False

    def __call__(self, _reason: str) -> None:
        """Remember the signal."""
        self.is_received = True


def is_restored() -> bool:
    """From a workflow, whether it repeats what it may have done before a backup was restored."""
    notice = cast("object", workflow.get_signal_handler(RESTORED))
    is_notified = isinstance(notice, RestoreNotice) and notice.is_received
    return is_notified or RESTORED in workflow.info().headers


def after_backup(saga: SagaName, principal: Principal, like: StepContext | None = None) -> RecordedStep:
    """Build the placeholder step for whatever a saga did after the backup. ``like`` is one of its calls, if any."""
    like = like or StepContext(saga_id=saga.saga_id, step_no=_LAST, key=saga.saga_id, principal=principal)
    call = StepContext(
        saga_id=saga.saga_id,
        execution=saga.execution,
        step_no=_LAST,
        key=call_key_of(StepId(*saga, _LAST)),
        principal=like.principal,
        session=like.session,
        rule=like.rule,
    )
    # ``stray_attempt`` would say that a request may still be on its way. This step has sent none.
    return RecordedStep(tool=AFTER_BACKUP.name, call=call, args={}, outcome=CallOutcome.UNKNOWN, stray_attempt=False)


def held_for_operator(step: RecordedStep) -> RecordedStep:
    """Return the step changed so that no undo or recheck runs until an operator decides.

    A segment runs ``PENDING`` undos and rechecks undone steps. Any other residual waits for an operator.
    """
    if step.in_effect:
        step = step.changed(is_settled=False)
    if step.compensation is CompensationStatus.PENDING:
        has_begun = bool(step.undo_no)
        if not has_begun:
            return step.model_copy(update={"compensation": CompensationStatus.NONE})
        message = "it was under way in the backup, and may have finished"
        return step.model_copy(update={"compensation": CompensationStatus.FAILED, "message": message})

    if step.compensation in {CompensationStatus.DONE, CompensationStatus.NOOP, CompensationStatus.UNCLEAR}:
        # Marking the last recheck as done prevents further ones.
        check = step.check or UndoRecheck(was_undone=step.compensation is CompensationStatus.DONE)
        last_recheck = check.model_copy(update={"is_last": True})
        return step.model_copy(update={"check": last_recheck})
    return step


async def was_held(client: Client, saga_id: str) -> bool:
    """Return True if a saga was held after a restore, even if it is resolved by now."""
    ledger = await load(client, saga_id)
    return ledger is not None and ledger.saga.held


async def was_stopped(client: Client, run: WorkflowExecution | None) -> bool:
    """Whether a restore has terminated a run."""
    return run is not None and await termination_reason(client, run) == STOPPED


async def termination_reason(client: Client, run: WorkflowExecution) -> str | None:
    """Why a run was terminated; None if it was not."""
    if run.status is not WorkflowExecutionStatus.TERMINATED:
        return None
    last = await closing_event(client, run)
    return last.workflow_execution_terminated_event_attributes.reason
