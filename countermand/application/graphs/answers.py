# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""The input and the result of a run with an idempotency key, as its saga keeps them."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any, cast

from langchain_core.messages import BaseMessage, convert_to_messages, message_to_dict, messages_from_dict
from pydantic import BaseModel, JsonValue
from pydantic_core import to_jsonable_python

from countermand.application.langgraph_internals import Graph
from countermand.application.notices import last_turn
from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import ToolError
from countermand.saga.model.masking import masked_json
from countermand.saga.model.sizes import json_bytes
from countermand.saga.model.types import JsonObject
from countermand.tools.langchain.results import AnyResults, ExternalResult, as_json, as_plain

_MAX_BYTES = 250_000
"""Of a kept result. It travels with the commit, and is written into the saga's record."""

_HIDDEN = "**********"
"""How pydantic shows the value of a secret."""


def content_of(graph: Graph, given: object) -> str:
    """The digest of what a run is asked to do. Message ids don't count: each delivery may make new ones."""
    plain = to_jsonable_python(_without_ids(given), fallback=lambda value: type(value).__name__, bytes_mode="base64")
    return digest(repr([graph.name, _sorted(plain)]))


def _without_ids(value: object, name: object = None) -> object:
    if name == "messages":
        with suppress(ValueError, NotImplementedError):
            value = convert_to_messages(cast("Any", value if isinstance(value, list) else [value]))
    match value:
        case BaseMessage():
            return value.model_dump(exclude={"id"})
        case Mapping() | BaseModel():
            return {str(key): _without_ids(item, key) for key, item in dict(value).items()}
        case list() | tuple():
            return [*map(_without_ids, value)]
        case set() | frozenset():
            return sorted(map(repr, value))
        case _ if is_dataclass(value):
            return _without_ids({field.name: getattr(value, field.name) for field in fields(value)})
        case _:
            return value


def _sorted(value: JsonValue) -> object:
    if isinstance(value, dict):
        return {name: _sorted(value[name]) for name in sorted(value)}
    return [*map(_sorted, value)] if isinstance(value, list) else value


class Answers:
    """Keeps the results of one graph. As with a tool's result, kept data can only choose among known classes."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._results: dict[str, AnyResults] = {}

    def kept(self, state: dict[str, Any], thread: str | None) -> JsonObject:
        """A state without its secrets, and without its oldest messages if it is large; empty if it is too large."""
        state = {name: _without_secrets(value, name) for name, value in state.items()}
        while True:
            kept = {name: self._of(name).record(value).model_dump(mode="json") for name, value in state.items()}
            if json_bytes({**kept}) <= _MAX_BYTES:
                return {"state": {**kept}, "thread": thread}
            if not (isinstance(messages := state.get("messages"), list) and len(messages) > 1):
                return {}
            state["messages"] = messages[len(messages) // 2 :]

    def restored(self, answer: JsonObject, thread: str | None) -> dict[str, Any]:
        """The state that was ``kept``. Another thread does not get the earlier turns of the first one."""
        kept: Any = answer["state"]
        state = {name: self._restored(name, ExternalResult.model_validate(value)) for name, value in kept.items()}
        if thread != answer["thread"] and isinstance(messages := state.get("messages"), list):
            state["messages"] = messages[last_turn(messages) :]
        return state

    def _restored(self, name: str, recorded: ExternalResult) -> object:
        try:
            return self._of(name).restore(recorded)
        except ToolError:
            # Its class has changed, or is neither declared in the state nor was returned in this process.
            return as_plain(recorded)

    def _of(self, name: str) -> AnyResults:
        if name not in self._results:
            channel = self._graph.channels.get(name)
            self._results[name] = AnyResults(Any if name == "messages" else getattr(channel, "ValueType", Any))
        return self._results[name]


def _without_secrets(value: object, name: str) -> object:
    if isinstance(value, list):
        return [_without_secrets(item, name) for item in value]
    plain: Any = as_json(message_to_dict(value) if isinstance(value, BaseMessage) else value)
    masked: Any = masked_json(plain, name)
    if masked == plain and _HIDDEN not in str(plain):
        return value
    return messages_from_dict([masked])[0] if isinstance(value, BaseMessage) else masked
