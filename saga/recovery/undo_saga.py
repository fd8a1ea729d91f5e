"""Undoes a saga whose own workflow has closed: it was terminated or timed out, or it committed and is revoked.

Both cases work alike. Say ``order-7`` has charged a card, and its workflow is gone. A client reads the steps from the
histories, or from the record, and starts the workflow ``UndoSaga`` with them: as ``recover/order-7`` for the janitor,
or as ``revoke/order-7`` for a person. That workflow gives the steps to an executor, which undoes them as the saga
itself would have.
"""

import asyncio
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any, NamedTuple, TypeVar

from pydantic import AliasPath, BaseModel, Field
from temporalio import workflow
from temporalio.client import Client, WorkflowExecutionDescription, WorkflowExecutionStatus, WorkflowHandle
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, WorkflowAlreadyStartedError

from countermand.saga.audit.entries import Actor
from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.resets import reset_since
from countermand.saga.execution.residuals_workflow import tell_session
from countermand.saga.execution.size_limits import slim
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.restore_markers import was_held
from countermand.saga.history.runs import (
    APPLICATION_WORKFLOWS,
    ClosedSaga,
    all_steps,
    describe_workflow,
    inherit,
    inherited_options,
    predates_saga,
    read_closed,
    why_gone,
)
from countermand.saga.history.steps import RecordedStep, decode
from countermand.saga.history.temporal_queries import quoted
from countermand.saga.model.errors import AuditError, CountermandError
from countermand.saga.model.ids import RECOVER, RESIDUALS, REVOKE, execution_of
from countermand.saga.model.reports import LASTING, CauseKind, RollbackCause, SagaReport, SagaState
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset, served_tools, tools_of
from countermand.saga.model.types import ANONYMOUS, EffectKind, FrozenModel, Principal, SagaOptions
from countermand.saga.recovery.saga_reader import final_state, read_report, read_saga
from countermand.saga.recovery.stuck import why_stuck

T = TypeVar("T")

_WORKER_WITHIN = timedelta(seconds=15)
"""How long a revocation may wait for a worker before its caller gets an error."""

_CHECK_EVERY_SECONDS = 2.0


class RecoveryTrigger(FrozenModel):
    """The saga's workflow closed before the saga ended."""

    closed_as: str = Field(description="The status of the saga's workflow, in lower case.")
    found: SagaState = Field(description="The saga's state when its workflow closed.")
    run_id: str = Field(default="", description="The newest run of the saga's workflow when its histories were read.")


class RevocationJobRef(FrozenModel):
    """The job of which a revocation is a part: who has asked for it, and for which sagas."""

    id: str
    requester: Actor
    selection: str


class RevocationTrigger(FrozenModel):
    """Who requested the revocation of a committed saga."""

    by: str = Field(description="Identifies the request: a repeated one has the same value.")
    actor: Actor = Field(description="The person, as the audit log names people.")
    job: RevocationJobRef | None = Field(default=None, exclude_if=lambda job: job is None)


class UndoSagaInput(FrozenModel):
    """A saga without a running workflow, why it is undone, and the steps that its histories record, if any."""

    saga_id: str
    why: RecoveryTrigger | RevocationTrigger
    reason: str
    steps: tuple[RecordedStep, ...]
    principal: Principal = Field(default=ANONYMOUS, description="Its owner, if it has no step that names one.")
    options: SagaOptions = SagaOptions()


@workflow.defn(name="UndoSaga")
class UndoSaga:
    """Undoes the steps under the same idempotency keys as the saga itself, so that nothing is undone twice."""

    @workflow.init
    def __init__(self, start: UndoSagaInput) -> None:
        steps = [SagaStep.of(step, served_tools()) for step in start.steps]
        self._saga = SagaExecutor(start.options, principal=start.principal, recovered=(start.saga_id, steps))
        why = start.why
        if isinstance(why, RevocationTrigger):
            self._record_revocation(why, start.reason)
        else:
            self._saga.journal.record_recovery(why.closed_as, why.found)
            self._saga.journal.record_recovered_steps(steps)

    def _record_revocation(self, why: RevocationTrigger, reason: str) -> None:
        """Record in the audit log who revokes the saga. A job may have two people: its requester, and its confirmer."""
        if why.job is None:
            self._saga.journal.record_revocation(why.actor, reason)
            return
        for person in dict.fromkeys([why.job.requester, why.actor]):
            self._saga.journal.record_revocation(person, reason, job=why.job.id, selection=why.job.selection)

    @workflow.run
    async def run(self, start: UndoSagaInput) -> SagaReport:
        """Undo the saga and return its report. A revocation reports irreversible steps as residuals.

        Raises:
            ApplicationError: A lost saga was reset after its histories were read. Its new run may have committed.
        """
        if isinstance(start.why, RecoveryTrigger):
            return await self._recover(start, start.why)
        return await self._revoke(start, start.why)

    async def _recover(self, start: UndoSagaInput, why: RecoveryTrigger) -> SagaReport:
        # ``run_id`` is empty if a new saga has taken over the id. A newer run is then expected, and is no reset.
        if why.run_id and await reset_since(start.saga_id, why.run_id):
            message = f"{start.saga_id} was reset: nothing was undone"
            raise ApplicationError(message, type="SagaReset", non_retryable=True)
        return await self._saga.rollback(RollbackCause(kind=CauseKind.TERMINATED, message=start.reason))

    async def _revoke(self, start: UndoSagaInput, why: RevocationTrigger) -> SagaReport:
        """Undo a committed saga, and tell its conversation, whose model would assume that the effects remain."""
        report = await self._saga.revoke(RollbackCause(kind=CauseKind.REVOKED, message=start.reason))
        session = start.steps[0].call.session
        # A conversation knows of the revocations that its own turns have requested. ``by`` then begins with its name.
        if not why.by.startswith(f"{session}/"):
            await tell_session(session, report)
        return report

    @workflow.query(name="countermand.status")
    def status(self) -> SagaReport:
        """Return the saga's current report."""
        return self._saga.report()


async def start_undo(client: Client, start: UndoSagaInput, task_queue: str, *, again: bool = False) -> bool:
    """Start ``UndoSaga``. Returns False if it is already running, or has completed and ``again`` is not set."""
    if isinstance(start.why, RevocationTrigger):
        workflow_id = f"{REVOKE}{start.saga_id}"
        memo = {"by": start.why.by}
    else:
        workflow_id = f"{RECOVER}{start.saga_id}"
        memo = None
    reuse = WorkflowIDReusePolicy.ALLOW_DUPLICATE if again else WorkflowIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY
    try:
        await client.start_workflow(
            UndoSaga.run, start, id=workflow_id, task_queue=task_queue, id_reuse_policy=reuse, memo=memo
        )
    except WorkflowAlreadyStartedError:
        return False
    return True


# The tools of an application's saga, for a process that does not have its code.


class _RecordedCall(BaseModel):
    """The tool in a ``CallRequest``, whose class belongs to a higher layer."""

    tool: ToolDescriptor = Field(validation_alias=AliasPath("details", "tool"))


async def tools_for(client: Client, saga_id: str) -> Toolset:
    """The tools by which to read a saga's steps: those that its history describes, or else the client's."""
    saga = await describe_workflow(client, saga_id)
    clients_tools = tools_of(client)
    if saga is None or saga.workflow_type not in APPLICATION_WORKFLOWS:
        return clients_tools

    # Each call of an application arrived as an update, with a description of its tool.
    described: dict[str, ToolSpec] = {}
    async for event in client.get_workflow_handle(saga_id).fetch_history_events():
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        if update.name != "countermand.call":
            continue
        request = await decode(client.data_converter, update.args, _RecordedCall)
        tool = request.tool.as_tool()
        described[tool.name] = tool
    # ``recorded`` looks tools up by name, only to read and undo their steps.
    return Toolset(recorded=lambda name: described.get(name) or clients_tools.find(name))


# Revoke: undo a committed saga later, by its compensations in reverse order.


class NotRevocable(CountermandError):
    """Nothing was done: the saga did not commit, has nothing to undo or a conflict, or needs a second person."""


class RevocationRequestStatus(FrozenModel):
    """The id of the request for a revocation (``by``), and the revocation's report once it has completed."""

    by: str
    report: SagaReport | None


async def revoke_as(client: Client, saga_id: str, why: RevocationTrigger, reason: str) -> SagaReport:
    """Undo a committed saga, and wait for the result. Its caller makes the checks: see ``revocation.client.revoke``."""
    await _start_revocation(client, saga_id, why, reason)
    handle = client.get_workflow_handle_for(UndoSaga.run, f"{REVOKE}{saga_id}")
    return await result_unless_stuck(client, handle, f"the revocation of {saga_id} is stored, but not finished")


async def result_unless_stuck(client: Client, handle: WorkflowHandle[Any, T], consequence: str) -> T:
    """Wait for a workflow. If no worker can run it, raise ``CountermandError`` with the ``consequence`` of that."""
    result = asyncio.create_task(handle.result())
    try:
        while True:
            finished, _ = await asyncio.wait([result], timeout=_CHECK_EVERY_SECONDS)
            if finished:
                return result.result()
            if stuck := await why_stuck(client, handle.id, _WORKER_WITHIN):
                raise CountermandError(f"{consequence}: {stuck.detail}: {stuck.what_to_do}")
    finally:
        result.cancel()


async def revocable(client: Client, saga_id: str) -> bool:
    """Whether a saga committed and did something that can be undone."""
    try:
        await _revocable_steps(client, saga_id)
    except NotRevocable:
        return False
    return True


async def revocation(client: Client, saga_id: str) -> RevocationRequestStatus | None:
    """A saga's revocation, or None if nobody requested one."""
    execution = await describe_workflow(client, f"{REVOKE}{saga_id}")
    if execution is None or await predates_saga(client, execution, saga_id):
        return None
    by: str = await execution.memo_value("by", "")
    if execution.status is not WorkflowExecutionStatus.COMPLETED:
        return RevocationRequestStatus(by=by, report=None)
    return RevocationRequestStatus(
        by=by, report=await client.get_workflow_handle_for(UndoSaga.run, execution.id).result()
    )


async def revoked_among(client: Client, saga_ids: Collection[str]) -> list[SagaReport]:
    """The reports of those sagas whose revocation Temporal lists. A running one is left out if no worker answers."""
    names = ", ".join(quoted(f"{REVOKE}{saga_id}") for saga_id in saga_ids)
    reports: list[SagaReport] = []
    async for run in client.list_workflows(f"WorkflowId IN ({names})"):
        if run.status is WorkflowExecutionStatus.COMPLETED:
            reports.append(await client.get_workflow_handle_for(UndoSaga.run, run.id).result())
        elif run.status is WorkflowExecutionStatus.RUNNING:
            report = await read_report(client, run.id)
            if report:
                reports.append(report)
    return reports


async def resume_revocation(client: Client, saga_id: str) -> bool:
    """Start a revocation again that was terminated or timed out; returns whether there was one to start."""
    stopped = await revocation(client, saga_id)
    if stopped is None or stopped.report is not None:
        return False
    return await _start_revocation(client, saga_id, RevocationTrigger(by=stopped.by, actor="janitor"), "resumed")


class _CommittedSaga(NamedTuple):
    """What a revocation needs of a saga. ``steps`` are those that had effects."""

    steps: Sequence[RecordedStep]
    options: SagaOptions
    task_queue: str


async def _start_revocation(client: Client, saga_id: str, why: RevocationTrigger, reason: str) -> bool:
    """Start the revocation workflow; returns False if it was started before."""
    saga = await _read_from_record(client, saga_id) or await _read_from_histories(client, saga_id)
    # ``slim`` drops large arguments and results, which the undos then read from the histories or the record.
    start = UndoSagaInput(saga_id=saga_id, why=why, reason=reason, steps=slim(saga.steps), options=saga.options)
    if await start_undo(client, start, saga.task_queue):
        return True

    # If the saga's id was used again, the earlier revocation belongs to the saga that had the id before.
    earlier = await describe_workflow(client, f"{REVOKE}{saga_id}")
    if earlier is None or not await predates_saga(client, earlier, saga_id):
        return False
    return await start_undo(client, start, saga.task_queue, again=True)


async def _read_from_record(client: Client, saga_id: str) -> _CommittedSaga | None:
    """Read a saga that has committed in its first run, without its history. None for any other saga."""
    run = await describe_workflow(client, saga_id)
    if run is None or run.status is not WorkflowExecutionStatus.COMPLETED or final_state(run, None) not in LASTING:
        return None
    try:
        # A reset starts a run with another id, so this finds no record for a saga that was reset.
        record = await read_closed(client, saga_id, execution_of(run.run_id))
    except AuditError:
        return None
    if record is None or record.state not in LASTING or await _has_had_residuals(client, saga_id):
        return None

    tools = [tools_of(client).find(step.tool) for step in record.steps]
    if not any(tool is not None and tool.effect is EffectKind.COMPENSABLE for tool in tools):
        # An operator's process may lack the tools. The saga's history describes them.
        return None
    return _CommittedSaga(record.steps, inherit(record.options, SagaOptions()), run.task_queue)


async def _has_had_residuals(client: Client, saga_id: str) -> bool:
    """Whether a saga has a residuals workflow. A committed saga gets one if a call has had a second effect."""
    return await describe_workflow(client, f"{RESIDUALS}{saga_id}") is not None


async def _read_from_histories(client: Client, saga_id: str) -> _CommittedSaga:
    """Read a saga from the runs of all its workflows. Raises as ``_revocable_steps``."""
    steps = await _revocable_steps(client, saga_id)
    saga = await describe_workflow(client, saga_id) or await _require_record(client, saga_id)
    return _CommittedSaga(steps, await inherited_options(client, saga_id, SagaOptions()), saga.task_queue)


async def _revocable_steps(client: Client, saga_id: str) -> list[RecordedStep]:
    """The steps of a committed saga that had effects.

    Raises:
        NotRevocable: It did not commit, or did nothing that can be undone.
    """
    if await was_held(client, saga_id):
        raise NotRevocable(f"saga {saga_id!r} was held after a restore, and not all its steps are known")

    state = await _state_at_close(client, saga_id)
    has_stopped = state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}
    if has_stopped or await _has_had_residuals(client, saga_id):
        # Residuals may have been found, resolved or accepted since. A repeated request gets the first one's result.
        is_repeat = await revocation(client, saga_id) is not None
        state = SagaState.COMMITTED if is_repeat else (await read_saga(client, saga_id)).state
    if state not in LASTING:
        raise NotRevocable(f"saga {saga_id!r} is {state}: only a committed or kept saga can be revoked")

    tools = await tools_for(client, saga_id)
    steps = [step for step in await all_steps(client, saga_id) if tools.named(step.tool).effect is not EffectKind.READ]
    if not any(tools.named(step.tool).effect is EffectKind.COMPENSABLE for step in steps):
        raise NotRevocable(f"saga {saga_id!r} did nothing that can be undone")
    has_pivot = any(tools.named(step.tool).effect is EffectKind.IRREVERSIBLE and step.in_effect for step in steps)
    if has_stopped and has_pivot and state is SagaState.COMMITTED:
        raise NotRevocable(
            f"saga {saga_id!r} was completed after it had stopped past its pivot, so it "
            "can't be revoked: undo its steps by hand"
        )
    return steps


async def _state_at_close(client: Client, saga_id: str) -> SagaState | None:
    """The state in which a saga's own workflow, or its recovery, has closed. A revocation does not change it.

    Raises:
        NotRevocable: One of these workflows is still running, or the saga is unknown.
    """
    saga = await describe_workflow(client, saga_id)
    recovery = await describe_workflow(client, f"{RECOVER}{saga_id}")
    if saga is None:
        record = await _require_record(client, saga_id)
        if await revocation(client, saga_id):
            # The record shows the revoked state. It counts as committed, so a repeated request gets the first result.
            return SagaState.COMMITTED
        return record.state

    is_recovering = recovery is not None and recovery.status is WorkflowExecutionStatus.RUNNING
    if saga.status is not WorkflowExecutionStatus.RUNNING and not is_recovering:
        return final_state(saga, recovery)
    raise still_running(saga)


def still_running(saga: WorkflowExecutionDescription) -> NotRevocable:
    """The error for a saga whose workflow, or its recovery, has not closed."""
    # A saga answers its commit before its workflow has written the audit entries and closed.
    if final_state(saga, None) in LASTING:
        advice = "it has committed, so try again once a worker has ended it"
    else:
        advice = "cancel it instead, with 'temporal workflow cancel', unless it is already being rolled back"
    return NotRevocable(f"saga {saga.id!r} is still running: {advice}")


async def _require_record(client: Client, saga_id: str) -> ClosedSaga:
    """The record of a saga without a history. Raises ``NotRevocable``."""
    if closed := await read_closed(client, saga_id):
        return closed
    raise NotRevocable(await why_gone(client, saga_id) or f"saga {saga_id!r} does not exist")
