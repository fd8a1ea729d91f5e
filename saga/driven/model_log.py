"""The saga's side of its client's model calls: their audit entries, their usage, and their budgets."""

import asyncio
from collections.abc import Sequence

from countermand.saga.driven.messages import ModelDecision, ModelRequest
from countermand.saga.model.usage import Usage, measure_usage
from countermand.saga.policy.budget_keeper import BudgetKeeper
from countermand.saga.policy.guard import Guard


class ModelLog:
    """Takes each decision once, however many requests carry it.

    Attributes:
        usage: By model, since the saga or its current turn began.
    """

    def __init__(self, guard: Guard, agent: str | None) -> None:
        self.usage: dict[str, Usage] = {}
        self._guard, self._agent = guard, agent or "graph"
        self._known: set[str] = set()
        self._keeper: BudgetKeeper | None = None
        self._counting: list[asyncio.Task[None]] = []
        self._asking = asyncio.Lock()

    @property
    def is_asking(self) -> bool:
        """Whether a model call waits for its budgets."""
        return self._asking.locked()

    def record(self, decisions: Sequence[ModelDecision]) -> None:
        """Log and count the decisions that are new. Raises ``SagaFailed`` if a budget lacks a price."""
        new = [decision for decision in decisions if decision.id not in self._known]
        journal = self._guard.saga.journal
        for decision in new:
            self._known.add(decision.id)
            agent, model = decision.agent or self._agent, decision.model
            journal.record_decision(agent, model=model, prompt=decision.prompt, reply=decision.reply)
            for tool, args in decision.cut_off:
                journal.record_verdict(tool, args, rule="finish", verdict="refused")
            self.usage[model] = self.usage.get(model, Usage()).plus(decision.usage)
            measure_usage(model, decision.usage)
        if (keeper := self._keeper) is not None:
            for decision in new:
                used = keeper.count_in_session(decision.model, decision.usage)
                self._counting.append(asyncio.create_task(keeper.count_in_day(used)))
                self._remember(keeper)

    async def admit(self, request: ModelRequest) -> None:
        """Wait for a person's approval if a budget is used up. Raises ``SagaFailed``."""
        seen = self._guard.seen
        keeper = self._keeper = self._keeper or BudgetKeeper(
            request.budgets, self._guard, seen.budget_used, extensions=seen.budget_extensions
        )
        # Agents that run in parallel share one question.
        async with self._asking:
            await asyncio.gather(*self._counting)
            try:
                await keeper.admit_call(request.agent or self._agent)
            finally:
                self._remember(keeper)

    async def close(self) -> None:
        """Wait until the tenant's day has counted the last calls."""
        if self._counting:
            await asyncio.gather(*self._counting, return_exceptions=True)

    def _remember(self, keeper: BudgetKeeper) -> None:
        used = {"budget_used": keeper.in_session, "budget_extensions": keeper.extensions}
        self._guard.seen = self._guard.seen.model_copy(update=used)
