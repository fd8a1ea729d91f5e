"""The model calls that a saga does not know yet. They make no round trip, and travel with the next request."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from langchain_core.messages import AIMessage
from pydantic import TypeAdapter

from countermand.agents.calls.engine import Engine
from countermand.agents.models.prices import usage_of
from countermand.saga.driven.messages import ModelDecision
from countermand.saga.model.types import JsonObject

_Unsent = tuple[ModelDecision, JsonObject | None, str]
"""A decision, the usage that its answer reports, and the ``provider:model`` by which that is priced."""

_UNSENT = TypeAdapter(list[_Unsent])


class Decisions:
    """Each request carries all that are not acknowledged, so that no parallel call overtakes its decision.

    Attributes:
        announce_step: Whether a model has asked for an effect.
    """

    def __init__(self, engine: Engine) -> None:
        self.announce_step = False
        self._engine = engine
        self._unsent: dict[str, _Unsent] = {}
        self._pricing = asyncio.Lock()

    def add(self, decision: ModelDecision, usage: JsonObject | None, model: str) -> None:
        """Keep a decision, from any thread. Its usage is priced only if it is sent, by ``provider:model``."""
        self._unsent[decision.id] = decision, usage, model

    def dump(self) -> str:
        """The unsent decisions, for a checkpoint."""
        return _UNSENT.dump_json([*self._unsent.copy().values()]).decode()

    def restore(self, dumped: str) -> None:
        """Take over those of a lost run. The saga ignores the ones that it has."""
        for unsent in _UNSENT.validate_json(dumped):
            self.add(*unsent)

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

    async def _priced(self, decision: ModelDecision, reported: JsonObject | None, model: str) -> ModelDecision:
        # LangChain gives an answer from its cache a usage without tokens, if it had none.
        if reported is None or "input_tokens" not in reported:
            return decision
        await self._engine.client()
        answer = AIMessage("", usage_metadata=reported)
        price = self._engine.prices.get(model) or self._engine.prices.get(decision.model)
        # The first call loads the list prices, and leases must be renewed meanwhile.
        usage = await asyncio.to_thread(usage_of, answer, model, price)
        return decision.model_copy(update={"usage": usage})
