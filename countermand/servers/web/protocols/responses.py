"""OpenAI's responses, chat only: ``client.responses.create(model=..., input=..., previous_response_id=...)``.

A response's id names its conversation and turn. A reply that a client sends again, because a connection broke, is the
same turn: its id is made from the response that it replies to, and from its text.
"""

import hashlib
import time
import uuid
from collections.abc import AsyncGenerator
from typing import Literal

from pydantic import BaseModel, Field, JsonValue

from countermand.agents.conversation.state import TurnTicket
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import JsonObject
from countermand.servers.web.protocols.turns import Turns, ticket_of, waiting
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

    @property
    def text(self) -> str:
        """The user's last message."""
        if isinstance(self.input, str):
            return self.input
        last = next((item.content for item in reversed(self.input) if item.role == "user"), "")
        return last if isinstance(last, str) else "\n".join(part.text for part in last)


async def respond(turns: Turns, request: ResponseRequest, user: str) -> AsyncGenerator[JsonObject]:
    """The events of a streamed response; the last one has the complete response.

    Raises:
        CountermandError: The conversation takes no more messages, or the message is empty.
    """
    if not request.text.strip():
        raise CountermandError("input: the last user message has no text")
    previous = ticket_of((request.previous_response_id or "").removeprefix(_PREFIX))
    if previous is None:
        session, turn_id = f"resp-{uuid.uuid4().hex[:16]}", "first"
    else:
        session = previous.saga_id.rpartition("/")[0]
        turn_id = hashlib.sha256(f"{previous.turn} {request.text}".encode()).hexdigest()
    ticket = await turns.say(session, request.text, turn_id=turn_id, by=user)
    number = 0
    async for event in _events(turns, request, ticket):
        yield {**event, "sequence_number": number}
        number += 1


async def _events(turns: Turns, request: ResponseRequest, ticket: TurnTicket) -> AsyncGenerator[JsonObject]:
    item = f"msg_{ticket.saga_id}"
    place: JsonObject = {"item_id": item, "output_index": 0, "content_index": 0}
    began: JsonObject = _response(request, ticket, "in_progress", [])
    yield {"type": "response.created", "response": began}
    yield {"type": "response.in_progress", "response": began}
    yield {"type": "response.output_item.added", "output_index": 0, "item": _message(item, "in_progress", [])}
    yield {"type": "response.content_part.added", **place, "part": _part("")}
    text, saga = "", None
    async for update in turns.follow(ticket):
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
            "input_tokens_details": {"cached_tokens": 0},
            "output_tokens": tokens[1],
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": sum(tokens),
        },
    }
