"""Reads and extends a conversation in the form in which its graph keeps it.

That is LangChain's messages, or a provider's own if the graph's nodes call its SDK. Every provider rejects a
conversation in which a tool call has no answer, and each has its own form for the two::

                        a call                              its answer
    OpenAI's chat       an item of ``tool_calls``           a message with the role ``tool``
    OpenAI's responses  a ``function_call``                 a ``function_call_output``
    Anthropic           a ``tool_use`` in the content       a user's message with a ``tool_result``
"""

import json
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolCall, ToolMessage

from countermand.agents.messages import field_of


class _Call(NamedTuple):
    """A call's tool, and the function that makes a plain answer from the call's id and a text."""

    tool: str
    answer: Callable[[str, str], dict[str, object]]


def is_from_user(message: object) -> bool:
    """Whether the user has written a message."""
    return isinstance(message, HumanMessage) or (field_of(message, "role") == "user" and not _answered_by(message))


def is_from_model(message: object) -> bool:
    """Whether a message is the model's answer, or one of its calls."""
    return _is_answer(message) or bool(_calls_in(message))


def last_turn(messages: Sequence[object]) -> int:
    """Return the index of the user's last message, or 0 if there is none."""
    return max((index for index, message in enumerate(messages) if is_from_user(message)), default=0)


def unanswered_calls(messages: Sequence[object]) -> dict[str, str]:
    """The tools of the model's last calls that have no answer, by the ids of the calls."""
    return {call_id: call.tool for call_id, call in _unanswered(messages).items()}


def in_form_of(messages: Sequence[object], added: Sequence[BaseMessage]) -> Sequence[object]:
    """Convert notices, and answers to a conversation's calls, to plain dicts if the conversation is a provider's."""
    is_plain = any(isinstance(message, dict) for message in messages)
    if not is_plain or any(isinstance(message, BaseMessage) for message in messages):
        return added
    calls = _unanswered(messages)
    converted = [
        calls[message.tool_call_id].answer(message.tool_call_id, message.text)
        if isinstance(message, ToolMessage)
        else {"role": "user" if is_from_user(message) else "assistant", "content": message.text}
        for message in added
    ]
    # A provider may reject an id, so only its text shows that the conversation ends with a notice already.
    return [message for message in converted if message != messages[-1]]


def is_data(content: object) -> bool:
    """Whether code may parse a result or a message's text, so that no word may be added: it is no text, or is JSON."""
    if not isinstance(content, str):
        return True
    try:
        json.loads(content)
    except ValueError, RecursionError:
        return False
    return True


def preceded_by(text: str, message: object) -> object | None:
    """Return a copy of a model's or a tool's message that begins with a text; None for data or any other message."""
    content: object = field_of(message, "content")
    is_reply = _is_answer(message) or (isinstance(message, ToolMessage) and not is_data(message.text))
    if not is_reply or not isinstance(message, BaseMessage | dict):
        return None
    if isinstance(content, list):
        content = [{"type": "text", "text": f"{text}\n\n"}, *cast("list[object]", content)]
    else:
        content = f"{text}\n\n{content}" if content else text
    if isinstance(message, BaseMessage):
        return message.model_copy(update={"content": content})
    return cast("dict[str, object]", message) | {"content": content}


def _unanswered(messages: Sequence[object]) -> dict[str, _Call]:
    last_answer = next((index for index in reversed(range(len(messages))) if _is_answer(messages[index])), 0)
    calls: dict[str, _Call] = {}
    for message in messages[last_answer:]:
        calls |= _calls_in(message)
        for call_id in _answered_by(message):
            calls.pop(call_id, None)
    return calls


def _is_answer(message: object) -> bool:
    return isinstance(message, AIMessage) or field_of(message, "role") in ("assistant", "ai")


def _calls_in(message: object) -> dict[str, _Call]:
    if field_of(message, "type") == "function_call":
        return {field_of(message, "call_id"): _Call(field_of(message, "name"), _function_call_output)}
    calls = {
        field_of(call, "id") or "": _Call(field_of(field_of(call, "function") or call, "name"), _tool_message)
        for call in field_of(message, "tool_calls") or ()
    }
    uses = {field_of(use, "id"): _Call(field_of(use, "name"), _tool_result) for use in _blocks(message, "tool_use")}
    return calls | uses


def _answered_by(message: object) -> list[str]:
    if field_of(message, "type") == "function_call_output":
        return [field_of(message, "call_id")]
    call_id = field_of(message, "tool_call_id")
    if call_id is not None:
        return [call_id]
    return [field_of(result, "tool_use_id") for result in _blocks(message, "tool_result")]


def _tool_message(call_id: str, text: str) -> dict[str, object]:
    return {"role": "tool", "tool_call_id": call_id, "content": text}


def _function_call_output(call_id: str, text: str) -> dict[str, object]:
    return {"type": "function_call_output", "call_id": call_id, "output": text}


def _tool_result(call_id: str, text: str) -> dict[str, object]:
    # Anthropic joins consecutive messages of one role, so each result may have its own.
    result = {"type": "tool_result", "tool_use_id": call_id, "content": text, "is_error": True}
    return {"role": "user", "content": [result]}


def _blocks(message: object, kind: str) -> list[object]:
    """The blocks of one type in a plain message's content. LangChain's messages list their calls themselves."""
    content = field_of(message, "content")
    if isinstance(message, BaseMessage) or not isinstance(content, list):
        return []
    return [block for block in cast("list[object]", content) if field_of(block, "type") == kind]


def last_calls(
    messages: Sequence[object], last_response: AIMessage | None
) -> tuple[Sequence[ToolCall], dict[str | None, ToolMessage]]:
    """Return the calls of a model's last message, and the answers that some of them have by their ids."""
    answers: dict[str | None, ToolMessage] = {}
    for message in reversed(messages):
        if isinstance(message, AIMessage):
            return message.tool_calls, answers
        if not isinstance(message, ToolMessage):
            break
        answers[message.tool_call_id] = message
    # The graph keeps its messages under another key.
    return (last_response.tool_calls if last_response else ()), {}
