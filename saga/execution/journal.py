"""The audit journal: a workflow collects a saga's entries in order, and submits them when the saga closes.

So the audit log costs a saga one activity, however many steps it has. Entries have only digests of arguments, results
and reasons. The rest of this module keeps a saga's payloads and its history within Temporal's size limits.
"""

from collections.abc import Callable, Iterable
from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ActivityError, WorkflowAlreadyStartedError

from countermand.saga.audit.chain import Receipt
from countermand.saga.audit.entries import (
    HAS_LOG,
    ApprovalEntry,
    CloseEntry,
    DecisionEntry,
    Entry,
    MessageEntry,
    OutcomeEntry,
    RecoveryEntry,
    ResidualEntry,
    RevokeEntry,
    Ruling,
    SagaEntries,
    StepEntry,
    UndoEntry,
    VerdictEntry,
    digest,
)
from countermand.saga.execution.step import Step
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.ids import AUDIT
from countermand.saga.model.in_workflow import recorded_answer, uninterrupted, workflow_logger
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.retries import APPEND, RETRY_ACTIVITY, Retry
from countermand.saga.model.sizes import (
    CARRIED_BYTES,
    HISTORY_BYTES,
    HISTORY_EVENTS,
    IN_FLIGHT_BYTES,
    LARGEST_MAX_BYTES,
    MAX_STEPS,
    json_bytes,
    over_limit,
)
from countermand.saga.model.types import ANONYMOUS, LeftOut, Outcome, Principal

_APPEND_TIMEOUT = timedelta(seconds=2)
"""How long a saga's result waits for the log, at most."""

_REPEATED_BYTES = 128_000
"""The budget for the arguments and results of the steps that ``once_per`` did not repeat."""


class Journal:
    """Collects one workflow's audit entries about a saga, and appends them at its close if the worker has a log."""

    def __init__(self, saga_id: str, principal: Principal = ANONYMOUS) -> None:
        self._saga_id = saga_id
        self._principal = principal
        self._worker_has_log = HAS_LOG in workflow.extern_functions()
        # A replay learns only at the close whether the original worker had a log, so it collects the entries anyway.
        self._enabled = self._worker_has_log or workflow.unsafe.is_replaying()
        self._entries: list[Entry] = []
        self._with_outcome: set[Step] = set()

    def record_message(self, text: str, *, by: str) -> None:
        """Record the message that the saga acts on. ``by`` is the sender's account."""
        self._add(MessageEntry, f"customer:{by}", text=digest(text))

    def record_decision(self, agent: str, *, model: str, prompt: str, reply: str) -> None:
        """Record a model call. ``prompt`` and ``reply`` are the digests of its whole input and of its answer."""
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

    def record_step(self, step: Step, *, needs_approval: bool = False) -> None:
        """Record a new step, and the guard's verdict on it."""
        if not self._enabled:
            return
        actor = f"agent:{step.call.agent}" if step.call.agent else "executor"
        args = args_digest(step)
        verdict = "needs_approval" if needs_approval else "allowed"
        self.record_verdict(step.tool.name, args, rule=step.call.rule, verdict=verdict, step_no=step.no)
        self._add(StepEntry, actor, step, tool=step.tool.name, effect=step.tool.effect, args=args)

    def record_approval(self, step: Step, *, granted: bool, by: str, reason: str) -> None:
        """Record that a step was approved, refused, or not decided in time. ``by`` is an actor."""
        self._add(ApprovalEntry, by, step_no=step.no, granted=granted, reason=digest(reason) if reason else None)

    def record_recovered_steps(self, steps: list[Step]) -> None:
        """Record the steps of a workflow that closed before it could submit its entries."""
        for step in steps:
            self.record_step(step)
            self.record_outcome(step)

    def record_outcome(self, step: Step) -> None:
        """Record a forward call's outcome, once per step."""
        if not self._enabled or step in self._with_outcome:
            return
        self._with_outcome.add(step)
        self._add(
            OutcomeEntry,
            step.completed_by,
            step,
            result=result_digest(step),
            outcome=step.outcome or Outcome.UNKNOWN,
            repeated=step.was_done_before,
        )

    def record_undo(self, step: Step, actor: str = "executor") -> None:
        """Record that an undo finished or failed."""
        self._add(
            UndoEntry, actor, step, undo_no=step.undo_no or 1, compensation=step.compensation, verified=step.verified
        )

    def record_recovery(self, closed_as: str, state: SagaState) -> None:
        """Record that the janitor recovers a saga whose workflow closed as ``closed_as`` in ``state``."""
        self._add(RecoveryEntry, "janitor", closed_as=closed_as, found=state)

    def record_revocation(self, by: str, reason: str, *, job: str | None = None, selection: str = "") -> None:
        """Record that a committed saga is being revoked, perhaps by a job that has chosen many."""
        self._add(RevokeEntry, by, reason=digest(reason), job=job, selection=digest(selection) if job else None)

    def record_residual(self, step: Step, *, decision: str, by: str, reason: str) -> None:
        """Record that an effect remains (``decision="left"``), or an operator's decision about it."""
        hashed = digest(reason) if reason else None
        self._add(ResidualEntry, by, step, tool=step.tool.name, decision=decision, reason=hashed)

    async def close(self, report: SagaReport, record: Callable[[], ClosedSaga | None]) -> None:
        """Append all entries and the saga's record. An unavailable log delays its result by two seconds at most."""
        # A replay has to do what the original worker did, so the answer is recorded. Only "yes" adds an event to the
        # history, which is why the question is about the rare case.
        if recorded_answer("unaudited", answer=not self._worker_has_log):
            return

        why: dict[str, object] = {}
        if (cause := report.cause) is not None:
            why = {"cause": cause.kind, "cause_step": cause.step_no, "message": digest(cause.message)}
        self._add(CloseEntry, "executor", state=report.state, cancelled=report.cancelled, **why)

        submitted = SagaEntries(saga_id=self._saga_id, entries=tuple(self._entries))
        # A workflow for residuals that is reopened closes again, and then submits only its new entries.
        self._entries = []
        await uninterrupted(_append(submitted, record()))

    def _add(self, kind: type[Entry], actor: str, step: Step | None = None, /, **fields: object) -> None:
        """Add an entry, with its number, its time, and the number and key of ``step`` if it is about one."""
        if not self._enabled:
            return
        common: dict[str, object] = {"seq": len(self._entries) + 1, "time": workflow.now(), "actor": actor}
        if step is not None:
            common.update(step_no=step.no, key=step.call.step_key)
        self._entries.append(kind.model_validate({**common, **fields}))


async def _append(entries: SagaEntries, closed: ClosedSaga | None) -> None:
    """Append the entries with one activity. If it fails, a workflow that outlives this one retries it.

    Not as a local activity: if its workflow task were lost, the log could say that a saga committed which did not.
    """
    try:
        await workflow.execute_activity(
            APPEND,
            args=[entries, closed],
            result_type=Receipt,
            schedule_to_close_timeout=_APPEND_TIMEOUT,
            retry_policy=RetryPolicy(maximum_attempts=1),
        )
    except ActivityError:
        await _retry_in_background(entries, closed)


async def _retry_in_background(entries: SagaEntries, closed: ClosedSaga | None) -> None:
    """Leave the append to a workflow that retries it, so that an outage of the log does not hold up the saga."""
    try:
        # Await the child's start, not its result: the server drops a child that has not started when its parent closes.
        await workflow.start_child_workflow(
            RETRY_ACTIVITY,
            Retry(activity=APPEND, args=(entries, closed)),
            id=f"{AUDIT}{workflow.info().workflow_id}",
            id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE,
            parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        )
    except WorkflowAlreadyStartedError:
        # An earlier run with this workflow's id has started such a child, which is still retrying.
        workflow_logger.warning(
            "a reset run of %s is still submitting; `countermand audit verify` reports missing entries",
            workflow.info().workflow_id,
        )


def args_digest(step: Step | RecordedStep) -> str:
    """The digest of a step's arguments, even if the step was carried without them."""
    return step.left_out.args if step.left_out else digest(step.args)


def result_digest(step: Step | RecordedStep) -> str | None:
    """The digest of a step's result, if it has one."""
    if step.left_out is not None:
        return step.left_out.result
    return None if step.result is None else digest(step.result)


# Limits that keep a saga's workflow able to send its next command, and leave its history room for the undos.


class InFlight:
    """Limits the total argument size of running calls, because calls that start together travel in one message."""

    def __init__(self) -> None:
        self._bytes: dict[Step, int] = {}

    async def acquire(self, step: Step) -> None:
        """Wait until a call may be sent. Raises ``CancelledError`` if it is cancelled first."""
        size = json_bytes(step.args) + _snapshot_bytes(step)
        # All waiting calls wake up when there is room for one of them, so each has to look again.
        while not self._fits(size):
            await workflow.wait_condition(lambda: self._fits(size))
        self._bytes[step] = size

    def release(self, step: Step) -> None:
        """Free the bytes of a call, once it has ended, and so has any probe that carries its arguments again."""
        self._bytes.pop(step, None)

    def _fits(self, size: int) -> bool:
        """Whether there is room for a call of this size."""
        # A call that is over the limit by itself would otherwise wait forever.
        is_alone = not self._bytes
        return is_alone or sum(self._bytes.values()) + size <= IN_FLIGHT_BYTES


def too_large(step: Step) -> str | None:
    """Why a call's arguments are too large to be sent; None if they are not."""
    return over_limit("argument", json_bytes(step.args), min(step.tool.execution.max_bytes, LARGEST_MAX_BYTES))


def limit_reached(steps: int) -> str | None:
    """Return why a saga with ``steps`` steps is full, or None. The limits leave its history room for the undos."""
    info = workflow.info()
    size = info.get_current_history_size()
    events = info.get_current_history_length()
    if steps >= MAX_STEPS:
        why = f"it has {steps} steps, and a saga may have {MAX_STEPS}"
    elif size >= HISTORY_BYTES:
        why = f"its history has {size:,} bytes, and may have {HISTORY_BYTES:,} while it takes steps"
    elif events >= HISTORY_EVENTS:
        why = f"its history has {events:,} events, and may have {HISTORY_EVENTS:,} while it takes steps"
    else:
        return None
    return f"the saga is full: {why}"


# Steps passed from one workflow to another, without the payloads that would exceed Temporal's size limits.


def slim(steps: Iterable[RecordedStep], budget: int = CARRIED_BYTES) -> tuple[RecordedStep, ...]:
    """Return the steps, dropping the arguments and results that exceed the budget. The histories still have them.

    A step that loses them gets their digests as ``left_out``, by which ``read_left_out`` finds them again.

    Args:
        steps: The steps; one that is slim already stays slim.
        budget: Bytes of JSON for the arguments and results of all steps together.
    """
    carried: list[RecordedStep] = []
    for step in steps:
        size = json_bytes(step.args) + _snapshot_bytes(step)
        if step.result is not None:
            size += json_bytes(step.result)
        if size > budget:
            left_out = LeftOut(args=args_digest(step), result=result_digest(step))
            carried.append(step.model_copy(update={"args": {}, "result": None, "snapshot": None, "left_out": left_out}))
        else:
            budget -= size
            carried.append(step)
    return tuple(carried)


def _snapshot_bytes(step: Step | RecordedStep) -> int:
    return 0 if step.snapshot is None else json_bytes(step.snapshot.model_dump())


def repeated_steps(steps: Iterable[Step]) -> tuple[RecordedStep, ...]:
    """The steps that got an earlier result by ``once_per``. No history has them, but a repeated request needs them."""
    return slim((step.recorded() for step in steps if step.was_done_before), _REPEATED_BYTES)


def same_call(step: Step, other: Step) -> bool:
    """Whether two runs' steps are the same call: same number, tool and arguments."""
    if step.no != other.no or step.tool.name != other.tool.name:
        return False
    if step.left_out is None and other.left_out is None:
        return step.args == other.args
    return args_digest(step) == args_digest(other)
