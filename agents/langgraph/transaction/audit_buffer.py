"""Reports a run's model calls, and the calls that this process has refused, to the saga's audit log.

A request for each model call would double a run's round trips. So they are buffered here, and sent with the next
request that the saga gets anyway::

    model call 1                kept
    model call 2                kept
    book(...)  and  pay(...)    both requests carry 1 and 2

Each call, pause or end request carries all unacknowledged decisions. So no parallel call reaches the saga
before the model call that chose it. The saga counts each decision once, by its id.
"""

import asyncio
import hashlib
import json
import uuid
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from langchain_core.messages import AIMessage
from pydantic import TypeAdapter

from countermand.agents.langgraph.transaction.engine import TransactionEngine
from countermand.agents.models.prices import usage_of
from countermand.saga.model.types import JsonObject
from countermand.saga.workflows.messages import ChoiceAboutRest, ClientDecision, ModelDecision, RefusedCall


class _BufferedDecision(NamedTuple):
    """A decision, the usage that its model's response reports, and the ``provider:model`` by which that is priced."""

    decision: ClientDecision
    usage: JsonObject | None
    model: str


_UNSENT = TypeAdapter(list[_BufferedDecision])


def fast_digest(value: object, default: Callable[[object], object] = str) -> str:
    """Hash whatever a model returns. For ordinary data this equals the audit log's ``digest``, but is much faster.

    ``default`` converts the parts that are not JSON.
    """
    try:
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=True, default=default)
    except (TypeError, ValueError, RecursionError) as error:
        # A value that can't be encoded must not fail its run.
        text = type(error).__name__
    return "sha256:" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


class AuditDecisionBuffer:
    """The model calls and refusals of one transaction that its saga has not acknowledged.

    Attributes:
        announce_step: Whether a model has asked for an effect. A pause then starts the saga, to keep that decision.
    """

    def __init__(self, engine: TransactionEngine) -> None:
        self.announce_step = False
        self._engine = engine
        self._unsent: dict[str, _BufferedDecision] = {}
        self._pricing = asyncio.Lock()

    def add(self, decision: ClientDecision, usage: JsonObject | None, model: str) -> None:
        """Buffer a decision, from any thread. Its usage is priced only if it is sent, by ``provider:model``."""
        self._unsent[decision.id] = _BufferedDecision(decision, usage, model)

    def add_refusal(self, tool: str, args: object, rule: str) -> None:
        """Buffer a call that this process has refused by a rule, from any thread."""
        refusal = RefusedCall(id=uuid.uuid4().hex, tool=tool, args=fast_digest(args), rule=rule)
        self.add(refusal, usage=None, model="")

    def add_choice(self, question: str, *, keeps: bool) -> None:
        """Buffer a customer's answer to the question of ``optional="ask"``."""
        self.add(ChoiceAboutRest(id=uuid.uuid4().hex, question=fast_digest(question), keeps=keeps), None, model="")

    def dump(self) -> str:
        """Serialize the unsent decisions for a checkpoint, so that they outlast the loss of a served run."""
        return _UNSENT.dump_json(list(self._unsent.copy().values())).decode()

    def restore(self, dumped: str) -> None:
        """Add the decisions that a lost run has dumped. The saga ignores those that it already has."""
        for unsent in _UNSENT.validate_json(dumped):
            self._unsent[unsent.decision.id] = unsent

    @asynccontextmanager
    async def sending(self) -> AsyncGenerator[tuple[ClientDecision, ...]]:
        """Yield the decisions for one request to carry, and drop them once that request has succeeded."""
        # Pricing takes time. Without the lock, a later request could get ahead of an earlier one.
        async with self._pricing:
            carried = self._unsent.copy()
            decisions = [await self._priced(unsent) for unsent in carried.values()]
        yield tuple(decisions)
        for decision_id in carried:
            self._unsent.pop(decision_id, None)

    async def _priced(self, unsent: _BufferedDecision) -> ClientDecision:
        """The decision with its tokens and their cost, if its model has reported any."""
        decision = unsent.decision
        if not isinstance(decision, ModelDecision) or unsent.usage is None:
            return decision
        if "input_tokens" not in unsent.usage:
            # LangChain gives a cached response a usage without tokens, if the original had no usage.
            return decision

        # The engine has the application's own prices only once it is connected.
        await self._engine.client()
        response = AIMessage("", usage_metadata=unsent.usage)
        # The application may give a price under ``provider:model``, or under the model's name alone.
        own_price = self._engine.prices.get(unsent.model) or self._engine.prices.get(decision.model)
        # In a thread, because the first call loads the list prices, and leases must be renewed meanwhile.
        usage = await asyncio.to_thread(usage_of, response, unsent.model, own_price)
        return decision.model_copy(update={"usage": usage})
