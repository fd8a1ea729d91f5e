"""The model calls that a saga does not know yet. They make no round trip, and travel with the next request."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from langchain_core.messages import AIMessage

from countermand.agents.calls.engine import Engine
from countermand.agents.models.prices import usage_of
from countermand.saga.driven.messages import ModelDecision


class Decisions:
    """Each request carries all that are not acknowledged, so that no parallel call overtakes its decision.

    Attributes:
        announce_step: Whether a model has asked for an effect.
    """

    def __init__(self, engine: Engine) -> None:
        self.announce_step = False
        self._engine = engine
        self._unsent: dict[str, tuple[ModelDecision, AIMessage, str]] = {}
        self._pricing = asyncio.Lock()

    def add(self, decision: ModelDecision, answer: AIMessage, model: str) -> None:
        """Keep a decision, from any thread. Its usage is priced only if it is sent, by ``provider:model``."""
        self._unsent[decision.id] = decision, answer, model

    @asynccontextmanager
    async def sending(self) -> AsyncGenerator[tuple[ModelDecision, ...]]:
        """On the engine's loop, around a request to the saga: the decisions for it to carry."""
        # The lock keeps parallel requests in their order.
        async with self._pricing:
            unsent = self._unsent.copy()
            decisions = tuple([await self._priced(*known) for known in unsent.values()])
        yield decisions
        for id_ in unsent:
            self._unsent.pop(id_, None)

    async def _priced(self, decision: ModelDecision, answer: AIMessage, model: str) -> ModelDecision:
        if answer.usage_metadata is None:
            return decision
        await self._engine.client()
        price = self._engine.prices.get(model) or self._engine.prices.get(decision.model)
        # The first call loads the list prices, and leases must be renewed meanwhile.
        usage = await asyncio.to_thread(usage_of, answer, model, price)
        return decision.model_copy(update={"usage": usage})
