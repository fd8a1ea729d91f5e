"""The worker's side of ``think``, the only activity that calls a language model."""

import asyncio
import json
from functools import cache, partial

from cachetools import LRUCache
from langchain_core.messages import AnyMessage, SystemMessage
from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema
from temporalio import activity
from temporalio.exceptions import ApplicationError
from typing_extensions import override

from countermand.agents.context.attachments import (
    AttachmentReader,
    user_message,
)
from countermand.agents.context.history import drop_oldest_turns, find_instructions
from countermand.agents.context.messages import provider_messages
from countermand.agents.context.reader import ContextReader
from countermand.agents.context.step_feed import TEXT
from countermand.agents.models.failures import as_failure, is_overflow
from countermand.agents.models.fallbacks import Candidate, candidates_of
from countermand.agents.models.files import check_model_files, script_version
from countermand.agents.models.normalize import Thought
from countermand.agents.models.prices import Prices
from countermand.agents.models.requests import ModelRequests
from countermand.agents.models.resolve import resolve_model
from countermand.agents.team.builtin_tools import Transfer, builtins_of, transfers
from countermand.agents.team.definition import CONFIRMED, STAYS_OPEN, Agent
from countermand.agents.team.packs import Pack
from countermand.agents.turn.compactor import Compactor
from countermand.agents.turn.request import TurnInput, TurnInputs
from countermand.agents.turn.think import THINK, TOOL_MISSING, ThinkRequest
from countermand.cache.feed import Feed
from countermand.saga.execution.activities import heartbeats
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.ijson import well_formed
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JsonObject


class Thinker:
    """The activity ``think``, with what it needs from its worker.

    Args:
        contexts: Reads conversations.
        feed: Receives the words of an answer as they arrive; None if no one watches.
        prices: Replace the list prices of models.
        served: The tools and kinds of models that the worker serves.
    """

    def __init__(
        self, contexts: ContextReader, feed: Feed | None = None, prices: Prices | None = None, *, served: Pack
    ) -> None:
        self._contexts = contexts
        self._served = served
        self._feed = feed
        self._prices = prices or {}
        self._files = AttachmentReader()
        # Providers' clients are slow to create.
        self._models = LRUCache[tuple[str, int], list[Candidate]](maxsize=8)
        self._inputs = TurnInputs()

    @activity.defn(name=THINK)
    async def think(self, request: ThinkRequest) -> Thought:
        """Get the model's next answer; Temporal retries."""
        async with heartbeats():
            turn = await self._inputs.read(request.relayed_by)
            # Only before the turn's first effect: a turn that has started continues without the tool.
            if not request.delta and (missing := turn.team.tools.difference(self._served)):
                raise ApplicationError(str(ToolMissing(*missing)), type=TOOL_MISSING, non_retryable=True)
            ref, tenant = turn.context, turn.principal.tenant
            context: list[AnyMessage] = await self._contexts.read(ref, tenant) if ref else []
            try:
                return await self._answer(request, turn, context)
            except ApplicationError:
                # Countermand's own models decide themselves whether Temporal retries.
                raise
            except Exception as error:
                raise as_failure(error) from error

    async def _answer(self, request: ThinkRequest, turn: TurnInput, context: list[AnyMessage]) -> Thought:
        """Ask the model, with a shorter prompt whenever it does not fit."""
        agent, tenant, model = turn.team.agent(request.agent), turn.principal.tenant, await self._model_for(request)
        instructions = find_instructions(agent, context) + (f"\n{CONFIRMED}\n" if turn.confirmed else "")
        instructions += f"\n{STAYS_OPEN}\n" if turn.relay and turn.team.keep_open else ""
        tools = tool_schemas(agent, transfers(agent, turn.team), self._served)
        earlier = [message for message in context if not isinstance(message, SystemMessage)]
        current: list[AnyMessage] = [user_message(turn.text, turn.attachments), *request.delta]
        compactor, compaction = Compactor(model, turn.session, earlier, current), request.compaction
        if compactor.is_due(compaction, instructions, tools):
            compaction = await compactor.shorten(compaction) or compaction
        while True:
            messages = provider_messages([*compaction.of_earlier(earlier), *compaction.of_current(current)])
            prompt = [SystemMessage(instructions), *[await self._files.inline(message, tenant) for message in messages]]
            try:
                thought = await model.ask(prompt, tools, partial(self._publish, turn))
                break
            except Exception as error:
                if not is_overflow(error) or (compaction := await compactor.shorten(compaction)) is None:
                    raise
        if turn.context is not None and not thought.message.tool_calls:
            conversation = drop_oldest_turns([*compaction.of_earlier(earlier), *current, thought.message])
            system = [message for message in context if isinstance(message, SystemMessage)]
            await self._contexts.cache_next(turn.context, tenant, [*system, *conversation])
        return thought.model_copy(update={"usage": model.usage, "compaction": compaction})

    async def _model_for(self, request: ThinkRequest) -> ModelRequests:
        check_model_files(request.model)
        version = request.model, script_version(request.model)
        if (candidates := self._models.get(version)) is None:
            # Loading a provider's client takes seconds, and heartbeats must continue meanwhile.
            candidates = self._models[version] = await asyncio.to_thread(self._create_model, request.model)
        return ModelRequests(request.model, request.agent, candidates, self._prices)

    def _create_model(self, name: str) -> list[Candidate]:
        return [*candidates_of(resolve_model(name, self._served.models))]

    async def _publish(self, turn: TurnInput, text: str) -> None:
        info = activity.info()
        # A retry would repeat the words that the user has seen.
        if self._feed is not None and turn.context is not None and info.attempt == 1:
            event: JsonObject = {"saga": turn.relay.turn if turn.relay else info.workflow_id, "text": well_formed(text)}
            await self._feed.for_tenant(turn.principal.tenant).append(turn.context.session, TEXT, event)


class _WithoutTitles(GenerateJsonSchema):
    @override
    def field_title_should_be_set(self, schema: object) -> bool:
        return False


@cache
def _schema(args: type[BaseModel]) -> str:
    """Cached, because creating a schema takes a millisecond; as text, because clients may modify their input."""
    schema = args.model_json_schema(schema_generator=_WithoutTitles)
    # They only repeat the tool's name and description, in every request.
    return json.dumps({key: value for key, value in schema.items() if key not in {"title", "description"}})


def tool_schemas(agent: Agent, transfers: dict[str, str], served: Toolset) -> list[JsonObject]:
    """The schemas of an agent's tools, in the form that all of langchain's providers accept."""
    tools = {name: (tool.description, tool.args) for name, tool in served.items() if name in agent.tools}
    tools |= {name: (args.__doc__ or name, args) for name, args in builtins_of(agent).items()}
    tools |= {name: (description, Transfer) for name, description in transfers.items()}
    return [
        {
            "type": "function",
            "function": {"name": name, "description": description, "parameters": json.loads(_schema(args))},
        }
        for name, (description, args) in tools.items()
    ]
