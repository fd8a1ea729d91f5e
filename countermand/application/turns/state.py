"""A graph's input from a conversation, and the conversation's next part from its state."""

import uuid
from collections.abc import Sequence
from typing import Any, NotRequired, Required, TypeAlias, get_args, get_origin, get_type_hints

from langchain_core.messages import AIMessage, AnyMessage, ToolMessage, convert_to_messages
from langgraph.graph.state import CompiledStateGraph  # pyright: ignore[reportMissingTypeStubs]
from pydantic import TypeAdapter

from countermand.agents.context.messages import refuse_open_calls
from countermand.agents.turn.graph_turn import GraphAnswer
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import JsonObject, Principal

ChatGraph: TypeAlias = CompiledStateGraph[Any, Any, Any, Any]

_MAX_BYTES = 500_000
"""Of an answer; a payload holds 2 MB, and a session's also has its conversation."""


class StateCodec:
    """Carries the keys of a graph's input from turn to turn. Raises ``CountermandError`` if it has no messages."""

    def __init__(self, graph: ChatGraph) -> None:
        keys = {*graph.builder.schemas[graph.builder.input_schema]} & graph.channels.keys()
        if "messages" not in keys:
            raise CountermandError("to hold a conversation, the graph must have 'messages' as input")
        self._channels: dict[str, Any] = {key: graph.channels[key] for key in keys - {"messages"}}
        self._context = get_type_hints(graph.context_schema) if graph.context_schema else None

    def input(self, messages: Sequence[AnyMessage], state: JsonObject) -> dict[str, Any]:
        """A run's input. Ids distinguish its messages from the new ones."""
        kept = {key: self._adapter(key).validate_python(state[key]) for key in self._channels.keys() & state.keys()}
        return kept | {"messages": [message.model_copy(update={"id": uuid.uuid4().hex}) for message in messages]}

    def context(self, principal: Principal) -> dict[str, object] | None:
        """The fields that the graph's runtime context asks for by name."""
        known = {"user_id": principal.user, "tenant": principal.tenant, "principal": principal}
        return None if self._context is None else {name: known[name] for name in known if name in self._context}

    def answer(self, given: dict[str, Any], values: dict[str, Any]) -> GraphAnswer:
        """What a run made of its input. Raises if that can't be stored."""
        earlier = {message.id for message in given["messages"]}
        messages: list[AnyMessage] = []
        for message in convert_to_messages(values["messages"]):
            if message.id not in earlier and isinstance(message, ToolMessage):
                messages.append(message.model_copy(update={"artifact": None}))
            elif message.id not in earlier and isinstance(message, AIMessage):
                messages.append(message)
        answer = GraphAnswer(
            messages=tuple(refuse_open_calls(messages, "the run ended before this call had a result")),
            state={
                key: self._adapter(key).dump_python(values[key], mode="json") for key in self._channels if key in values
            },
        )
        if (size := len(answer.model_dump_json().encode())) > _MAX_BYTES:
            raise CountermandError(
                f"the turn's messages and state have {size:,} bytes, but the limit is {_MAX_BYTES:,}"
            )
        return answer

    def _adapter(self, key: str) -> TypeAdapter[Any]:
        hint = self._channels[key].ValueType
        return TypeAdapter(get_args(hint)[0] if get_origin(hint) in {Required, NotRequired} else hint)
