"""Check requests against the validation rules of model providers."""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any

from langchain.chat_models import init_chat_model
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, SystemMessage, ToolMessage
from pydantic import TypeAdapter

from countermand.saga.model.serialization import violation

_MESSAGES = TypeAdapter(list[dict[str, Any]])


@cache
def _client(name: str) -> Any:
    """On first use, so that only the test processes that need the providers' SDKs import them."""
    return init_chat_model(name, api_key="no-key")


def complaints(messages: Sequence[AnyMessage]) -> list[str]:
    """The errors that the providers would return for a request, each with the provider's name."""
    return [f"{name}: {found}" for name, check in _CHECKS.items() for found in check(messages)]


def _openai(messages: Sequence[AnyMessage]) -> Iterator[str]:
    """Source: the error texts of api.openai.com for ``/v1/chat/completions``."""
    sent = _sent(_client("openai:gpt-x")._get_request_payload([*messages]))
    for place, message in enumerate(sent):
        calls = _calls(message)
        if message["role"] == "assistant" and not calls and not message.get("content"):
            yield f"messages[{place}].content: expected a string, got null"
        for call in calls:
            if not re.fullmatch(r"[a-zA-Z0-9_-]{1,64}", call["function"]["name"]):
                yield f"messages[{place}]: function.name {call['function']['name']!r}"
            if not 1 <= len(call["id"]) <= 40:
                yield f"messages[{place}]: id {call['id']!r}: too long"
            if not isinstance(json.loads(call["function"]["arguments"]), dict):
                yield f"messages[{place}]: arguments"
        following = [one.get("tool_call_id") for one in _following(sent, place, "tool")]
        if message["role"] == "assistant" and Counter(following) != Counter(call["id"] for call in calls):
            yield f"messages[{place}]: tool_calls {calls} are followed by results of {following}"


def _anthropic(messages: Sequence[AnyMessage]) -> Iterator[str]:
    """Source: the error texts of api.anthropic.com for ``/v1/messages``."""
    sent = _sent(_client("anthropic:claude-x")._get_request_payload([*messages]))
    ids: set[str] = set()
    for place, message in enumerate(sent):
        blocks = _blocks(message["content"])
        if not blocks:
            yield f"messages.{place}: all messages must have non-empty content"
        if any(block["type"] == "text" and not block["text"].strip() for block in blocks):
            yield f"messages.{place}: text content blocks must contain non-whitespace text"
        used = [block for block in blocks if block["type"] == "tool_use"]
        for block in used:
            if not re.fullmatch(r"[a-zA-Z0-9_-]{1,128}", block["name"]):
                yield f"messages.{place}: tool_use.name {block['name']!r}"
            if not re.fullmatch(r"[a-zA-Z0-9_-]+", block["id"]) or block["id"] in ids:
                yield f"messages.{place}: tool_use.id {block['id']!r}"
            ids.add(block["id"])
        after = _blocks(sent[place + 1]["content"]) if place + 1 < len(sent) else []
        results = [block["tool_use_id"] for block in after if block["type"] == "tool_result"]
        if message["role"] == "assistant" and Counter(results) != Counter(block["id"] for block in used):
            yield f"messages.{place}: tool_use ids were found without tool_result blocks immediately after"


def _ollama(messages: Sequence[AnyMessage]) -> Iterator[str]:
    """Source: github.com/ollama/ollama/blob/main/api/types.go: results follow their calls in order, without ids."""
    sent = _sent(_client("ollama:qwen-x")._chat_params([*messages]))
    for place, message in enumerate(sent):
        calls = _calls(message)
        if len(calls) != len(_following(sent, place, "tool")) and message["role"] == "assistant":
            yield f"messages[{place}]: {len(calls)} calls"
        if not all(isinstance(call["function"]["arguments"], dict) for call in calls):
            yield f"messages[{place}]: arguments"


def _gemini(messages: Sequence[AnyMessage]) -> Iterator[str]:
    """Source: ai.google.dev/api/caching#FunctionCall and the error texts of ``generateContent``."""
    roles: list[str] = []
    for place, message in enumerate(messages):
        match message:
            case AIMessage(tool_calls=calls):
                role, empty = "model", not (message.text.strip() or calls)
                for call in calls:
                    if not re.fullmatch(r"[a-zA-Z_][a-zA-Z0-9_.-]{0,63}", call["name"]):
                        yield f"contents[{place}]: function_call.name {call['name']!r}"
                following = [one.name for one in _results(messages, place)]
                if following != [call["name"] for call in calls]:
                    yield f"contents[{place}]: {len(calls)} function calls, {len(following)} function responses"
            case SystemMessage():
                continue
            case _:
                role, empty = "user", not message.text.strip()
        if empty:
            yield f"contents[{place}].parts must not be empty"
        if isinstance(message, HumanMessage | AIMessage) and roles and roles[-1] == role:
            yield f"contents[{place}]: multiturn requests alternate between user and model"
        roles.append(role)


def _portable_json(messages: Sequence[AnyMessage]) -> Iterator[str]:
    """RFC 7493 (I-JSON): values that all JSON parsers read the same way."""
    for place, message in enumerate(messages):
        if isinstance(message, AIMessage):
            for call in message.tool_calls:
                if found := violation(call["args"]):
                    yield f"messages[{place}]: {found}"


_CHECKS: Mapping[str, Callable[[Sequence[AnyMessage]], Iterator[str]]] = {
    "openai": _openai,
    "anthropic": _anthropic,
    "ollama": _ollama,
    "gemini": _gemini,
    "json": _portable_json,
}


def _sent(body: Mapping[str, Any]) -> list[dict[str, Any]]:
    """A request's messages as the provider receives them. Raises if they can't be serialized."""
    return _MESSAGES.validate_json(json.dumps(body["messages"], ensure_ascii=False).encode())


def _calls(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    return _MESSAGES.validate_python(message.get("tool_calls") or [])


def _following(sent: list[dict[str, Any]], place: int, role: str) -> list[dict[str, Any]]:
    end = next((at for at in range(place + 1, len(sent)) if sent[at]["role"] != role), len(sent))
    return sent[place + 1 : end]


def _results(messages: Sequence[AnyMessage], place: int) -> Iterator[ToolMessage]:
    for message in messages[place + 1 :]:
        if not isinstance(message, ToolMessage):
            return
        yield message


def _blocks(content: str | list[dict[str, Any]]) -> list[dict[str, Any]]:
    if isinstance(content, str):
        return [{"type": "text", "text": content}] if content else []
    return content
