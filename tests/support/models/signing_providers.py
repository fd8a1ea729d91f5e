"""Providers whose models sign their reasoning, and which reject a tool's result if its call has lost the signature."""

import json
from base64 import b64encode
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response

from countermand.cli.options.http_server import listen, serve_app, url_of
from countermand.saga.model.types import JsonObject

TOOL, ARGS = "undo_to", '{"step_no": 0}'
"""The call that each model makes before it says "Done."."""


def signature_of(provider: str) -> str:
    return b64encode(f"signed by {provider}".encode()).decode()


def _anthropic(*, calls: bool) -> Iterator[JsonObject]:
    usage: JsonObject = {"input_tokens": 100, "cache_read_input_tokens": 1_000, "output_tokens": 10}
    yield {"type": "message_start", "message": {"id": "m", "role": "assistant", "model": "m", "usage": usage}}
    blocks: list[list[JsonObject]] = [[{"type": "text", "text": ""}, {"type": "text_delta", "text": "Done."}]]
    if calls:
        blocks = [
            [
                {"type": "thinking", "thinking": "", "signature": ""},
                {"type": "thinking_delta", "thinking": "Start over."},
                {"type": "signature_delta", "signature": signature_of("anthropic")},
            ],
            # An id that other providers reject, so that the call is changed.
            [
                {"type": "tool_use", "id": "t" * 41, "name": TOOL, "input": {}},
                {"type": "input_json_delta", "partial_json": ARGS},
            ],
        ]
    for index, (start, *deltas) in enumerate(blocks):
        yield {"type": "content_block_start", "index": index, "content_block": start}
        for delta in deltas:
            yield {"type": "content_block_delta", "index": index, "delta": delta}
    yield {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage}


def _openai(*, calls: bool) -> Iterator[JsonObject]:
    items: list[JsonObject] = []
    if calls:
        items = [
            {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": signature_of("openai")},
            {"type": "function_call", "id": "fc_1", "call_id": "call_1", "name": TOOL, "arguments": ARGS},
        ]
    else:
        yield {"type": "response.output_text.delta", "output_index": 0, "content_index": 0, "delta": "Done."}
    for index, item in enumerate(items):
        yield {"type": "response.output_item.added", "output_index": index, "item": item}
        yield {"type": "response.output_item.done", "output_index": index, "item": item}
    yield {
        "type": "response.completed",
        "response": {"id": "r", "model": "m", "status": "completed", "output": [*items]},
    }


def _gemini(*, calls: bool) -> Iterator[JsonObject]:
    part: JsonObject = {"text": "Done."}
    if calls:
        part = {"functionCall": {"name": TOOL, "args": json.loads(ARGS)}, "thoughtSignature": signature_of("gemini")}
    yield {"candidates": [{"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}]}


_ANSWERS = {"anthropic": _anthropic, "openai": _openai, "gemini": _gemini}


@dataclass
class SigningProviders:
    """A running server, with each provider at ``<url>/<name>``.

    Attributes:
        requests: The provider and the body of each.
        failing: The provider that fails after the first request.
    """

    url: str
    requests: list[tuple[str, str]] = field(default_factory=list)
    failing: str = ""

    async def answer(self, provider: str, request: Request) -> Response:
        body = (await request.body()).decode()
        self.requests.append((provider, body))
        first = len(self.requests) == 1
        expected = [provider] if not first and self.requests[0][0] == provider else []
        if [name for name in _ANSWERS if signature_of(name) in body] != expected:
            return JSONResponse({"error": {"message": "a signature is missing or invalid"}}, status_code=400)
        if provider == self.failing and not first:
            return JSONResponse({"error": {"message": "overloaded"}}, status_code=503)
        events = [
            (f"event: {event['type']}\n" if "type" in event else "") + f"data: {json.dumps(event)}\n\n"
            for event in _ANSWERS[provider](calls=first)
        ]
        return Response("".join(events), media_type="text/event-stream")


@asynccontextmanager
async def serve_signing_providers() -> AsyncGenerator[SigningProviders]:
    with listen() as listener:
        providers, app = SigningProviders(url_of(listener)), FastAPI()
        app.post("/{provider}/{path:path}")(providers.answer)
        async with serve_app(uvicorn.Config(app, log_level="warning", ws="none"), listener):
            yield providers
