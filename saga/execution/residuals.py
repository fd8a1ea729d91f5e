"""Finishes a rollback after its caller got an answer: retries undos, watches for late effects, awaits operators."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from enum import StrEnum
from urllib.parse import quote

from pydantic import Field
from temporalio import workflow
from temporalio.exceptions import ApplicationError, FailureError

from countermand.saga.audit.signatures import NOT_SIGNED, Signature, is_signed
from countermand.saga.execution.activity_calls import call_probe
from countermand.saga.execution.ledger import Ledger, measure_ending
from countermand.saga.execution.step import Step
from countermand.saga.execution.undo import (
    check_again,
    probe_pivot,
    residuals_of,
    rollback_state,
    undo_step,
    waiting_undos,
)
from countermand.saga.history.requests import publish_state
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.in_workflow import uninterrupted, wait_until
from countermand.saga.model.reports import (
    Cause,
    CauseKind,
    Compensation,
    ResidualStatus,
    SagaReport,
    SagaState,
    can_go_forward,
)
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import ID_PATTERN, Frozen, ProbeAnswer, SagaOptions, Text
from countermand.saga.model.values import canonical
from countermand.saga.notifications import Notification, notify, this_hour

SETTLED = "countermand.settled"
"""The signal that tells a saga's conversation how its rollback has ended."""

FINISHED = "countermand.finished"
"""The update by which an application reports that it has finished the run of a saga that stopped after its pivot."""

_OPERATOR_WAITS = timedelta(seconds=10)

SLOW_AFTER = timedelta(minutes=5)
"""A rollback that still retries an undo after this time is slow."""

SLOW = "countermand.slow"
"""The memo key that is set while a rollback is slow. A pending undo, or a mere watch, does not count."""

_WHY = {
    ResidualStatus.IN_DOUBT: "is in doubt",
    ResidualStatus.CONFLICT: "has a conflict",
    ResidualStatus.FAILED: "could not be undone",
}


class Choice(StrEnum):
    """What an operator does about a residual.

    Attributes:
        RETRY: Run the undo again.
        KEEP: In a conflict, let the other change stand, and continue the rollback.
        OVERWRITE: In a conflict, undo the call all the same, unless the values have changed again.
        DONE_BY_HAND: Vouch that the effect is gone; this requires a reason. It fails while the tool's probe finds it.
        GIVE_UP: Leave the effect in place; this requires a reason.
        ACCEPT: Count a saga that has stopped after an irreversible step as committed, with all its steps; this
            requires a reason.
    """

    RETRY = "retry"
    KEEP = "keep"
    OVERWRITE = "overwrite"
    DONE_BY_HAND = "done_by_hand"
    GIVE_UP = "give_up"
    ACCEPT = "accept"


class Decision(Frozen):
    """An operator's decision about one residual; pass it to ``decide``.

    Attributes:
        step_no: The residual's step.
        choice: What to do.
        by: The operator's account.
        reason: Required to vouch, to give up or to accept.
        despite_probe: Vouch also if the tool's probe still finds the effect, since it can't see an undo by hand.
        signature: Set by ``decide`` if it is given a signer.
    """

    step_no: int = Field(ge=1)
    choice: Choice
    by: str = Field(pattern=ID_PATTERN)
    reason: str = Field(default="", max_length=1000)
    despite_probe: bool = Field(default=False, exclude_if=lambda despite: not despite)
    signature: Signature = ""

    def signed_content(self, saga_id: str) -> bytes:
        """Return the bytes to sign: all other fields, and the saga's id."""
        return canonical({**self.model_dump(mode="json", exclude={"signature"}), "saga": saga_id})


class Decided(Frozen):
    """The result of an operator's decision.

    Attributes:
        decision: The decision.
        settled: False if the step needs another decision, as after a retry that failed.
        detail: What happened, for people.
    """

    decision: Decision
    settled: bool
    detail: Text


class ResidualsInput(Frozen):
    """The input of ``ResidualsWorkflow``: a saga's steps. Those that may still be in effect are its residuals."""

    saga_id: str
    cause: Cause | None
    steps: tuple[RecordedStep, ...] = Field(min_length=1)
    final_state: SagaState = Field(default=SagaState.COMPENSATED, description="The saga's state once all are resolved.")
    options: SagaOptions = SagaOptions()


class ResidualsReport(Frozen):
    """A saga's remaining residuals, and every decision so far."""

    saga: SagaReport
    decisions: tuple[Decided, ...] = ()

    def settlement(self, decision: Decision) -> Decided:
        """The answer to a decision that comes after its step was settled."""
        earlier = [past for past in self.decisions if past.settled and past.decision.step_no == decision.step_no]
        return earlier[-1] if earlier else Decided(decision=decision, settled=True, detail="it was already undone")


@workflow.defn(name="ResidualsWorkflow")
class ResidualsWorkflow:
    """Holds a saga's residuals. Ends as ``final_state`` if all were resolved, ``committed`` if they were accepted."""

    @workflow.init
    def __init__(self, start: ResidualsInput) -> None:
        self._start = start
        self._steps = [Step.of(step, served_tools()) for step in start.steps]
        self._ledger = Ledger(start.saga_id, self._steps, start.options, self._steps[0].call.principal)
        self._revoked = start.cause is not None and start.cause.kind is CauseKind.REVOKED
        if start.cause is not None and start.cause.kept:
            for step in self._steps:
                step.stays = step.is_finished
        self._held = [step for step in self._steps if step.is_residual and not (self._revoked and step.irreversible)]
        self._given_up: set[Step] = set()
        self._accepted = False
        self._recorded_as_left: set[Step] = set()
        self._decisions: list[Decided] = []
        self._deciding = asyncio.Lock()
        self._undos: dict[int, asyncio.Task[None]] = {}
        self._published = self._state()

    @workflow.run
    async def run(self, start: ResidualsInput) -> ResidualsReport:
        """Run until every residual is gone or given up; a cancel changes nothing."""
        publish_state(start.options, self._published, self._ledger.principal)
        watch = asyncio.create_task(self._alert_if_slow())
        await uninterrupted(self._settle())
        watch.cancel()
        return self.report()

    async def _alert_if_slow(self) -> None:
        def retried() -> list[Step]:
            waiting = waiting_undos(self._steps)
            return [step for step in self._held if step.is_retried and step not in waiting]

        while True:
            await workflow.wait_condition(lambda: bool(retried()))
            await workflow.sleep(SLOW_AFTER, summary="is the rollback slow?")
            if steps := retried():
                workflow.upsert_memo({SLOW: True})
                await alert_slow_rollback(self._start.saga_id, steps[-1])
                await workflow.wait_condition(lambda: not retried())
                workflow.upsert_memo({SLOW: None})

    async def _settle(self) -> None:
        while True:
            await workflow.wait_condition(
                lambda: bool(self._due() or self._newly_left()) or self._state() is not self._published or self._ended()
            )
            for step in self._due():
                self._start_undo(step)
            if left := self._record_left():
                self._unlock_conflicts()
                await alert_needs_attention(self._start.saga_id, left)
            if self._state() is not self._published:
                await self._publish(self._state())
            elif self._ended():
                await self._ledger.close(self.report().saga)
                await self._ledger.locks.flush()
                # ``reopen`` may have added residuals meanwhile.
                if self._ended():
                    return

    def _unlock_conflicts(self) -> None:
        """Let other sagas change an object while its conflict waits for a person, which may take days.

        Only the steps of ``restorable`` tools can allow that, since their undos compare the values again.
        """
        waiting = waiting_undos(self._steps)
        stopped = [step for step in self._held if waiting.get(step, step).conflict is not None]
        self._ledger.locks.release(step for step in stopped if step.tool.reads_first)

    def _due(self) -> list[Step]:
        """Return the steps whose undo or check can begin now, at most one per step number (the activity id)."""
        if self._deciding.locked():
            return []
        waiting = waiting_undos(self._steps)
        due = {step.no: step for step in self._open() if not step.needs_person and step not in waiting}
        return [step for no, step in reversed(due.items()) if no not in self._undos]

    def _start_undo(self, step: Step) -> None:
        undo = check_again if step.awaits_check else undo_step
        attempt = probe_pivot(self._ledger, step) if step.irreversible else undo(self._ledger, step, healing=True)
        self._undos[step.no] = asyncio.create_task(attempt)
        self._undos[step.no].add_done_callback(lambda _: self._undos.pop(step.no))

    async def _stop_undo(self, step: Step) -> None:
        if step.no in self._undos:
            self._undos[step.no].cancel()
            await workflow.wait_condition(lambda: step.no not in self._undos)

    def _newly_left(self) -> list[Step]:
        return [step for step in self._held if step.needs_person and step not in self._recorded_as_left]

    def _record_left(self) -> list[Step]:
        left = self._newly_left()
        for step in left:
            self._recorded_as_left.add(step)
            self._ledger.journal.record_residual(step, decision="left", by="executor", reason="")
        return left

    async def _publish(self, state: SagaState) -> None:
        if self._published is SagaState.COMPENSATING:
            measure_ending(state, workflow.info().workflow_start_time)
        self._published = state
        publish_state(self._start.options, state, self._ledger.principal)
        session = self._steps[0].call.session
        if session is not None and state not in {SagaState.COMPENSATING, SagaState.COMMITTED}:
            # The conversation may have ended.
            with suppress(FailureError):
                await workflow.get_external_workflow_handle(session).signal(SETTLED, self.report().saga)

    @workflow.update(name="countermand.decide")
    async def decide(self, decision: Decision) -> Decided:
        """Carry out a decision; for a step that is settled already, return how it was settled."""
        async with self._deciding:
            step = next((step for step in self._open() if step.no == decision.step_no), None)
            if step is not None:
                await self._stop_undo(step)
            if step is None or step.leaves_no_effect:
                return self.report().settlement(decision)
            actor = f"operator:{decision.by}"
            self._record_left()
            self._ledger.journal.record_residual(step, decision=decision.choice, by=actor, reason=decision.reason)
            detail = await self._carry_out(decision, step, actor)
            settled = step not in self._open() or not step.may_be_in_effect
            if step not in self._open():
                step.wait = None
                self._ledger.locks.release([step])
            self._unlock_conflicts()
            decided = Decided(decision=decision, settled=settled, detail=detail)
            self._decisions.append(decided)
        if settled:
            # The operator sees the undos that waited for this step, if they are quick.
            await wait_until(lambda: not self._undos and not self._due(), within=_OPERATOR_WAITS)
        return decided

    async def _carry_out(self, decision: Decision, step: Step, actor: str) -> str:
        match decision.choice:
            case Choice.RETRY | Choice.OVERWRITE:
                return await self._undo_again(step, actor, overwrites=decision.choice is Choice.OVERWRITE)
            case Choice.KEEP:
                step.is_conceded = True
                return "kept: the other change stands"
            case Choice.DONE_BY_HAND:
                return await _vouch(step, decision)
            case Choice.GIVE_UP:
                self._given_up.add(step)
                self._recorded_as_left.add(step)
                if not step.needs_person:
                    step.compensation = Compensation.FAILED
                # What stays may depend on earlier steps, as a credit does on its debit.
                waiting = ", ".join(str(other.no) for other in waiting_undos(self._steps) if other.no < step.no)
                advice = f"; these steps are not undone until you decide them too: {waiting}" if waiting else ""
                return f"given up: it remains in effect{advice}"
            case Choice.ACCEPT:
                return self._accept() if self._is_whole() else "not accepted: one of its steps is being undone"

    async def _undo_again(self, step: Step, actor: str, *, overwrites: bool) -> str:
        if step.may_be_in_effect:
            await undo_step(self._ledger, step, actor=actor, overwrites=overwrites)
        if step.compensation is Compensation.PENDING:
            # It may need a person once more.
            self._recorded_as_left.discard(step)
            retried = f"the undo failed again, and is retried in the background: {step.undo_error}"
            return str(step.wait.pending) if step.wait else retried
        if step.may_be_in_effect:
            return f"the undo failed again: {step.undo_error}"
        return "undone" if step.leaves_no_effect else "undone; it will be checked again"

    @workflow.update(name=FINISHED)
    async def finished(self, by_saga: str) -> SagaReport:
        """Commit a saga that stopped after its pivot, if it is intact, because ``by_saga`` has finished its run."""
        async with self._deciding:
            if self._is_whole() and can_go_forward(self.report().saga) and all(s.call.request for s in self._held):
                self._record_left()
                for step in self._held:
                    self._ledger.journal.record_residual(step, decision=Choice.ACCEPT, by="executor", reason=by_saga)
                self._accept()
        await workflow.wait_condition(lambda: self._published is self._state())
        return self.report().saga

    def _is_whole(self) -> bool:
        """Whether the saga has stopped after its pivot, and nothing of it was undone since."""
        untouched = all(step.compensation is Compensation.NONE and step not in self._given_up for step in self._held)
        return self._ledger.pivoted and untouched and not self._revoked

    def _accept(self) -> str:
        self._accepted = True
        self._ledger.locks.release(self._held)
        return "accepted: the saga is committed"

    @workflow.signal(name="countermand.reopen")
    def reopen(self, steps: tuple[RecordedStep, ...]) -> None:
        """Take over steps from a later run, a reconciliation or a late attempt; they replace what was known of them."""
        self._accepted = False
        for step in (Step.of(recorded, served_tools()) for recorded in steps):
            same = (step.call.step_key, step.tool.name)
            known = next((other for other in self._steps if (other.call.step_key, other.tool.name) == same), None)
            if known is not None:
                # A watch that starts again would forget under which key a check has had its effect.
                is_behind = step.awaits_check and known.check is not None
                if known in self._open() and (step.compensation is Compensation.NONE or is_behind):
                    continue
                if known.no in self._undos:
                    self._undos[known.no].cancel()
                self._steps.remove(known)
            self._steps.append(step)
            self._held = [other for other in self._held if other is not known] + (
                [] if step.leaves_no_effect else [step]
            )
        self._steps.sort(key=lambda step: step.no)

    @decide.validator
    def _check(self, decision: Decision) -> None:
        saga_id, approver = self._start.saga_id, self._start.options.approver
        if not is_signed(decision.signed_content(saga_id), decision.signature, approver):
            raise ApplicationError(f"{saga_id}: {NOT_SIGNED} 'countermand saga resolve'")
        step = next((step for step in self._held if step.no == decision.step_no), None)
        if step is None:
            held = ", ".join(str(step.no) for step in self._held)
            raise ApplicationError(f"step {decision.step_no} has no residual: choose one of these steps: {held}")
        if decision.choice in {Choice.DONE_BY_HAND, Choice.GIVE_UP, Choice.ACCEPT} and not decision.reason.strip():
            option = decision.choice.replace("_", "-")
            raise ApplicationError(f"--{option} requires a --reason: it is recorded in the audit log")
        if decision.choice is Choice.ACCEPT and not self._is_whole():
            raise ApplicationError(
                "--accept needs a saga that has stopped after an irreversible step, with no step undone, given up or "
                "revoked: use --retry, --done-by-hand or --give-up"
            )
        if decision.choice in {Choice.KEEP, Choice.OVERWRITE} and step.conflict is None:
            raise ApplicationError(f"step {step.no} has no conflict: use --retry, --done-by-hand or --give-up")
        if decision.choice is Choice.OVERWRITE and not (step.conflict and step.conflict.fingerprint):
            raise ApplicationError(
                f"{step.tool.name} can't overwrite this: use --keep, or take the change back and --retry"
            )
        if decision.choice is Choice.RETRY and step.tool.undo is None:
            raise ApplicationError(f"{step.tool.name} can't be undone: decide --done-by-hand or --give-up")

    @workflow.query(name="countermand.report")
    def report(self) -> ResidualsReport:
        """The remaining residuals, and the decisions so far."""
        cause = None if self._accepted else self._start.cause
        saga = SagaReport(
            id=self._start.saga_id,
            state=self._state(),
            cause=cause,
            cancelled=cause is not None and cause.kind is CauseKind.CANCELLED,
            steps=tuple(step.report() for step in self._steps),
            residuals=() if self._accepted else residuals_of(self._steps),
            pending=self._ledger.pending,
            lock_waits=self._ledger.locks.waits,
        )
        return ResidualsReport(saga=saga, decisions=tuple(self._decisions))

    def _state(self) -> SagaState:
        state = SagaState.COMMITTED if self._accepted else rollback_state(self._steps, revoked=self._revoked)
        is_resolved = state is SagaState.COMPENSATED or (
            state is SagaState.PARTLY_COMPENSATED and self._start.final_state is SagaState.KEPT
        )
        return self._start.final_state if is_resolved else state

    def _open(self) -> list[Step]:
        undecided = [step for step in self._held if not (step.is_conceded or step in self._given_up)]
        return [] if self._accepted else [step for step in undecided if not step.leaves_no_effect]

    def _ended(self) -> bool:
        return not self._open() and not self._undos and workflow.all_handlers_finished()


# The notifications about a rollback that does not finish.


async def _vouch(step: Step, decision: Decision) -> str:
    """Take a person's word that an effect is gone, unless the provider says otherwise."""
    # In a conflict, a probe can't tell the call's effect from what a person has left.
    can_probe = step.tool.probe is not None and step.conflict is None and not decision.despite_probe
    answer = (await call_probe(step)).answer if can_probe else ProbeAnswer.UNKNOWN
    if answer is ProbeAnswer.LANDED:
        return (
            f"not recorded: the probe of {step.tool.name} still finds the effect. If it can't see an undo by hand, "
            "as that of a SQL tool can't, run 'countermand saga resolve' with --despite-probe"
        )
    step.compensation = Compensation.DONE
    step.stray_attempt = False
    step.evidence = "verified" if answer is ProbeAnswer.NOT_LANDED else "returned"
    step.vouched_by = decision.by
    return "done by hand, and its probe agrees" if answer is ProbeAnswer.NOT_LANDED else "done by hand"


async def alert_needs_attention(saga_id: str, steps: Sequence[Step]) -> None:
    """Notify operators that these steps need a decision."""
    left = "; ".join(
        f"step {step.no} ({step.tool.name}) {_WHY.get(step.residual().status, 'is in effect')}" for step in steps
    )
    body = f"{left}. See: countermand saga show {saga_id}"
    await notify(
        Notification(
            kind="needs_attention", title=f"Saga {saga_id} needs attention", body=body, page=f"/sagas/{quote(saga_id)}"
        ),
        once_per=f"{saga_id}/{workflow.uuid4()}",
    )


async def alert_slow_rollback(saga_id: str, step: Step) -> None:
    """Notify operators that a step's undo or probe is still being retried, at most once per tool and hour."""
    body = (
        f"The {'probe' if step.irreversible else 'undo'} of step {step.no} of saga {saga_id} is still being retried. "
        "See all such sagas: countermand saga list --state compensating"
    )
    await notify(
        Notification(
            kind="slow_rollback", title=f"Rollbacks wait for {step.tool.undo_name or step.tool.name}", body=body
        ),
        once_per=f"{step.tool.name}/{this_hour()}",
    )
