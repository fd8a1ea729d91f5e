"""The audit journal: a workflow collects a saga's entries in order, and submits them when the saga closes.

So the audit log costs a saga one activity, however many steps it has. Entries have only digests of arguments, results
and reasons.
"""

from collections.abc import Callable
from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ActivityError, WorkflowAlreadyStartedError

from countermand.saga.audit.chain import AuditReceipt
from countermand.saga.audit.entries import (
    HAS_LOG,
    ApprovalEntry,
    AuditEntry,
    CloseEntry,
    DecisionEntry,
    MessageEntry,
    OutcomeEntry,
    RecoveryEntry,
    ResidualEntry,
    RevokeEntry,
    Ruling,
    SagaAuditEntries,
    StepEntry,
    UndoEntry,
    VerdictEntry,
    digest,
)
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.history.temporal_queries import owned_by
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.default_timeouts import APPEND, RETRY_ACTIVITY, RetryActivityInput
from countermand.saga.model.ids import append_id
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import ANONYMOUS, CallOutcome, Principal
from countermand.saga.model.user_accounts import stored_name
from countermand.saga.model.workflow_helpers import recorded_flag, uninterrupted, workflow_logger

_APPEND_TIMEOUT = timedelta(seconds=2)
"""How long a saga's result waits for the log, at most."""


class AuditJournal:
    """Collects one workflow's audit entries about a saga, and appends them at its close if the worker has a log."""

    def __init__(self, saga_id: str, principal: Principal = ANONYMOUS) -> None:
        self._saga_id = saga_id
        self._principal = principal.stored
        self._worker_has_log = HAS_LOG in workflow.extern_functions()
        # A replay learns only at the close whether the original worker had a log, so it collects the entries anyway.
        self._enabled = self._worker_has_log or workflow.unsafe.is_replaying()
        self._entries: list[AuditEntry] = []
        self._with_outcome: set[SagaStep] = set()
        self._submissions = 0

    def record_message(self, text: str, *, by: str) -> None:
        """Record the message that the saga acts on. ``by`` is the sender's account."""
        self._add(MessageEntry, f"customer:{stored_name(by)}", text=digest(text))

    def record_decision(self, agent: str, *, model: str, prompt: str, reply: str) -> None:
        """Record a model call. ``prompt`` and ``reply`` are the digests of its whole input and of its response."""
        self._add(DecisionEntry, f"agent:{agent}", model=model, prompt=prompt, reply=reply)

    def record_verdict(self, tool: str, args: str, *, rule: str, verdict: Ruling, step_no: int | None = None) -> None:
        """Record the guard's verdict on a call. ``args`` is a digest; ``step_no`` is None unless it becomes a step."""
        self._add(
            VerdictEntry,
            "guard",
            rule=rule,
            verdict=verdict,
            step_no=step_no,
            tool=tool,
            args=args,
            principal=self._principal,
        )

    def record_step(self, step: SagaStep, *, needs_approval: bool = False) -> None:
        """Record a new step, and the guard's verdict on it."""
        if not self._enabled:
            return
        actor = f"agent:{step.call.agent}" if step.call.agent else "executor"
        args = args_digest(step.record)
        verdict = "needs_approval" if needs_approval else "allowed"
        self.record_verdict(step.tool.name, args, rule=step.call.rule, verdict=verdict, step_no=step.no)
        self._add(StepEntry, actor, step, tool=step.tool.name, effect=step.tool.effect, args=args)

    def record_approval(self, step: SagaStep, *, granted: bool, by: str, reason: str) -> None:
        """Record that a step was approved, refused, or not decided in time. ``by`` is an actor."""
        self._add(ApprovalEntry, by, step_no=step.no, granted=granted, reason=digest(reason) if reason else None)

    def record_recovered_steps(self, steps: list[SagaStep]) -> None:
        """Record the steps of a workflow that closed before it could submit its entries."""
        for step in steps:
            self.record_step(step)
            self.record_outcome(step)

    def record_outcome(self, step: SagaStep) -> None:
        """Record a forward call's outcome, once per step."""
        if not self._enabled or step in self._with_outcome:
            return
        self._with_outcome.add(step)
        self._add(
            OutcomeEntry,
            step.forward.completed_by,
            step,
            result=result_digest(step.record),
            outcome=step.outcome or CallOutcome.UNKNOWN,
            repeated=step.was_done_before,
        )

    def record_revised_outcome(self, step: SagaStep) -> None:
        """Record an outcome that replaces the one which the log has for a step."""
        self._with_outcome.discard(step)
        self.record_outcome(step)

    def record_undo(self, step: SagaStep, actor: str = "executor") -> None:
        """Record that an undo finished or failed."""
        self._add(
            UndoEntry,
            actor,
            step,
            undo_no=step.record.undo_no or 1,
            compensation=step.record.compensation,
            verified=step.verified,
        )

    def record_recovery(self, closed_as: str, state: SagaState) -> None:
        """Record that the janitor recovers a saga whose workflow closed as ``closed_as`` in ``state``."""
        self._add(RecoveryEntry, "janitor", closed_as=closed_as, found=state)

    def record_revocation(self, by: str, reason: str, *, job: str | None = None, selection: str = "") -> None:
        """Record that a committed saga is being revoked, perhaps by a job that has chosen many."""
        self._add(RevokeEntry, by, reason=digest(reason), job=job, selection=digest(selection) if job else None)

    def record_residual(self, step: SagaStep, *, decision: str, by: str, reason: str) -> None:
        """Record that an effect remains (``decision="left"``), or an operator's decision about it."""
        hashed = digest(reason) if reason else None
        self._add(ResidualEntry, by, step, tool=step.tool.name, decision=decision, reason=hashed)

    async def close(self, report: SagaReport, record: Callable[[], ClosedSaga | None]) -> None:
        """Append all entries and the saga's record. An unavailable log delays its result by two seconds at most."""
        # A replay must do what the original worker did, so the flag is recorded. Only True adds an event to the
        # history, so the flag marks the rare case.
        if recorded_flag("unaudited", value=not self._worker_has_log):
            return

        why: dict[str, object] = {}
        if (cause := report.cause) is not None:
            why = {"cause": cause.kind, "cause_step": cause.step_no, "message": digest(cause.message)}
        tenant = self._principal.tenant
        self._add(CloseEntry, "executor", state=report.state, cancelled=report.cancelled, tenant=tenant, **why)

        submitted = SagaAuditEntries(saga_id=self._saga_id, entries=tuple(self._entries))
        # A later segment closes its journal after each change, and submits only the new entries.
        self._entries = []
        self._submissions += 1
        await uninterrupted(_append(submitted, record(), self._submissions))

    def _add(self, kind: type[AuditEntry], actor: str, step: SagaStep | None = None, /, **fields: object) -> None:
        """Add an entry, with its number, its time, and the number and key of ``step`` if it is about one."""
        if not self._enabled:
            return
        common: dict[str, object] = {"seq": len(self._entries) + 1, "time": workflow.now(), "actor": actor}
        if step is not None:
            common.update(step_no=step.no, key=step.call.step_key)
        self._entries.append(kind.model_validate({**common, **fields}))


async def _append(entries: SagaAuditEntries, closed: ClosedSaga | None, submission: int) -> None:
    """Append the entries with one activity. If it fails, a workflow that outlives this one retries it.

    Not as a local activity: if its workflow task were lost, the log could say that a saga committed which did not.
    """
    try:
        await workflow.execute_activity(
            APPEND,
            args=[entries, closed],
            result_type=AuditReceipt,
            schedule_to_close_timeout=_APPEND_TIMEOUT,
            retry_policy=RetryPolicy(maximum_attempts=1),
        )
    except ActivityError:
        await _retry_in_background(entries, closed, submission)


async def _retry_in_background(entries: SagaAuditEntries, closed: ClosedSaga | None, submission: int) -> None:
    """Leave the append to a workflow that retries it, so that an outage of the log does not hold up the saga."""
    try:
        # Await the child's start, not its result: the server drops a child that has not started when its parent closes.
        await workflow.start_child_workflow(
            RETRY_ACTIVITY,
            RetryActivityInput(activity=APPEND, args=(entries, closed)),
            id=append_id(workflow.info().workflow_id, submission),
            id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE,
            parent_close_policy=workflow.ParentClosePolicy.ABANDON,
            # By its owner, a revocation finds the record that it has to wait for.
            search_attributes=owned_by(closed.options, closed.principal) if closed else None,
        )
    except WorkflowAlreadyStartedError:
        # An earlier run with this workflow's id has started such a child, which is still retrying.
        workflow_logger.warning(
            "the audit log may lack entries of %s, because its run before a reset still writes there: "
            "run 'countermand audit verify' to see which",
            workflow.info().workflow_id,
        )


def args_digest(step: RecordedStep) -> str:
    """The digest of a step's arguments, even if the step was passed on without them."""
    return step.left_out.args if step.left_out else digest(step.args)


def result_digest(step: RecordedStep) -> str | None:
    """The digest of a step's result, if it has one."""
    if step.left_out is not None:
        return step.left_out.result
    return None if step.result is None else digest(step.result)
