"""``Executor``: runs steps inside a workflow, and undoes them whatever the workflow's own code does."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress

from pydantic import BaseModel
from temporalio import workflow
from temporalio.exceptions import FailureError, WorkflowAlreadyStartedError

from countermand.saga.execution.journal import limit_reached, slim
from countermand.saga.execution.ledger import Ledger
from countermand.saga.execution.resets import first_reached_after_reset, orphaned_steps, reset_conflict
from countermand.saga.execution.residuals import ResidualsInput, ResidualsWorkflow
from countermand.saga.execution.step import Step
from countermand.saga.execution.step_runner import StepRunner, ask_probe
from countermand.saga.execution.undo import (
    await_undo,
    check_inline,
    residuals_of,
    rollback_state,
    undo_step,
    waiting_undos,
)
from countermand.saga.history.requests import SAGA_STATE
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.errors import SagaFailed, ToolRefused, ToolUnavailable
from countermand.saga.model.ids import RESIDUALS, StepKey, execution_of
from countermand.saga.model.in_workflow import uninterrupted
from countermand.saga.model.locks import lock_names
from countermand.saga.model.pending import Queued
from countermand.saga.model.reports import LASTING, Cause, CauseKind, Compensation, PendingStep, SagaReport, SagaState
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import why_not_served
from countermand.saga.model.types import ANONYMOUS, Effect, JsonObject, Outcome, Principal, SagaOptions, StepContext


class Executor:
    """One saga, owned by one workflow; its id is the workflow's id. Only its guard registers and launches steps.

    Args:
        options: How the saga runs.
        principal: On whose behalf it runs; a recovered saga keeps that of its steps.
        session: The conversation that it belongs to, if any.
        recovered: The id and the steps of a saga whose own workflow is gone, to undo it from this workflow.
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
        recovered: tuple[str, list[Step]] | None = None,
        finishes_after_pivot: bool = False,
        keeps_calls: Callable[[], bool] = lambda: False,
    ) -> None:
        self._keeps_calls = keeps_calls
        self._flaw: Cause | None = None
        self._finishes_after_pivot = finishes_after_pivot
        self.id, steps = recovered or (workflow.info().workflow_id, [])
        self.options = options or SagaOptions()
        self.principal = steps[0].call.principal if steps else principal
        self._ledger = Ledger(self.id, steps, self.options, self.principal)
        self._ledger.thread = session or thread
        self._runner = StepRunner(self._ledger)
        self._session = session
        self._rollback: asyncio.Task[None] | None = None
        self.journal = self._ledger.journal
        # No other undo, no commit and no new call may overlap with an ``undo_to``.
        self._undoing = asyncio.Lock()
        if self._ledger.options.visibility and workflow.info().typed_search_attributes.get(SAGA_STATE) is None:
            self._ledger.enter(SagaState.OPEN)

    @property
    def steps(self) -> list[Step]:
        """The steps in the order of their start."""
        return self._ledger.steps

    @property
    def state(self) -> SagaState:
        """The saga's current state."""
        return self._ledger.state

    @property
    def pending(self) -> tuple[PendingStep, ...]:
        """The calls and undos that the saga waits for."""
        return self._ledger.pending

    @property
    def pivoted(self) -> bool:
        """Whether an irreversible step had its effect, or may have had it: the saga only goes forward."""
        return self._ledger.pivoted

    @property
    def stopping(self) -> bool:
        """Whether the saga takes no further steps, so that waiting for one, or for its approval, is pointless."""
        cancelled = self.cancel_cause() is not None and not self._ledger.pivoted
        return cancelled or self._ledger.failure is not None or self.state is not SagaState.OPEN

    def expect_irreversible(self, steps: int | None) -> None:
        """Set how many irreversible steps a plan has. A saga that is stopped between them needs attention.

        Without a plan, nobody knows the remaining steps: after its pivot, a saga commits only by reaching its end.
        """
        self._ledger.planned_irreversible = steps

    def note_undeclared(self, tools: tuple[str, ...]) -> None:
        """Set the tools that have run outside the saga, which the cause of a rollback names."""
        self._ledger.undeclared = tools

    def note_answer(self, answer: JsonObject) -> None:
        """Set the answer that the saga's record keeps for a repeated request."""
        self._ledger.answer = answer

    def note_kept_part(self) -> None:
        """Record that the saga continues a run whose earlier calls were kept. So it is never "without effects"."""
        self._ledger.continues_kept = True

    def note_flaw(self, cause: Cause) -> None:
        """Record what went wrong in a run that has reached its end. Its commit then ends as ``kept``."""
        self._flaw = cause.model_copy(update={"kept": True})

    def register(
        self,
        tool: AnyTool,
        args: JsonObject,
        *,
        agent: str | None = None,
        rule: str,
        needs_approval: bool = False,
        action: str = "",
    ) -> Step:
        """Give the next call its number and its row in the ledger; ``launch`` runs it.

        Register all calls of one model message before you launch the first.

        Args:
            tool: The tool to call.
            args: Its arguments.
            agent: The agent that chose the call, if any.
            rule: The guard's rule that allowed the call.
            needs_approval: Whether a person must approve the call first.
            action: The name of its business action, if the tool has ``once_per``.

        Raises:
            SagaFailed: The saga takes no further steps: it failed, was cancelled, is closed, or is full.
        """
        self.check_open()
        if (why := limit_reached(len(self.steps))) is not None:
            raise self._ledger.fail(Cause(kind=CauseKind.LIMIT, message=why))
        no = len(self.steps) + 1
        execution = execution_of(workflow.info().original_execution_run_id)
        call = StepContext(
            saga_id=self.id,
            step_no=no,
            key=str(StepKey(self.id, execution, no)),
            execution=execution,
            principal=self.principal,
            session=self._session,
            agent=agent,
            rule=rule,
            locks=lock_names(tool.locks, args) + ((action,) if action else ()),
        )
        step = Step(tool=tool, call=call, args=args, action=action)
        self.steps.append(step)
        self.journal.record_step(step, needs_approval=needs_approval)
        return step

    def launch(self, step: Step) -> None:
        """Start or queue a registered step, unless it was started or refused. Raises as ``register`` does."""
        self.check_open()
        if step.is_waiting and step.tool.outbox:
            step.queued = True
        elif step.is_waiting:
            step.task = asyncio.create_task(self._runner.run(step), name=step.call.key)

    async def finish(self, step: Step) -> BaseModel:
        """Wait for a launched step and return its result. Cancelling the waiter does not cancel the step.

        Raises:
            ToolRefused: The call certainly had no effect; the saga continues.
            ToolUnavailable: A call that is allowed to fail could not be made; the saga continues.
            SagaFailed: The saga can only be rolled back now.
        """
        if step.queued and step.outcome is None:
            return Queued()
        if step.task is not None:
            await self._wait_for(step, step.task)
        if step.outcome is Outcome.DONE and step.result is not None:
            return step.value()
        if self._ledger.failure is not None:
            raise SagaFailed(self._ledger.failure)
        message = step.failure.message if step.failure else "it was not run"
        if step.failure and step.failure.kind is CauseKind.REFUSED:
            raise ToolRefused(message)
        raise ToolUnavailable(message)

    async def _wait_for(self, step: Step, task: asyncio.Task[None]) -> None:
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            must_reach_end = self._finishes_after_pivot and ((step.irreversible and not step.locking) or self.pivoted)
            if not must_reach_end or self.cancel_cause() is None:
                raise
            # The workflow's cancel comes too late, unless the irreversible call turns out to have had no effect.
            if (waiter := asyncio.current_task()) is not None:
                waiter.uncancel()
            await uninterrupted(task)
            self.check_open()

    async def undo_to(self, step_no: int) -> None:
        """Undo all steps after ``step_no`` in reverse order, and continue from there; no cancel interrupts it.

        Raises:
            ToolRefused: There is no such step, or an irreversible step has run, or is running.
            SagaFailed: An undo failed, or the saga takes no further steps.
        """
        async with self._undoing:
            await self._undo_to(step_no)

    async def discard(self, step: Step) -> None:
        """Undo a step that no other one builds on, such as a reservation that was never used."""
        async with self._undoing:
            if not self.stopping and step.compensation is Compensation.NONE:
                step.compensation = Compensation.PENDING
                await uninterrupted(undo_step(self._ledger, step))

    async def wait_for_undos(self) -> None:
        """Wait until no ``undo_to`` is under way."""
        while self._undoing.locked():
            await workflow.wait_condition(lambda: not self._undoing.locked())

    async def _undo_to(self, step_no: int) -> None:
        self.check_open()
        if not 0 <= step_no <= len(self.steps):
            steps = "".join(f", {step.no} ({step.tool.name})" for step in self.steps)
            raise ToolRefused(f"there is no step {step_no}: name the last step to keep: 0 (none){steps}")
        if any(step.irreversible and step.task and step.outcome is not Outcome.REFUSED for step in self.steps):
            raise ToolRefused(
                "a step that can't be undone has run, so the steps before it stay too: continue with the task"
            )
        if (
            first_reached_after_reset(f"undo_to {step_no}")
            and (conflict := await reset_conflict(self._ledger)) is not None
        ):
            raise self._ledger.fail(conflict)
        # After a failure it stops: the rollback that follows retries that undo before it undoes earlier steps.
        await uninterrupted(go_back(self._ledger, step_no))
        left = [
            step
            for step in self.steps[step_no:]
            if step.compensation is not Compensation.NONE and not step.leaves_no_effect
        ]
        if left:
            why = "can't wait for a late request" if all(step.awaits_check for step in left) else "failed"
            raise self._ledger.fail(Cause(kind=CauseKind.UNKNOWN, message=f"the undo back to step {step_no} {why}"))
        # A cancel that arrived meanwhile is delivered only once.
        self.check_open()

    async def commit(self) -> SagaReport:
        """Make the queued calls, close the saga and keep its effects.

        Raises:
            SagaFailed: It can't be committed, because it was cancelled or a step failed it: roll it back.
        """
        for step in self.steps:
            if step.task is not None:
                await asyncio.shield(step.task)
            elif step.is_waiting:
                step.refuse("it was never launched")
        await self.wait_for_undos()
        if self.state not in LASTING:
            if first_reached_after_reset("commit") and (conflict := await reset_conflict(self._ledger)) is not None:
                self._ledger.fail(conflict)
            self.check_open()
            await send_queued(self._ledger, self._runner)
            self._ledger.enter(SagaState.KEPT if self._flaw else SagaState.COMMITTED)
            await self._close()
        return self.report()

    async def rollback(self, cause: Cause) -> SagaReport:
        """Stop all running steps and undo every effect in strict reverse order of start; no cancel interrupts it.

        If the saga ``keeps_calls``, this undoes only those that have no known outcome.
        """
        return await self._undo_and_close(cause, keep_finished if self._keeps_calls() else roll_back)

    def require_four_eyes(self) -> None:
        """Note in the saga's record that a job which revokes it needs the confirmation of a second person."""
        self._ledger.four_eyes = True

    async def revoke(self, cause: Cause) -> SagaReport:
        """Undo a committed saga, given as ``recovered``, in reverse order; irreversible effects are its residuals."""
        return await self._undo_and_close(cause, undo_all_steps)

    def report(self) -> SagaReport:
        """Build a report of the saga's current state and steps."""
        cause = self._flaw if self.state is SagaState.KEPT else None
        if self._rollback is not None:
            cause = self._ledger.failure
        undone = self.state is not SagaState.OPEN and self.state not in LASTING
        return SagaReport(
            id=self.id,
            state=self.state,
            cause=cause,
            cancelled=cause is not None and cause.kind is CauseKind.CANCELLED,
            pending=self.pending,
            lock_waits=self._ledger.locks.waits,
            steps=tuple(step.report() for step in self.steps),
            residuals=residuals_of(self.steps) if undone else (),
        )

    def cancel_cause(self) -> Cause | None:
        """Why the workflow was cancelled, or None.

        Temporal delivers a cancel once, and the workflow's code may swallow it. So the saga checks for one before every
        step and before it commits.
        """
        reason = workflow.cancellation_reason()
        if reason is None:
            return None
        # Where another workflow cancelled this one, Temporal puts that workflow's run before its reason.
        why = reason.rpartition("with reason: ")[2]
        return Cause(kind=CauseKind.CANCELLED, message=why or "the saga was cancelled")

    def check_served(self, tool: AnyTool) -> None:
        """Fail the saga, and raise ``SagaFailed``, if its worker does not serve a tool."""
        if (why := why_not_served(tool)) is not None:
            raise self._ledger.fail(Cause(kind=CauseKind.INVALID, message=why))

    def check_open(self) -> None:
        """Raise ``SagaFailed`` if the saga takes no further steps."""
        if self.state is not SagaState.OPEN:
            closed = Cause(kind=CauseKind.ABORTED, message=f"the saga is already {self.state}")
            raise SagaFailed(self._ledger.failure or closed)
        if (cancelled := self.cancel_cause()) is not None and not self._ledger.pivoted:
            self._ledger.fail(cancelled)
        if self._ledger.failure is not None:
            raise SagaFailed(self._ledger.failure)

    async def _undo_and_close(self, cause: Cause, undo: Callable[[Ledger], Coroutine[None, None, None]]) -> SagaReport:
        if self._rollback is None and self.state is SagaState.OPEN:
            self._ledger.fail(cause)
            self._rollback = asyncio.create_task(self._close_undone(undo), name=f"{self.id}:rollback")
        if self._rollback is not None:
            await uninterrupted(self._rollback)
        return self.report()

    async def _close_undone(self, undo: Callable[[Ledger], Coroutine[None, None, None]]) -> None:
        await self.wait_for_undos()
        await undo(self._ledger)
        if self.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}:
            await hold_residuals(self._ledger)
        await self._close()

    async def _close(self) -> None:
        self._ledger.locks.release(step for step in self.steps if not step.is_residual or self.state in LASTING)
        for step in self.steps:
            self.journal.record_outcome(step)
        await self._ledger.close(self.report())
        await self._ledger.locks.flush()


# The outbox: irreversible calls that wait for their saga's commit.


async def send_queued(ledger: Ledger, runner: StepRunner) -> None:
    """Make the queued calls in order. The first is the saga's pivot, so no cancel interrupts them.

    Raises:
        SagaFailed: A call was not done. If it was the first and had no effect, the saga can still be undone.
    """
    for step in ledger.steps:
        if step.queued:
            step.queued, step.task = False, asyncio.create_task(runner.run(step), name=step.call.key)
            await uninterrupted(step.task)
            if step.failure is not None:
                raise ledger.fail(step.failure)


# Rollback: running steps are stopped, then all steps are undone in strict reverse order of their start.


async def roll_back(ledger: Ledger) -> None:
    """Undo a saga; past its pivot, where nothing may be undone, settle it as committed or as needing attention."""
    orphans = await _find_outcomes(ledger)
    await _undo_unless_pivoted(ledger, orphans)


async def keep_finished(ledger: Ledger) -> None:
    """End a saga whose finished calls stay in effect. Any other call is undone, or becomes a residual.

    Say a run has written a.txt, and dies while it writes b.txt. Then a.txt stays, b.txt is restored, and the saga is
    ``kept``. A call that waits in the outbox is dropped, since only a run that reaches its end may send it.
    """
    orphans = await _find_outcomes(ledger)
    finished = [step for step in ledger.steps if step.is_finished]
    has_effects = ledger.continues_kept or any(step.tool.name != RESERVE_LIMIT for step in finished)
    if ledger.failure is None or not has_effects:
        await _undo_unless_pivoted(ledger, orphans)
        return
    ledger.failure = ledger.failure.model_copy(update={"kept": True})
    for step in finished:
        step.stays = True
    for step in ledger.steps:
        if step.is_residual and step.irreversible and _awaits_probe(step, ledger):
            step.compensation = Compensation.PENDING
    await undo_steps_after(ledger, 0)
    state = rollback_state(ledger.steps, revoked=False)
    ledger.enter(SagaState.KEPT if state is SagaState.COMPENSATED else state)


async def _find_outcomes(ledger: Ledger) -> list[Step]:
    """Stop the running steps, and probe the irreversible ones. Returns the steps that a reset has left behind."""
    await _stop(ledger.steps)
    orphans = await orphaned_steps(ledger) if first_reached_after_reset("rollback") else []
    ledger.journal.record_recovered_steps(orphans)
    ledger.steps = sorted([*ledger.steps, *orphans], key=lambda step: step.no)
    for step in ledger.steps:
        # A probe would take a call that is partly done for a complete one.
        if step.irreversible and step.outcome is Outcome.UNKNOWN and not (step.partly_done or step.watched_since):
            await ask_probe(step)
            step.wait = None
    return orphans


async def _undo_unless_pivoted(ledger: Ledger, orphans: list[Step]) -> None:
    in_effect = [step for step in ledger.steps if step.may_be_in_effect]
    if not ledger.pivoted:
        await undo_all_steps(ledger)
    elif all(_awaits_probe(step, ledger) for step in in_effect if step.irreversible):
        # ``probe_pivot`` finds out whether these undos may run.
        for step in in_effect:
            step.compensation = Compensation.PENDING
        ledger.enter(SagaState.COMPENSATING)
    else:
        for step in in_effect:
            if step.irreversible and step.watched_since:
                # Nothing is undone either way, but no person has to find out whether this call landed.
                step.compensation = Compensation.PENDING
        ledger.enter(SagaState.NEEDS_ATTENTION if orphans or _incomplete(ledger) else SagaState.COMMITTED)


def _awaits_probe(step: Step, ledger: Ledger) -> bool:
    """Whether a later probe can still tell a call's outcome. Never true of a pending call."""
    if step.outcome is not Outcome.UNKNOWN or step.call.reference is not None:
        return False
    return step.watched_since is not None or (step.probe_unavailable and bool(ledger.options.heal_for))


async def undo_all_steps(ledger: Ledger) -> None:
    """Undo every step that can be undone, whether or not the saga is past its pivot."""
    ledger.enter(SagaState.COMPENSATING)
    await undo_steps_after(ledger, 0)
    state = rollback_state(ledger.steps, revoked=ledger.pivoted)
    if state is not ledger.state:
        ledger.enter(state)


async def go_back(ledger: Ledger, step_no: int) -> None:
    """Undo the steps after a savepoint, up to the first failure.

    Also runs their checks: later, they could mistake a repeated call's effect for a late one.
    """
    await undo_steps_after(ledger, step_no, stop_at_failure=True)
    later = ledger.steps[step_no:]
    for step in reversed(later):
        if not any(other.may_be_in_effect for other in later):
            await check_inline(ledger, step)


async def undo_steps_after(ledger: Ledger, step_no: int, *, stop_at_failure: bool = False) -> None:
    """Stop and undo the steps after ``step_no``, the last one first. Those behind a failing undo stay pending."""
    later = ledger.steps[step_no:]
    await _stop(later)
    for step in later:
        step.queued = False
    in_effect = [step for step in reversed(later) if step.may_be_in_effect and not (step.irreversible or step.stays)]
    for step in in_effect:
        step.compensation = Compensation.PENDING
    unsettled: list[Step] = []
    for step in in_effect:
        if step in waiting_undos([step, *unsettled]):
            unsettled.append(step)
            continue
        await undo_step(ledger, step)
        if stop_at_failure:
            await await_undo(ledger, step)
        if step.may_be_in_effect and stop_at_failure:
            return
        if not step.leaves_no_effect:
            unsettled.append(step)


async def hold_residuals(ledger: Ledger) -> None:
    """Hand the unfinished undos to a ``ResidualsWorkflow``, so that the saga's caller need not wait for them."""
    steps = slim(step.recorded() for step in ledger.steps if not step.repeated)
    workflow_id = f"{RESIDUALS}{ledger.saga_id}"
    residuals = ResidualsInput(
        saga_id=ledger.saga_id,
        cause=ledger.failure,
        steps=steps,
        final_state=SagaState.KEPT if ledger.failure and ledger.failure.kept else SagaState.COMPENSATED,
        options=ledger.options,
    )
    while True:
        with suppress(WorkflowAlreadyStartedError):
            await workflow.start_child_workflow(
                ResidualsWorkflow.run,
                residuals,
                id=workflow_id,
                parent_close_policy=workflow.ParentClosePolicy.ABANDON,
            )
            return
        # An earlier run has started it. The signal fails if it has ended since.
        with suppress(FailureError):
            await workflow.get_external_workflow_handle(workflow_id).signal("countermand.reopen", steps)
            return


async def _stop(steps: list[Step]) -> None:
    """Cancel these steps and wait for them; an irreversible call in flight is left to finish."""
    running = {step: step.task for step in steps if step.task is not None and not step.task.done()}
    for step, task in running.items():
        step.stopped = True
        if not step.irreversible or step.locking:
            task.cancel()
    for task in running.values():
        await workflow.wait([task])
    for step in steps:
        if step.outcome is None:
            step.fail(Outcome.REFUSED, CauseKind.CANCELLED, "not run")


def _incomplete(ledger: Ledger) -> bool:
    """Whether a saga past its pivot can't count as committed: for a bug, or a failed, unknown or missing step."""
    cause = ledger.failure
    bug = cause is not None and cause.kind is CauseKind.BUG
    failed = cause is not None and any(s.no == cause.step_no and s.outcome is not Outcome.DONE for s in ledger.steps)
    unknown = any(not step.leaves_no_effect and step.outcome is Outcome.UNKNOWN for step in ledger.steps)
    unwanted = cause is not None and cause.kind in {CauseKind.POLICY, CauseKind.ABORTED, CauseKind.ERROR}
    made = sum(step.tool.effect is Effect.IRREVERSIBLE and step.outcome is Outcome.DONE for step in ledger.steps)
    missing = ledger.planned_irreversible is None or made < ledger.planned_irreversible
    return missing or bug or unwanted or failed or unknown
