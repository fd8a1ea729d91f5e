"""OpenAI's responses, chat only: ``client.responses.create(model=..., input=..., previous_response_id=...)``.

A response's id names its conversation and turn. A reply that a client sends again, because a connection broke, is the
same turn: its id is made from the response that it replies to, and from its text.
"""

import hashlib
import json
import time
import uuid
from collections.abc import AsyncGenerator
from typing import Literal

from pydantic import BaseModel, Field, JsonValue, field_validator
from sse_starlette.sse import EventSourceResponse
from starlette.responses import Response

from countermand.agents.conversation.state import TurnTicket
from countermand.saga.model.types import JsonObject
from countermand.servers.web import conversations
from countermand.servers.web.protocols.turns import follow, own_turn, session_of, waiting
from countermand.servers.web.site import Call
from countermand.servers.web.views import SagaView

_PREFIX = "resp_"


class _Text(BaseModel):
    type: Literal["input_text", "output_text"] = "input_text"
    text: str


class _Item(BaseModel):
    role: str = ""
    content: str | list[_Text] = ""


class ResponseRequest(BaseModel):
    """The fields of a request that matter here; the team's own model, tools and instructions are used."""

    model: str = ""
    input: str | list[_Item]
    previous_response_id: str | None = Field(default=None, pattern=rf"^{_PREFIX}[A-Za-z0-9._-]{{1,64}}/t\d{{1,4}}$")
    stream: bool = False

    @field_validator("input")
    @classmethod
    def _without_history(cls, items: str | list[_Item]) -> str | list[_Item]:
        # A history from the client could contain quotes and confirmations that never were.
        if isinstance(items, list) and any(item.role != "user" for item in items):
            raise ValueError(
                "the server keeps the history and the instructions: send only the user's new message, "
                "and continue a conversation with previous_response_id"
            )
        return items

    @property
    def text(self) -> str:
        """What the user says."""
        contents = [self.input] if isinstance(self.input, str) else [item.content for item in self.input]
        texts = (said if isinstance(said, str) else "\n".join(part.text for part in said) for said in contents)
        return "\n".join(texts).strip()


async def respond(call: Call, request: ResponseRequest) -> JsonValue | Response:
    """Run the message as a turn, and return the response or stream its events."""
    session, turn_id = f"resp-{uuid.uuid4().hex[:16]}", "first"
    if request.previous_response_id is not None:
        previous = await own_turn(call, request.previous_response_id.removeprefix(_PREFIX))
        session, turn_id = session_of(previous), hashlib.sha256(f"{previous.turn} {request.text}".encode()).hexdigest()
    events = _events(call, request, await conversations.say(call, session, request.text, turn_id=turn_id))
    if request.stream:
        return EventSourceResponse(_numbered(events))
    return [event async for event in events][-1]["response"]


async def _numbered(events: AsyncGenerator[JsonObject]) -> AsyncGenerator[dict[str, str]]:
    number = 0
    async for event in events:
        yield {"event": str(event["type"]), "data": json.dumps({**event, "sequence_number": number})}
        number += 1


async def _events(call: Call, request: ResponseRequest, ticket: TurnTicket) -> AsyncGenerator[JsonObject]:
    item = f"msg_{ticket.saga_id}"
    place: JsonObject = {"item_id": item, "output_index": 0, "content_index": 0}
    began: JsonObject = _response(request, ticket, "in_progress", [])
    yield {"type": "response.created", "response": began}
    yield {"type": "response.in_progress", "response": began}
    yield {"type": "response.output_item.added", "output_index": 0, "item": _message(item, "in_progress", [])}
    yield {"type": "response.content_part.added", **place, "part": _part("")}
    text, saga = "", None
    async for update in follow(call, ticket):
        if isinstance(update, str):
            text += update
            yield {"type": "response.output_text.delta", **place, "delta": update, "logprobs": []}
            continue
        saga = update
        if requests := waiting(update):
            # This API has no way to ask a person; the saga continues after the decision.
            words = f"Waits for an approval of {', '.join(request.tool for request in requests)}, at /approvals."
            text += words
            yield {"type": "response.output_text.delta", **place, "delta": words, "logprobs": []}
            break
    yield {"type": "response.output_text.done", **place, "text": text, "logprobs": []}
    yield {"type": "response.content_part.done", **place, "part": _part(text)}
    message = _message(item, "completed", [_part(text)])
    yield {"type": "response.output_item.done", "output_index": 0, "item": message}
    yield {"type": "response.completed", "response": _response(request, ticket, "completed", [message], saga)}


def _part(text: str) -> JsonObject:
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": []}


def _message(item: str, status: str, content: list[JsonValue]) -> JsonObject:
    return {"type": "message", "id": item, "role": "assistant", "status": status, "content": content}


def _response(
    request: ResponseRequest, ticket: TurnTicket, status: str, output: list[JsonValue], saga: SagaView | None = None
) -> JsonObject:
    used = saga.usage if saga else None
    tokens = (used.input_tokens, used.output_tokens) if used else (0, 0)
    return {
        "id": f"{_PREFIX}{ticket.saga_id}",
        "object": "response",
        "created_at": int(time.time()),
        "status": status,
        "model": request.model,
        "output": output,
        "previous_response_id": request.previous_response_id,
        "metadata": {"saga": ticket.saga_id, "state": saga.state if saga else "open"},
        "parallel_tool_calls": False,
        "tool_choice": "none",
        "tools": [],
        "usage": {
            "input_tokens": tokens[0],
            "input_tokens_details": {"cached_tokens": used.cached_tokens if used else 0},
            "output_tokens": tokens[1],
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": sum(tokens),
        },
    }
