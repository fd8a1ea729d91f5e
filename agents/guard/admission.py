"""What happens between a verdict and its step: an approval, and a reservation in the tenant's daily limit."""

from dataclasses import dataclass, field

from langchain_core.messages import ToolCall as ModelCall
from pydantic import BaseModel
from temporalio import workflow

from countermand.agents.guard.guard import Guard, Judgement
from countermand.agents.team.definition import Agent, Team
from countermand.saga import Saga, ToolRefused, ToolUnavailable
from countermand.saga.execution.step import Step
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Compensation, Limit, Money, Outcome
from countermand.saga.policy.approvals import ApprovalStatus
from countermand.tools.builtin.daily_limit import ReserveLimit, reserve_limit

_OUTCOMES = {ApprovalStatus.REFUSED: "was refused", ApprovalStatus.EXPIRED: "expired"}


@dataclass(frozen=True)
class Admitted:
    """A registered step. ``reservation`` is the step before it, which counts it against the tenant's daily limit."""

    step: Step
    judged: Judgement
    reservation: Step | None = None

    @property
    def needs_approval(self) -> bool:
        """Whether a person must approve the step first."""
        return self.judged.verdict.verdict == "needs_approval"

    @property
    def is_deferred(self) -> bool:
        """Whether the step can't be launched at once."""
        return self.needs_approval or self.reservation is not None

    def refuse(self, reason: str) -> None:
        """Record that neither the step nor its reservation was run."""
        self.step.refuse(reason)
        if self.reservation is not None and self.reservation.task is None:
            self.reservation.refuse(reason)


@dataclass
class Admission:
    """Registers the steps of one turn, and launches those that need an approval or a reservation first."""

    team: Team
    saga: Saga
    guard: Guard
    tenant: str
    sender: str | None = None
    reservations: list[tuple[Step, Step]] = field(default_factory=list)

    def register(self, agent: Agent, judged: Judgement, tool: AnyTool, args: BaseModel) -> Admitted:
        """Register an allowed call as a step, after its reservation if there is a daily limit.

        Raises:
            SagaFailed: The saga accepts no more steps.
        """
        expense = self.guard.expense(tool, args.model_dump(mode="json"), judged.price) if judged.price else None
        reservation = self._reservation(expense) if expense and self.guard.adds_cost(expense) else None
        needs_approval = judged.verdict.verdict == "needs_approval"
        step = self.saga.register(
            tool,
            args,
            agent=agent.name,
            rule=judged.verdict.rule,
            needs_approval=needs_approval,
        )
        if expense is not None:
            self.guard.expenses[step.no] = expense
        if reservation is not None:
            self.reservations.append((reservation, step))
        return Admitted(step, judged, reservation)

    async def launch_when_allowed(self, agent: Agent, call: ModelCall, admitted: Admitted) -> None:
        """Wait for a deferred step's approval and reservation, then launch it; its siblings run meanwhile.

        Raises:
            ToolRefused: It was not approved, or the daily limit is reached; it was not run.
            SagaFailed: The saga was stopped meanwhile.
        """
        if not admitted.is_deferred:
            return
        try:
            if admitted.needs_approval:
                await self._wait_for_approval(admitted)
            if admitted.reservation is not None:
                await self._reserve(agent, call, admitted, admitted.reservation)
        except ToolRefused as error:
            admitted.refuse(str(error))
            raise
        self.saga.launch(admitted.step)

    async def finish(self, agent: Agent, call: ModelCall, admitted: Admitted) -> BaseModel:
        """Run an admitted call to its end, and record what the agents have read and which ids they own.

        Raises:
            ToolRefused: It had no effect.
            ToolUnavailable: A call that is allowed to fail could not be made.
            SagaFailed: The saga can only be rolled back now.
        """
        step = admitted.step
        try:
            await self.launch_when_allowed(agent, call, admitted)
            result = await self.saga.finish(step)
        except (ToolRefused, ToolUnavailable):
            if step.task is not None:
                # The text of a refusal comes from the provider, like its results.
                self.guard.mark_read([step.tool])
            raise
        self.guard.mark_read([step.tool])
        self.guard.own(step.tool, step.result)
        return result

    def _reservation(self, price: Money) -> Step | None:
        """The step that counts an order against the tenant's daily limit; None if there is no limit.

        The reservation of a refused order, for example after a declined card, is used for the next one.
        """
        limit = self.team.limits.day
        if limit == Limit():
            return None
        cost = Money(amount=price.amount, currency=price.currency)
        args = ReserveLimit(tenant=self.tenant, day=workflow.now().date(), price=cost, limit=limit)
        for number, (reservation, order) in enumerate(self.reservations):
            held = reservation.outcome is Outcome.DONE and reservation.compensation is Compensation.NONE
            unused = held and order.outcome is Outcome.REFUSED
            if unused and reservation.args == args.model_dump(mode="json"):
                del self.reservations[number]
                return reservation
        return self.saga.register(reserve_limit, args, rule="limit.day")

    async def _wait_for_approval(self, admitted: Admitted) -> None:
        step, rule = admitted.step, admitted.judged.verdict.rule
        if self.team.four_eyes and self.sender is None:
            raise ToolRefused("not run: another person than the sender must approve it, but the sender is unknown")
        decision = await self.saga.approvals.request(
            step,
            rule=rule,
            cost=admitted.judged.price,
            expires_in=self.team.approval_within,
            requester=self.sender if self.team.four_eyes else None,
            stopped=lambda: self.saga.stopping,
        )
        granted = decision.answer is ApprovalStatus.GRANTED
        by = f"operator:{decision.by}" if decision.by else "guard"
        self.saga.journal.record_approval(step, granted=granted, by=by, reason=decision.reason)
        if granted:
            step.call = step.call.model_copy(update={"rule": f"{rule}.granted"})
        elif decision.answer in _OUTCOMES:
            why = f": {decision.reason}" if decision.reason else ""
            raise ToolRefused(f"not run: the approval {_OUTCOMES[decision.answer]}{why}")

    async def _reserve(self, agent: Agent, call: ModelCall, admitted: Admitted, reservation: Step) -> None:
        if reservation.task is None:
            self.saga.launch(reservation)
        try:
            await self.saga.finish(reservation)
        except ToolRefused as error:
            reason = f"not run: {str(error).removeprefix(f'{reservation.tool.name}: ')}"
            self.guard.refuse(agent, call, admitted.step, "limit.day", reason)
            raise ToolRefused(reason) from error
