"""The saga's side of its client's model calls: their audit entries, their usage, and their budgets.

A client calls its model itself, and reports those calls with its next request. With a budget, it also asks before each
model call. Say a session may use 100,000 tokens. The call that passes that limit is still made, and the next one waits
until a person approves ``extend_model_budget``. The count then begins at 0 again.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import date, timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError

from countermand.saga.model.errors import SagaFailed, ToolRefused, ToolUnavailable
from countermand.saga.model.model_budgets import (
    Budget,
    BudgetUsage,
    ExtendModelBudget,
    ModelBudgets,
    ModelUsage,
    measure_usage,
)
from countermand.saga.model.policy import in_minor_units
from countermand.saga.model.reports import CauseKind, RollbackCause, SagaState
from countermand.saga.model.toolset import served_tools
from countermand.saga.policy.calls import CallOrigin, ValidatedCall
from countermand.saga.policy.daily_limits import LimitsInput
from countermand.saga.policy.guard import PolicyGuard
from countermand.saga.workflows.messages import ClientDecision, ModelBudgetRequest, ModelDecision, RefusedCall

_NO_BUDGET = Budget()


@dataclass
class ModelBudgetEnforcer:
    """Counts the model usage of one turn, and asks for an approval when a budget is used up.

    Attributes:
        in_session: What the session has used since its budget was last extended.
        in_day: The same for the tenant's day, as of the last call; None before the first one.
        extensions: How often the session's budget was extended.
        day: The day in which the turn began.
    """

    budgets: ModelBudgets
    guard: PolicyGuard
    in_session: BudgetUsage
    in_day: BudgetUsage | None = None
    extensions: int = 0
    day: date = field(default_factory=lambda: workflow.now().date())

    async def admit_call(self, agent: str) -> None:
        """Wait for a person's approval if a budget is used up.

        Raises:
            SagaFailed: The approval was not given, or the saga was stopped meanwhile.
        """
        if self.guard.saga.pivoted or self.guard.saga.state is not SagaState.OPEN:
            # No budget applies now. A saga past its pivot has to reach its end, and after a saga has ended, the model
            # still has to report that to the user.
            return
        if self.budgets.session.is_used_up(self.in_session):
            await self._ask(agent, "session", self.budgets.session, self.in_session)
            self.in_session = BudgetUsage()
            self.extensions += 1

        if self.budgets.day == _NO_BUDGET:
            return
        if self.in_day is None:
            # Counting nothing returns what the tenant's other sagas have used today.
            self.in_day = await self._count_in_day(BudgetUsage())
        if self.budgets.day.is_used_up(self.in_day):
            await self._ask(agent, "day", self.budgets.day, self.in_day)
            # The approved step also reset the tenant's shared count.
            self.in_day = BudgetUsage()

    def count_in_session(self, model: str, usage: ModelUsage) -> BudgetUsage:
        """Add a model call to the session's usage, and return the call's tokens and cost.

        Raises:
            SagaFailed: The model has no price in a budget's currency.
        """
        cost = usage.cost
        money = {cost.currency: in_minor_units(cost.amount, cost.currency)} if cost else {}
        used = BudgetUsage(tokens=usage.input_tokens + usage.output_tokens, money=money)
        _check_priced(model, used, self.budgets.session)
        _check_priced(model, used, self.budgets.day)
        if self.budgets.session != _NO_BUDGET:
            self.in_session = self.in_session.plus(used)
        return used

    async def count_in_day(self, used: BudgetUsage) -> None:
        """Count a model call in the tenant's day. Raises ``SagaFailed`` if the saga was stopped meanwhile."""
        if self.budgets.day != _NO_BUDGET:
            self.in_day = await self._count_in_day(used)

    async def _ask(self, agent: str, scope: str, budget: Budget, used: BudgetUsage) -> None:
        """Ask a person to extend a budget. The request is a step of the saga, so it is approved like any other call.

        Raises:
            SagaFailed: The extension was not granted.
        """
        args = ExtendModelBudget(
            budget=f"{budget} per {scope}",
            used=str(used),
            tenant=self.guard.saga.principal.tenant,
            day=self.day if scope == "day" else None,
        )
        call = ValidatedCall(served_tools()["extend_model_budget"], args.model_dump(mode="json"), CallOrigin(agent))
        why = f"the budget of {args.budget} for model calls is used up"
        try:
            await self.guard.run(self.guard.admit(call, ask=f"budget.{scope}"))
        except (ToolRefused, ToolUnavailable) as error:
            message = f"{why}, and {str(error).removeprefix('not run: ')}"
            raise SagaFailed(RollbackCause(kind=CauseKind.LIMIT, message=message)) from error

    async def _count_in_day(self, used: BudgetUsage) -> BudgetUsage:
        """Add to the tenant's count for the day, which all its sagas share, and return that count."""
        try:
            return await workflow.execute_activity(
                "count_model_use",
                result_type=BudgetUsage,
                args=[LimitsInput(tenant=self.guard.saga.principal.tenant, day=self.day), used],
                summary="count the model call in the tenant's day",
                start_to_close_timeout=timedelta(seconds=10),
                # The call was made, and counts, even if the turn is cancelled now.
                cancellation_type=workflow.ActivityCancellationType.ABANDON,
            )
        except ActivityError as error:
            cause = RollbackCause(
                kind=CauseKind.UNKNOWN, message=f"a model call could not be counted: {error.cause or error}"
            )
            raise SagaFailed(self.guard.saga.cancel_cause() or cause) from error


def _check_priced(model: str, used: BudgetUsage, budget: Budget) -> None:
    """Raise ``SagaFailed`` if a budget limits money, and a model call has no cost in its currency to count."""
    if budget.money is None or not used.tokens or budget.money.currency in used.money:
        return
    why = (
        f"{model} has no price in {budget.money.currency.upper()}, which a budget needs: add it to "
        "COUNTERMAND_MODEL_PRICES (list prices need the extra 'prices')"
    )
    raise SagaFailed(RollbackCause(kind=CauseKind.INVALID, message=why))


class ModelCallLog:
    """Audits a client's model calls and counts them against budgets, once each, however often they are reported.

    Attributes:
        usage: By model, since the saga or its current turn began.
    """

    def __init__(self, guard: PolicyGuard, agent: str | None) -> None:
        self.usage: dict[str, ModelUsage] = {}
        self._guard = guard
        self._agent = agent or "graph"
        self._recorded_ids: set[str] = set()
        self._enforcer: ModelBudgetEnforcer | None = None
        self._counting: list[asyncio.Task[None]] = []
        self._asking = asyncio.Lock()

    def record(self, decisions: Sequence[ClientDecision]) -> None:
        """Log and count the decisions that are new. Raises ``SagaFailed`` if a budget lacks a price."""
        journal = self._guard.saga.journal
        model_calls: list[ModelDecision] = []
        for decision in decisions:
            if decision.id in self._recorded_ids:
                continue
            self._recorded_ids.add(decision.id)
            if isinstance(decision, RefusedCall):
                journal.record_verdict(decision.tool, decision.args, rule=decision.rule, verdict="refused")
            else:
                self._log(decision)
                model_calls.append(decision)

        # Counting may raise, so all calls are logged first. The enforcer exists once a client sends budgets.
        if (enforcer := self._enforcer) is not None:
            for decision in model_calls:
                used = enforcer.count_in_session(decision.model, decision.usage)
                self._counting.append(asyncio.create_task(enforcer.count_in_day(used)))
                self._save_in_session(enforcer)

    def _log(self, decision: ModelDecision) -> None:
        """Add a model call to the audit entries, to the saga's usage, and to the metrics."""
        model = decision.model
        agent = decision.agent or self._agent
        self._guard.saga.journal.record_decision(agent, model=model, prompt=decision.prompt, reply=decision.reply)
        self.usage[model] = self.usage.get(model, ModelUsage()).plus(decision.usage)
        measure_usage(model, decision.usage)

    async def admit(self, request: ModelBudgetRequest) -> None:
        """Wait for a person's approval if a budget is used up. Raises ``SagaFailed``."""
        if self._enforcer is None:
            seen = self._guard.seen
            self._enforcer = ModelBudgetEnforcer(
                request.budgets, self._guard, seen.budget_used, extensions=seen.budget_extensions
            )
        enforcer = self._enforcer

        # Agents that run in parallel share one approval request.
        async with self._asking:
            # The earlier calls have to be counted first. ``gather`` would not replay on every version of Python: it
            # yields for finished tasks only before 3.12.
            for counting in self._counting:
                await counting
            try:
                await enforcer.admit_call(request.agent or self._agent)
            finally:
                self._save_in_session(enforcer)

    async def close(self) -> None:
        """Wait until all model calls are counted against the tenant's daily budget."""
        if self._counting:
            await workflow.wait(self._counting)

    def _save_in_session(self, enforcer: ModelBudgetEnforcer) -> None:
        """Put the enforcer's count into the session's state, so that the session's next saga continues from it."""
        used = {"budget_used": enforcer.in_session, "budget_extensions": enforcer.extensions}
        self._guard.seen = self._guard.seen.model_copy(update=used)
