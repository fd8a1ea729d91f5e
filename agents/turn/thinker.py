"""The worker's side of ``think``, the only activity that calls a language model."""

import asyncio
import json
from datetime import timedelta
from functools import cache, lru_cache

from langchain_core.language_models import BaseChatModel, LanguageModelInput
from langchain_core.messages import AIMessage, AIMessageChunk, AnyMessage, HumanMessage, SystemMessage
from langchain_core.runnables import Runnable
from pydantic import BaseModel
from temporalio import activity
from temporalio.exceptions import ApplicationError

from countermand.agents.context.history import drop_oldest_turns, find_instructions
from countermand.agents.context.messages import as_json, call_ids, provider_messages
from countermand.agents.context.reader import ContextReader
from countermand.agents.context.step_feed import TEXT
from countermand.agents.models.failures import as_failure
from countermand.agents.models.files import check_model_files, script_version
from countermand.agents.models.finish_reasons import FINISH_DESCRIPTIONS
from countermand.agents.models.names import reports_finish_reason
from countermand.agents.models.normalize import Thought, normalize_answer
from countermand.agents.models.offline import OfflineModel
from countermand.agents.models.resolve import resolve_model
from countermand.agents.models.usage import PRICES, Prices, measure_usage
from countermand.agents.team.builtin_tools import BUILTINS, Transfer, transfers
from countermand.agents.team.definition import CONFIRMED, Agent
from countermand.agents.team.packs import Pack
from countermand.agents.turn.request import TurnInputs
from countermand.agents.turn.think import THINK, TOOL_MISSING, ThinkRequest
from countermand.cache.feed import Feed
from countermand.cache.values import ContextRef
from countermand.saga.audit.entries import digest
from countermand.saga.execution.activities import heartbeats
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.ijson import well_formed
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JsonObject

_EMPTY_ANSWER_DELAY = timedelta(milliseconds=100)
"""The delay before the retry of a model that returned no answer."""


class Thinker:
    """The activity ``think``, with what it needs from its worker.

    Args:
        contexts: Reads conversations.
        feed: Receives the words of an answer as they arrive; None if no one watches.
        prices: The prices of models.
        served: The tools and kinds of models that the worker serves.
    """

    def __init__(
        self, contexts: ContextReader, feed: Feed | None = None, prices: Prices = PRICES, *, served: Pack
    ) -> None:
        self._contexts = contexts
        self._served = served
        self._feed = feed
        self._prices = prices
        # Providers' clients are slow to create.
        self._model_named = lru_cache(maxsize=8)(self._create_model)
        self._inputs = TurnInputs()

    @activity.defn(name=THINK)
    async def think(self, request: ThinkRequest) -> Thought:
        """Call the model once; Temporal retries."""
        async with heartbeats():
            turn = await self._inputs.read()
            # Only before the turn's first effect: a turn that has started continues without the tool.
            if not request.delta and (missing := turn.team.tools.difference(self._served)):
                raise ApplicationError(str(ToolMissing(*missing)), type=TOOL_MISSING, non_retryable=True)
            agent, ref, tenant = turn.team.agent(request.agent), turn.context, turn.principal.tenant
            base: list[AnyMessage] = await self._contexts.read(ref, tenant) if ref else []
            instructions = find_instructions(agent, base) + (f"\n{CONFIRMED}\n" if turn.confirmed else "")
            earlier = [message for message in base if not isinstance(message, SystemMessage)]
            said: list[AnyMessage] = [HumanMessage(turn.text), *request.delta]
            prompt: list[AnyMessage] = [SystemMessage(instructions), *provider_messages([*earlier, *said])]
            try:
                check_model_files(request.model)
                # Loading a provider's client takes seconds, and heartbeats must continue meanwhile.
                model = await asyncio.to_thread(self._model_named, request.model, script_version(request.model))
                if isinstance(model, OfflineModel):
                    model = model.model_copy(update={"agent": agent.name})
                bound = model.bind_tools(tool_schemas(agent, transfers(agent, turn.team), self._served))
                answer = await self._call_model(bound, prompt, ref, tenant)
            except ApplicationError:
                # Countermand's own models decide themselves whether Temporal retries.
                raise
            except Exception as error:
                raise as_failure(error) from error
            thought = normalize_answer(
                answer,
                prompt=digest([*as_json(prompt)]),
                price=self._prices.get(request.model),
                used=call_ids(prompt),
                reason_expected=reports_finish_reason(request.model, streamed=isinstance(answer, AIMessageChunk)),
            )
            measure_usage(request.model, thought.usage)
            if thought.finish.retryable and activity.info().attempt == 1:
                raise ApplicationError(
                    FINISH_DESCRIPTIONS[thought.finish], type="NoAnswer", next_retry_delay=_EMPTY_ANSWER_DELAY
                )
            if ref is not None and not thought.message.tool_calls:
                await self._contexts.cache_next(ref, tenant, drop_oldest_turns([*base, *said, thought.message]))
            return thought

    def _create_model(self, name: str, _version: int) -> BaseChatModel:
        return resolve_model(name, self._served.models)

    async def _call_model(
        self,
        model: Runnable[LanguageModelInput, AIMessage],
        messages: list[AnyMessage],
        ref: ContextRef | None,
        tenant: str,
    ) -> AIMessage:
        if activity.info().attempt > 1:
            # A client may omit from a stream what it includes in a complete answer, such as the text of a refusal.
            return await _invoke(model, messages)
        whole: AIMessageChunk | None = None
        async for chunk in model.astream(messages):
            if chunk.text and self._feed is not None and ref is not None:
                text = well_formed(chunk.text)
                await self._feed.for_tenant(tenant).append(ref.session, TEXT, {"saga": _saga_id(), "text": text})
            if not isinstance(chunk, AIMessageChunk):
                # A model that can't stream returns its complete answer.
                return chunk
            whole = chunk if whole is None else whole + chunk
        return whole or AIMessage("")


async def _invoke(model: Runnable[LanguageModelInput, AIMessage], messages: list[AnyMessage]) -> AIMessage:
    try:
        return await model.ainvoke(messages)
    except IndexError:
        # langchain raises it for a response without choices.
        return AIMessage("")


def _saga_id() -> str:
    return activity.info().workflow_id or ""


@cache
def _schema(args: type[BaseModel]) -> str:
    """Cached, because creating a schema takes a millisecond; as text, because clients may modify their input."""
    return json.dumps(args.model_json_schema())


def tool_schemas(agent: Agent, transfers: dict[str, str], served: Toolset) -> list[JsonObject]:
    """The schemas of an agent's tools, in the form that all of langchain's providers accept."""
    tools = {name: (tool.description, tool.args) for name, tool in served.items() if name in agent.tools}
    tools |= {name: (args.__doc__ or name, args) for name, args in BUILTINS.items()}
    tools |= {name: (description, Transfer) for name, description in transfers.items()}
    return [
        {
            "type": "function",
            "function": {"name": name, "description": description, "parameters": json.loads(_schema(args))},
        }
        for name, (description, args) in tools.items()
    ]
