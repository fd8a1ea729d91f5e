"""What the provider protocols have in common."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from langchain_core.messages import AIMessage, BaseMessage
from pydantic import BaseModel, JsonValue

from countermand.saga.model.types import JsonObject

Body = dict[str, object]
"""A JSON object to send."""

INPUT_TOKENS, OUTPUT_TOKENS = 50, 10
"""The token usage reported with every response."""


class Request(BaseModel):
    """The fields of a request that the server reads. ``stream`` is None if the request leaves it out."""

    model: str
    messages: list[JsonObject]
    tools: list[JsonObject] = []
    stream: bool | None = None
    system: JsonValue = None


@dataclass(frozen=True)
class Protocol:
    """One provider's protocol.

    Attributes:
        path: The path of its endpoint.
        streams: Whether responses are streamed by default.
        media_type: The content type of a streamed response.
        read: Reads the messages of a request.
        whole: Formats a response as one body.
        events: Formats a response as a stream.
    """

    path: str
    streams: bool
    media_type: str
    read: Callable[[Request], list[BaseMessage]]
    whole: Callable[[Request, AIMessage], Body]
    events: Callable[[Request, AIMessage], Iterator[str]]


@dataclass(frozen=True)
class Call:
    """A tool call with its raw arguments, which may be invalid JSON."""

    id: str
    name: str
    args: str


def calls_of(answer: AIMessage) -> list[Call]:
    """The tool calls of a response, malformed ones last."""
    calls = [Call(call["id"] or "", call["name"], json.dumps(call["args"])) for call in answer.tool_calls]
    return calls + [Call(one["id"] or "", one["name"] or "", one["args"] or "") for one in answer.invalid_tool_calls]
