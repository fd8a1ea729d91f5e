"""``SagaExecutor``: runs steps inside a workflow, and undoes them whatever the workflow's own code does.

A step is registered before its call is sent, so a rollback knows every call that may have had an effect::

    step = saga.register(book, {"hotel": "Ritz"}, rule="allowlist")    # gives the call its number and its key
    saga.launch(step)                                                  # runs the call in a task of its own
    await saga.finish(step)                                            # step.value() is now the booking
    await saga.commit()                                                # or: await saga.rollback(cause)

Once the pivot (the first irreversible step) may have taken effect, the saga can't roll back. A tool with
``outbox=True`` avoids that: its calls are queued until the commit.

A workflow reset rewinds the steps, but not the effects of later calls. ``resets.py`` reconciles the two.
"""

import asyncio
from collections.abc import Callable

from temporalio import workflow

from countermand.saga.execution.completions import CompletionHandler
from countermand.saga.execution.handing_over import hand_over, later_segments
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.resets import first_reached_after_reset, reset_conflict
from countermand.saga.execution.rollback import roll_back, stop_steps
from countermand.saga.execution.size_limits import limit_reached
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.step_runner import StepRunner
from countermand.saga.execution.undo import undo_step
from countermand.saga.execution.undo_order import residuals_of
from countermand.saga.history.temporal_queries import SAGA_STATE
from countermand.saga.model.errors import SagaFailed, ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import call_key_of
from countermand.saga.model.ids import STARTED_BY, StepId
from countermand.saga.model.reports import (
    LASTING,
    CauseKind,
    CompensationStatus,
    PendingStep,
    ReplacedCall,
    RollbackCause,
    SagaReport,
    SagaState,
)
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import why_not_served
from countermand.saga.model.types import ANONYMOUS, CallOutcome, JsonObject, Principal, SagaOptions, StepContext
from countermand.saga.model.workflow_helpers import next_segment, uninterrupted


class SagaExecutor:
    """One saga, owned by one workflow; its id is the workflow's id. Steps are added through ``saga/policy``.

    Args:
        options: How the saga runs.
        principal: On whose behalf it runs.
        session: The conversation that it belongs to, if any.
        thread: The thread of the graph that it runs, if it has no session.
        finishes_after_pivot: Whether steps ignore a cancel after the pivot. Off for agents, which must stay stoppable.
        keeps_calls: Says whether a failure now would leave the finished calls in effect, in place of a rollback.
    """

    def __init__(
        self,
        options: SagaOptions | None = None,
        *,
        principal: Principal = ANONYMOUS,
        session: str | None = None,
        thread: str = "",
        finishes_after_pivot: bool = False,
        keeps_calls: Callable[[], bool] = lambda: False,
    ) -> None:
        self.id = workflow.info().workflow_id
        self.options = options or SagaOptions()
        self.principal = principal
        self._session = session
        self._finishes_after_pivot = finishes_after_pivot
        self._keeps_calls = keeps_calls

        self._saga = LiveSaga(self.id, [], self.options, self.principal)
        CompletionHandler(self._saga).register()
        self._saga.thread = session or thread
        self.journal = self._saga.journal
        self._runner = StepRunner(self._saga)
        self._replacements: tuple[ReplacedCall, ...] = ()
        self._rollback: asyncio.Task[None] | None = None
        self._report_of_later_segment: SagaReport | None = None
        # No other undo, no commit and no new call may overlap with a ``discard``.
        self._undoing = asyncio.Lock()

        # Recovery finds a saga by its state in the search attributes. A client may set that state as it starts the
        # workflow, which saves this command. ``visibility`` is off for a server that has no such attribute.
        if self.options.visibility and workflow.info().typed_search_attributes.get(SAGA_STATE) is None:
            self._saga.enter(SagaState.OPEN)

    @property
    def steps(self) -> list[SagaStep]:
        """The steps in the order of their start."""
        return self._saga.steps

    @property
    def state(self) -> SagaState:
        """The saga's current state."""
        return self._saga.state

    @property
    def pending(self) -> tuple[PendingStep, ...]:
        """The calls and undos that the saga waits for."""
        return self._saga.pending

    @property
    def pivoted(self) -> bool:
        """Whether an irreversible step had its effect, or may have had it: the saga only goes forward."""
        return self._saga.pivoted

    @property
    def stopping(self) -> bool:
        """Whether the saga takes no further steps, so that waiting for one, or for its approval, is pointless."""
        cancelled = self.cancel_cause() is not None and not self._saga.pivoted
        return cancelled or self._saga.failure is not None or self.state is not SagaState.OPEN

    def record_undeclared(self, tools: tuple[str, ...]) -> None:
        """Set the tools that have run outside the saga, which the cause of a rollback names."""
        self._saga.undeclared = tools

    def record_request(self, text: str) -> None:
        """Keep the words of the saga's request, by which a search finds it."""
        self._saga.said = f"{self._saga.said}\n{text}".strip()

    def record_response(self, response: JsonObject) -> None:
        """Set the response that the saga's record keeps for a repeated request."""
        self._saga.response = response

    def record_replacements(self, replacements: tuple[ReplacedCall, ...]) -> None:
        """Set the refused calls that other calls have replaced, for the report."""
        self._replacements = replacements

    def record_kept_part(self) -> None:
        """Record that the saga continues a run whose earlier calls are in another saga, as release 0.6 did.

        If this saga fails too, it then ends as ``kept``, even if none of its own calls has finished.
        A rollback can't reach the other saga's calls, and so ends as ``partly_compensated``.
        """
        self._saga.continues_kept = True

    def register(
        self,
        tool: ToolSpec,
        args: JsonObject,
        *,
        agent: str | None = None,
        rule: str,
        needs_approval: bool = False,
        action: str = "",
        locks: tuple[str, ...] = (),
    ) -> SagaStep:
        """Give the next call its number and its step; ``launch`` runs it.

        Register all calls of one model message before you launch the first.

        Args:
            tool: The tool to call.
            args: Its arguments.
            agent: The agent that chose the call, if any.
            rule: The guard's rule that allowed the call.
            needs_approval: Whether a person must approve the call first.
            action: The name of its business action, if the tool has ``once_per``.
            locks: The names that the tool's ``compute_locks`` has returned.

        Raises:
            SagaFailed: The saga takes no further steps: it failed, was cancelled, is closed, or is full.
        """
        self.check_open()
        if (why := limit_reached(len(self.steps))) is not None:
            raise self._saga.fail(RollbackCause(kind=CauseKind.LIMIT, message=why))

        no = len(self.steps) + 1
        locks += tool.locks_of(args, self.principal)
        if action:
            # The action's name is a lock too, so that two sagas can't both find that it has not been done yet.
            locks += (action,)
        execution = next_segment().saga.execution
        call = StepContext(
            saga_id=self.id,
            step_no=no,
            key=call_key_of(StepId(self.id, execution, no)),
            execution=execution,
            principal=self.principal,
            started_by=workflow.memo_value(STARTED_BY, None, type_hint=Principal),
            session=self._session,
            agent=agent,
            rule=rule,
            continues_kept=self._saga.continues_kept,
            undeclared=self._saga.undeclared_effects,
            locks=locks,
            retransmission_time=self.options.retransmission_time,
        )
        step = SagaStep.new(tool, call, args, action=action)
        self.steps.append(step)
        self.journal.record_step(step, needs_approval=needs_approval)
        return step

    def launch(self, step: SagaStep) -> None:
        """Start or queue a registered step, unless it was started or refused. Raises as ``register`` does."""
        self.check_open()
        if not step.is_waiting:
            return
        if step.tool.outbox:
            step.scheduling.enqueue()
        else:
            self._start_task(step)

    def _start_task(self, step: SagaStep) -> asyncio.Task[None]:
        task = asyncio.create_task(self._runner.run(step), name=step.call.step_id)
        step.scheduling.start(task)
        return task

    async def finish(self, step: SagaStep) -> None:
        """Wait until a launched step has its ``value``. Cancelling the waiter does not cancel the step.

        Raises:
            ToolRefused: The call certainly had no effect; the saga continues.
            ToolUnavailable: A call that is allowed to fail could not be made; the saga continues.
            SagaFailed: The saga can only be rolled back now.
        """
        # A step that is queued and yet has an outcome was dropped before the commit, so it raises below.
        if step.scheduling.queued and step.outcome is None:
            return
        if step.scheduling.task is not None:
            await self._wait_for(step, step.scheduling.task)
        if step.outcome is CallOutcome.DONE and step.record.result is not None:
            return

        if self._saga.failure is not None:
            raise SagaFailed(self._saga.failure)
        message = step.forward.failure.message if step.forward.failure else "it was not run"
        if step.forward.failure and step.forward.failure.kind is CauseKind.REFUSED:
            raise ToolRefused(message)
        raise ToolUnavailable(message)

    async def _wait_for(self, step: SagaStep, task: asyncio.Task[None]) -> None:
        """Wait for a step's task. With ``finishes_after_pivot``, a cancel that comes after the pivot is ignored."""
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            # A step that still waits for its locks has sent nothing, and can be stopped.
            may_be_pivot = step.irreversible and not step.scheduling.awaits_locks
            must_reach_end = self._finishes_after_pivot and (may_be_pivot or self.pivoted)
            # The workflow's own code may have cancelled only the waiter, as with a timeout. That always counts.
            is_workflow_cancelled = self.cancel_cause() is not None
            if not must_reach_end or not is_workflow_cancelled:
                raise
            if (waiter := asyncio.current_task()) is not None:
                waiter.uncancel()
            await uninterrupted(task)
            # If the irreversible call turns out to have had no effect, there is no pivot, and the cancel counts.
            self.check_open()

    async def discard(self, step: SagaStep) -> None:
        """Undo a step that no other step builds on, such as a reservation that was never used."""
        async with self._undoing:
            # A rollback may have become due meanwhile.
            if not self.stopping and step.record.compensation is CompensationStatus.NONE:
                step.undo.schedule()
                await uninterrupted(undo_step(self._saga, step))

    async def wait_for_undos(self) -> None:
        """Wait until no ``discard`` is under way."""
        # Another ``discard`` may take the lock before this task runs again.
        while self._undoing.locked():
            await workflow.wait_condition(lambda: not self._undoing.locked())

    async def commit(self) -> SagaReport:
        """Make the queued calls, close the saga and keep its effects.

        Raises:
            SagaFailed: It can't be committed, because it was cancelled or a step failed it: roll it back.
        """
        for step in self.steps:
            if step.scheduling.task is not None:
                await asyncio.shield(step.scheduling.task)
            elif step.is_waiting:
                step.refuse("it was never launched")
        await self.wait_for_undos()

        if first_reached_after_reset("commit") and (conflict := await reset_conflict(self._saga)):
            # ``check_open`` raises this.
            self._saga.fail(conflict)
        self.check_open()
        await self._send_queued()
        # A provider may have taken back an earlier result meanwhile.
        self.check_open()
        self._saga.enter(SagaState.COMMITTED)
        await self._close()
        return self.report()

    async def _send_queued(self) -> None:
        """Make the calls of the outbox in order: irreversible calls that have waited for the commit.

        The first of them is the saga's pivot, so no cancel interrupts them.

        Raises:
            SagaFailed: A call was not done. If it was the first and had no effect, the saga can still be undone.
        """
        for step in self.steps:
            if not step.scheduling.queued:
                continue
            await uninterrupted(self._start_task(step))
            if step.forward.failure is not None:
                raise self._saga.fail(step.forward.failure)

    async def rollback(self, cause: RollbackCause) -> SagaReport:
        """Stop all running steps and undo every effect in strict reverse order of start; no cancel interrupts it.

        If the saga ``keeps_calls``, this undoes only the calls that have no known outcome. A second call joins the
        rollback that is under way, and a committed saga stays as it is.
        """
        if self._rollback is None and self.state is SagaState.OPEN:
            self._saga.fail(cause)
            # A task of its own, so that cancelling the caller can't leave it half done.
            self._rollback = asyncio.create_task(self._roll_back_and_close(), name=f"{self.id}:rollback")
        if self._rollback is not None:
            await uninterrupted(self._rollback)
        return self.report()

    def require_four_eyes(self) -> None:
        """Store in the saga's record that a job which revokes it needs the confirmation of a second person."""
        self._saga.four_eyes = True

    def report(self) -> SagaReport:
        """Build a report of the saga's current state and steps."""
        if self._report_of_later_segment is not None:
            return self._report_of_later_segment
        cause = None if self._rollback is None else self._saga.failure
        # In a saga that is open or has committed, an effect is intended, unless its undo has run.
        has_residuals = self.state is not SagaState.OPEN and self.state not in LASTING
        unintended = self.steps if has_residuals else [step for step in self.steps if step.stays_unclear]
        return SagaReport(
            id=self.id,
            state=self.state,
            cause=cause,
            cancelled=cause is not None and cause.kind is CauseKind.CANCELLED,
            pending=self.pending,
            lock_waits=self._saga.locks.waits,
            steps=tuple(step.report() for step in self.steps if not step.record.is_pause),
            replacements=self._replacements,
            residuals=residuals_of(unintended),
        )

    def cancel_cause(self) -> RollbackCause | None:
        """Why the workflow was cancelled, or None.

        Temporal delivers a cancel once, and the workflow's code may swallow it. So the saga checks this before every
        step and before it commits.
        """
        reason = workflow.cancellation_reason()
        if reason is None:
            return None
        # Where another workflow cancelled this one, Temporal puts that workflow's run before its reason.
        why = reason.rpartition("with reason: ")[2]
        return RollbackCause(kind=CauseKind.CANCELLED, message=why or "the saga was cancelled")

    def check_served(self, tool: ToolSpec) -> None:
        """Fail the saga, and raise ``SagaFailed``, if its worker does not serve a tool."""
        if (why := why_not_served(tool)) is not None:
            raise self._saga.fail(RollbackCause(kind=CauseKind.INVALID, message=why))

    def check_open(self) -> None:
        """Raise ``SagaFailed`` if the saga takes no further steps."""
        if self.state is not SagaState.OPEN:
            closed = RollbackCause(kind=CauseKind.ABORTED, message=f"the saga is already {self.state}")
            raise SagaFailed(self._saga.failure or closed)
        cancelled = self.cancel_cause()
        # After the pivot nothing can be undone, so a cancel comes too late.
        if cancelled is not None and not self._saga.pivoted:
            self._saga.fail(cancelled)
        if self._saga.failure is not None:
            raise SagaFailed(self._saga.failure)

    async def _roll_back_and_close(self) -> None:
        await self.wait_for_undos()
        report = await self._undo_unless_taken_over()
        if report is None:
            await self._close()
            return
        self._report_of_later_segment = report
        self._saga.publish(report.state)
        residuals = {residual.step_no for residual in report.residuals}
        if report.state is not SagaState.COMPENSATING:
            self._saga.locks.release(step for step in self.steps if step.no not in residuals)
        await self._saga.locks.flush()

    async def _undo_unless_taken_over(self) -> SagaReport | None:
        """Undo what can be undone now, and hand the rest over. If a later segment has the saga, return its report."""
        if report := await self._taken_over("undos"):
            return report
        await roll_back(self._saga, self._keeps_calls)
        if report := await self._taken_over("handover"):
            return report
        is_unfinished = self.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}
        return await hand_over(self._saga) if is_unfinished else None

    async def _taken_over(self, point: str) -> SagaReport | None:
        """Look for later segments that have this saga already.

        A reset may go back to any point, also after the saga was handed over. This run must then leave the undos to
        that segment.
        """
        if not first_reached_after_reset(point):
            return None
        await stop_steps(self.steps)
        return (await later_segments()).report

    async def _close(self) -> None:
        """Release the saga's locks, and write its audit entries and its record."""
        self._saga.release_finished()
        # A step that never ran, such as one whose approval was refused, has no entry for its outcome yet.
        for step in self.steps:
            self.journal.record_outcome(step)
        await self._saga.seal(self.report())
