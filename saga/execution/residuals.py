"""Holds what could not be undone until an operator has decided each residual."""

import asyncio
from enum import StrEnum

from pydantic import Field
from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError

from countermand.saga.audit.signatures import NOT_SIGNED, Signature, is_signed
from countermand.saga.execution.activity_calls import call_undo
from countermand.saga.execution.journal import Journal
from countermand.saga.execution.step import Step
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.history.search_attributes import publish_state
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.ijson import canonical
from countermand.saga.model.serving import served_tools
from countermand.saga.model.sizes import truncated
from countermand.saga.model.types import (
    ID_PATTERN,
    Cause,
    Compensation,
    Frozen,
    Residual,
    SagaOptions,
    SagaReport,
    SagaState,
    Text,
)


class Choice(StrEnum):
    """What an operator does about a residual. ``give_up`` leaves it in effect, and requires a reason."""

    RETRY = "retry"
    DONE_BY_HAND = "done_by_hand"
    GIVE_UP = "give_up"


class Decision(Frozen):
    """An operator's decision about one step."""

    step_no: int = Field(ge=1)
    choice: Choice
    by: str = Field(pattern=ID_PATTERN, description="The operator's account.")
    reason: str = Field(default="", max_length=1000)
    signature: Signature = ""

    def signed_content(self, saga_id: str) -> bytes:
        """What the signature covers: everything, and the saga."""
        return canonical({**self.model_dump(mode="json", exclude={"signature"}), "saga": saga_id})


class Decided(Frozen):
    """The result of a decision; ``settled`` if the step needs no further one."""

    decision: Decision
    settled: bool
    detail: Text


class ResidualsInput(Frozen):
    """A saga's steps; those that may still be in effect are its residuals."""

    saga_id: str
    cause: Cause | None
    steps: tuple[RecordedStep, ...] = Field(min_length=1)
    mended: SagaState = Field(default=SagaState.COMPENSATED, description="The saga's state once all are resolved.")
    options: SagaOptions = SagaOptions()


class ResidualsReport(Frozen):
    """A saga's remaining residuals, and every decision so far."""

    saga: SagaReport
    decisions: tuple[Decided, ...] = ()


@workflow.defn(name="ResidualsWorkflow")
class ResidualsWorkflow:
    """Holds a saga's residuals. Ends as ``mended`` if all were resolved, as ``needs_attention`` if not."""

    @workflow.init
    def __init__(self, start: ResidualsInput) -> None:
        self._start = start
        self._steps = [Step.of(step, served_tools()) for step in start.steps]
        self._held = {step.no: step for step in self._steps if step.may_be_in_effect}
        self._given_up: set[int] = set()
        self._decisions: list[Decided] = []
        self._one_at_a_time = asyncio.Lock()
        self._state = SagaState.NEEDS_ATTENTION
        self._journal = Journal(start.saga_id)
        for step in self._held.values():
            self._journal.record_residual(step, decision="left", by="executor", reason="")

    @workflow.run
    async def run(self, start: ResidualsInput) -> ResidualsReport:
        """Wait until every residual is decided; a cancel decides nothing."""
        await uninterrupted(asyncio.create_task(self._hold(start)))
        return self.report()

    async def _hold(self, start: ResidualsInput) -> None:
        while True:
            self._state = SagaState.NEEDS_ATTENTION
            publish_state(start.options, self._state, start.steps[0].call.principal)
            await workflow.wait_condition(lambda: not self._undecided())
            await workflow.wait_condition(workflow.all_handlers_finished)
            if not self._given_up:
                self._state = start.mended
                publish_state(start.options, self._state, start.steps[0].call.principal)
            # ``reopen`` may add residuals while the journal is handed over.
            await self._journal.close(self.report().saga)
            if not self._undecided():
                return

    @workflow.update(name="countermand.decide")
    async def decide(self, decision: Decision) -> Decided:
        """Carry out a decision; for a step that is settled already, return how it was settled."""
        async with self._one_at_a_time:
            step = self._held[decision.step_no]
            if step.no not in self._undecided():
                return next(decision for decision in reversed(self._decisions) if decision.decision.step_no == step.no)
            self._journal.record_residual(
                step, decision=decision.choice, by=f"operator:{decision.by}", reason=decision.reason
            )
            match decision.choice:
                case Choice.RETRY:
                    decided = await self._retry(step, decision)
                case Choice.DONE_BY_HAND:
                    step.compensation = Compensation.DONE
                    decided = Decided(decision=decision, settled=True, detail="done by hand")
                case Choice.GIVE_UP:
                    self._given_up.add(step.no)
                    decided = Decided(decision=decision, settled=True, detail="given up: it remains in effect")
            self._decisions.append(decided)
            return decided

    @workflow.signal(name="countermand.reopen")
    def reopen(self, steps: tuple[RecordedStep, ...]) -> None:
        """Hold more steps whose effects were found; one that is still undecided is left as it is."""
        for recorded in steps:
            step = Step.of(recorded, served_tools())
            if step.no not in self._undecided():
                self._steps = [*(other for other in self._steps if other.no != step.no), step]
                self._held[step.no] = step
                self._given_up.discard(step.no)

    @decide.validator
    def _check(self, decision: Decision) -> None:
        saga_id, approver = self._start.saga_id, self._start.options.approver
        if not is_signed(decision.signed_content(saga_id), decision.signature, approver):
            raise ApplicationError(f"{saga_id}: {NOT_SIGNED} 'countermand saga resolve'")
        step = self._held.get(decision.step_no)
        if step is None:
            held = ", ".join(map(str, self._held))
            raise ApplicationError(f"step {decision.step_no} has no residual: choose one of these steps: {held}")
        if decision.choice is Choice.GIVE_UP and not decision.reason.strip():
            raise ApplicationError("--give-up requires a --reason: it is recorded in the audit log")
        if decision.choice is Choice.RETRY and step.tool.undo is None:
            raise ApplicationError(f"{step.tool.name} can't be undone: decide --done-by-hand or --give-up")

    @workflow.query(name="countermand.report")
    def report(self) -> ResidualsReport:
        """The remaining residuals, and the decisions so far."""
        saga = SagaReport(
            id=self._start.saga_id,
            state=self._state,
            cause=self._start.cause,
            steps=tuple(step.report() for step in self._steps),
            residuals=self._residuals(),
        )
        return ResidualsReport(saga=saga, decisions=tuple(self._decisions))

    async def _retry(self, step: Step, decision: Decision) -> Decided:
        tries = sum(decision.decision.step_no == step.no for decision in self._decisions)
        try:
            undone = await call_undo(step, again=tries + 1)
        except ActivityError as error:
            step.undo_error = truncated(str(error.cause or error))
            return Decided(decision=decision, settled=False, detail=f"the undo failed again: {step.undo_error}")
        step.compensation = Compensation.DONE if undone.effective else Compensation.NOOP
        self._journal.record_undo(step, f"operator:{decision.by}")
        return Decided(decision=decision, settled=True, detail=undone.detail or "undone")

    def _undecided(self) -> set[int]:
        return {no for no, step in self._held.items() if step.may_be_in_effect and no not in self._given_up}

    def _residuals(self) -> tuple[Residual, ...]:
        return tuple(step.residual() for step in self._steps if step.may_be_in_effect)
