"""Conversations as LangChain messages, in the form that the next model call accepts.

Every model call sends the whole conversation, so one message that a provider rejects would fail all later turns. A
turn that is rolled back may end on a call without a result, for example, and our report of the rollback is a second AI
message in a row. ``refuse_open_calls`` repairs the first case, and ``provider_messages`` the second.

This module also marks the notices that Countermand adds to a conversation, and limits the size of a transcript. When a
user edits an earlier message, that turn and all later ones are withdrawn.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from operator import not_
from typing import Annotated, Any, cast

from langchain_core.messages import (
    AIMessage,
    AnyMessage,
    BaseMessage,
    HumanMessage,
    ToolCall,
    ToolMessage,
)
from pydantic import Field, PlainSerializer, TypeAdapter
from pydantic_core import to_json

from countermand.saga.model.masking import masked
from countermand.saga.model.types import FrozenModel, JsonObject

MAX_CONVERSATION_BYTES = 600_000
"""How many bytes of a conversation's newest turns its transcript keeps."""

_QUESTION = "I have withdrawn some messages. What is left of them?"
"""The message, in the user's name, that the notices of an edit follow as if they were the model's answer."""


def _without_defaults(message: AnyMessage) -> JsonObject:
    if isinstance(message, ToolMessage) and message.status == "error":
        # In a user's graph, the error text comes from the tool itself, and may contain secrets.
        message = message.model_copy(update={"content": masked(message.text)})
    # LangChain gives messages random ids, which would differ in a replay. ``type`` is a default too, but it is needed
    # to read the message again.
    return {"type": message.type, **message.model_dump(mode="json", exclude={"id"}, exclude_defaults=True)}


WithoutDefaults = PlainSerializer(_without_defaults)
"""Omits the fields of a message that have their default values: histories and caches hold many messages."""

Message = Annotated[AnyMessage, WithoutDefaults]

MAX_RESULT = 20_000
"""Characters that are kept of a refusal, or of an answer that can't be stored whole."""

Messages: TypeAdapter[list[AnyMessage]] = TypeAdapter(list[Message])


class NoticeKind(StrEnum):
    """The kinds of messages that Countermand writes in the name of the user or the model.

    Attributes:
        ROLLBACK: The report of a turn that did not commit.
        SETTLEMENT: How a rollback has ended, if that was after its turn.
        EDIT: What remains of the messages that an edit has withdrawn.
        QUESTION: A question for a yes or a no, before the reply that the model has to read.
    """

    ROLLBACK = "rollback"
    SETTLEMENT = "settlement"
    EDIT = "edit"
    QUESTION = "question"


_NOTICE = "countermand_notice"
"""The key in a message's ``additional_kwargs``; providers don't receive it."""


def as_notice[MessageT: BaseMessage](message: MessageT, notice: NoticeKind) -> MessageT:
    """Mark a message as written by Countermand."""
    return message.model_copy(update={"additional_kwargs": {**message.additional_kwargs, _NOTICE: notice.value}})


def is_notice(message: BaseMessage, notice: NoticeKind) -> bool:
    """Return True if a message is marked as a notice of the given kind."""
    return message.additional_kwargs.get(_NOTICE) == notice


def is_any_notice(message: BaseMessage) -> bool:
    """Return True if Countermand has written a message, and not the user or the model."""
    return any(is_notice(message, notice) for notice in NoticeKind)


def as_json(messages: Sequence[AnyMessage]) -> tuple[JsonObject, ...]:
    """Convert a conversation to JSON's types, as the context cache keeps it."""
    return tuple(Messages.dump_python(list(messages), mode="json"))


def from_json(messages: Sequence[JsonObject]) -> list[AnyMessage]:
    """Convert a conversation from JSON's types."""
    return Messages.validate_python(list(messages))


def field_of(item: object, name: str) -> Any:  # noqa: ANN401 - the providers define these types
    """A field of a dict, or of an object that an SDK has returned; None if it has none."""
    if isinstance(item, Mapping):
        return cast("Mapping[str, object]", item).get(name)
    return getattr(item, name, None)


def split_words(text: str) -> list[str]:
    """Split a text into words with their spaces, as a model streams it."""
    return re.findall(r"\s*\S+\s*", text)


def open_calls(messages: Sequence[AnyMessage]) -> list[ToolCall]:
    """The tool calls without a result; model providers reject a conversation that has one.

    A call's result must be among the tool messages that directly follow its message. Comparing ids is not enough,
    because some servers number the calls of every message from 0.
    """
    unanswered: list[ToolCall] = []
    for index, message in enumerate(messages):
        if not isinstance(message, AIMessage):
            continue
        results_left = _count_leading_results(messages[index + 1 :])
        for call in message.tool_calls:
            call_id = call["id"] or ""
            if results_left[call_id] == 0:
                unanswered.append(call)
            else:
                results_left[call_id] -= 1
    return unanswered


def _count_leading_results(messages: Sequence[AnyMessage]) -> Counter[str]:
    """Count the tool messages at the beginning of ``messages``, by the id of their call."""
    results = Counter[str]()
    for message in messages:
        if not isinstance(message, ToolMessage):
            break
        results[message.tool_call_id] += 1
    return results


def refuse_open_calls(messages: Sequence[AnyMessage], reason: str) -> list[AnyMessage]:
    """Add a refusal for each call without a result; only the last message can have such calls."""
    return [*messages, *(refusal_message(call, reason) for call in open_calls(messages))]


def provider_messages(messages: Sequence[AnyMessage]) -> list[AnyMessage]:
    """Return a conversation in the form that providers accept: no blank messages, and no two AI messages in a row.

    Consecutive AI messages, such as a reply and a rollback report, are merged. Blank messages get a placeholder text.
    A call gets a valid name and a unique id: one that a provider rejects would make every later request fail.
    """
    joined: list[AnyMessage] = []
    for message in _with_valid_calls(messages):
        last = joined[-1] if joined else None
        match message:
            case AIMessage() if isinstance(last, AIMessage) and not last.tool_calls:
                text = f"{last.text}\n\n{message.text}".strip()
                joined[-1] = AIMessage(text or _NO_TEXT, tool_calls=message.tool_calls)
            case AIMessage() if not message.tool_calls and not message.text.strip():
                joined.append(AIMessage(_NO_TEXT))
            case HumanMessage() if not message.text.strip():
                joined.append(message.model_copy(update={"content": _NO_TEXT}))
            case _:
                joined.append(message)
    return joined


_NO_TEXT = "(no text)"

_CALL_ID = re.compile(r"[A-Za-z0-9_-]{1,40}")
_TOOL_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")
_INVALID_NAME = "invalid_tool_name"


def _with_valid_calls(messages: Sequence[AnyMessage]) -> Iterator[AnyMessage]:
    """Yield the messages with invalid names and ids of calls replaced, both in the calls and in their results."""
    used_ids: set[str | None] = set()
    # The repaired calls of the last message that had calls, by their original ids.
    replaced: dict[str | None, ToolCall] = {}
    for message in messages:
        if isinstance(message, AIMessage) and message.tool_calls:
            valid = [_valid_call(call, used_ids) for call in message.tool_calls]
            replaced = {old["id"]: new for old, new in zip(message.tool_calls, valid, strict=True) if new != old}
            yield _with_calls(message, valid, replaced) if replaced else message
        elif isinstance(message, ToolMessage) and message.tool_call_id in replaced:
            call = replaced[message.tool_call_id]
            yield message.model_copy(update={"tool_call_id": call["id"], "name": call["name"]})
        else:
            yield message


def _with_calls(message: AIMessage, calls: list[ToolCall], replaced: Mapping[str | None, ToolCall]) -> AIMessage:
    content = message.content
    if isinstance(content, list):
        # Some providers' clients keep a copy of each call among a message's content blocks.
        content = [_renamed(block, replaced) for block in content]
    return message.model_copy(update={"tool_calls": calls, "content": content})


def _renamed(block: object, replaced: Mapping[str | None, ToolCall]) -> object:
    """If a content block is the copy of a replaced call, return it with that call's new id and name."""
    if not isinstance(block, dict):
        return block
    fields = cast("dict[str, Any]", block)
    # In the blocks of OpenAI's Responses API, ``id`` names the block itself, and ``call_id`` the call.
    key = "call_id" if "call_id" in fields else "id"
    if key not in fields or fields[key] not in replaced:
        return fields
    call = replaced[fields[key]]
    return fields | {key: call["id"], "name": call["name"]}


def _valid_call(call: ToolCall, used_ids: set[str | None]) -> ToolCall:
    """Return a call as providers accept it, and add its id to ``used_ids``."""
    valid = call.copy()
    if not _TOOL_NAME.fullmatch(call["name"]):
        valid["name"] = _INVALID_NAME
    if call["id"] in used_ids or not _CALL_ID.fullmatch(call["id"] or ""):
        # ``used_ids`` grows with every call, so its size makes a new id, and the same one in every request.
        valid["id"] = f"renamed_{len(used_ids)}"
    used_ids.add(valid["id"])
    return valid


def refusal_message(call: ToolCall, reason: str) -> ToolMessage:
    """Report to the model that a call had no effect, and why."""
    content = reason[:MAX_RESULT] if reason.strip() else "refused, without a reason"
    return ToolMessage(content=content, tool_call_id=call["id"] or "", name=call["name"], status="error")


def cut_text(text: str, longest: int) -> str:
    """Truncate a text to ``longest`` characters and append its original length. A shorter text is unchanged."""
    return f"{text[:longest]} ... (cut: it had {len(text):,} characters)" if len(text) > longest else text


# The transcript of a conversation: its newest turns.


def _turn_starts(context: Sequence[JsonObject]) -> list[int]:
    """Return the indexes of the messages that the user wrote; each of them starts a turn."""
    return [
        index
        for index, message in enumerate(context)
        if message["type"] == "human" and _NOTICE not in cast("JsonObject", message.get("additional_kwargs", {}))
    ]


def drop_oldest_turns(context: Sequence[JsonObject]) -> Sequence[JsonObject]:
    """Drop the oldest turns until the remaining turns fit in ``MAX_CONVERSATION_BYTES``.

    The last turn, and any messages before the first turn, are always kept.
    """
    starts = _turn_starts(context)
    if not starts:
        return context

    first_kept = starts[0]
    size_kept = len(to_json(context[first_kept:]))
    for next_start in starts[1:]:
        if size_kept <= MAX_CONVERSATION_BYTES:
            break
        # Each message is followed by a comma or the closing bracket. The opening bracket stays.
        size_kept -= len(to_json(context[first_kept:next_start])) - 1
        first_kept = next_start
    return [*context[: starts[0]], *context[first_kept:]]


# What a conversation keeps of the messages that an edit has withdrawn: the effects that remain.


class WithdrawnEffect(FrozenModel):
    """A step of a withdrawn message that is in effect, or may be."""

    saga: str
    tool: str
    args: str = Field(description="Masked, and cut to a line.")
    undo: str = Field(description="What its undo does; empty if the edit can't undo it.")
    name: str = Field(default="", exclude_if=not_, description="The call as a customer knows it.")
    is_void: bool = Field(default=False, exclude_if=not_, description="It is only a trace of an order that is undone.")


class WithdrawnTurns(FrozenModel):
    """The turns that an edit removed (``first`` and later), and their effects that were not undone."""

    first: int
    remains: tuple[WithdrawnEffect, ...] = ()


def edit_notices(withdrawn: WithdrawnTurns, late_notices: Sequence[AnyMessage]) -> list[AnyMessage]:
    """Return the messages that replace the turns which an edit has withdrawn.

    They are the notices of rollbacks that ended after their turns, and a list of the effects that could not be undone.
    """
    notices = [*late_notices]
    headings = {
        False: "These calls could not be undone. They remain in effect, and must not be made again unasked:",
        True: "These calls could not be undone, but the orders that they belong to were. A new order needs its own:",
    }
    for is_void, heading in headings.items():
        effects = [effect for effect in withdrawn.remains if effect.is_void is is_void]
        calls = "".join(f"\n- {effect.tool} {effect.args}, in {effect.saga}" for effect in effects)
        # This is an AI message, because the policy trusts any value in a user's message, and these came from a model.
        notices += [as_notice(AIMessage(heading + calls), NoticeKind.EDIT)] if effects else []
    if not notices:
        return []
    return [as_notice(HumanMessage(_QUESTION), NoticeKind.EDIT), *notices]
