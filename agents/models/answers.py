"""A model's answer: why it ended, and a form of it that every provider accepts."""

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.messages import ToolCall as ModelCall
from pydantic import Field, TypeAdapter

from countermand.saga.model.types import Frozen
from countermand.saga.model.values import MAX_DEPTH, violation, well_formed

MAX_TEXT = 20_000
"""Characters of an answer's text, which is truncated if it is longer; and of a call's arguments."""

MAX_ARGS = 200_000
"""Characters of the arguments of all calls of a message, which has to fit into a payload."""

MAX_CALLS_KEPT = 128
"""How many calls of a message are kept. The guard refuses all calls of a message with that many."""

MAX_SHOWN = 80
"""Characters of an unknown tool's name that are shown."""

_ID = re.compile(r"[A-Za-z0-9_-]{1,40}")
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")
_NAME_LENGTH = 64


# Why a model's answer ended, as its provider reports it: complete, or cut off, filtered or refused.
#
# Sources: platform.openai.com/docs/api-reference/chat/object (``finish_reason``, ``refusal``);
# platform.claude.com/docs/en/build-with-claude/handling-stop-reasons; github.com/ollama/ollama/blob/main/docs/api.md
# (``done_reason``); ai.google.dev/api/generate-content (``FinishReason``, ``BlockReason``).


class Finish(StrEnum):
    """Why an answer ended."""

    COMPLETE = "complete"
    CUT = "cut"
    BROKEN_OFF = "broken_off"
    EMPTY = "empty"
    FILTERED = "filtered"
    REFUSED = "refused"

    @property
    def is_partial(self) -> bool:
        """Whether the answer was stopped early, so that its calls may be incomplete."""
        return self not in {Finish.COMPLETE, Finish.EMPTY}

    @property
    def retryable(self) -> bool:
        """Whether the same request may succeed when it is retried."""
        return self in {Finish.BROKEN_OFF, Finish.EMPTY}

    @property
    def final(self) -> bool:
        """Whether further requests of this turn would fail for the same reason."""
        return self in {Finish.FILTERED, Finish.REFUSED}


FINISH_DESCRIPTIONS: Mapping[Finish, str] = {
    Finish.CUT: "the model's answer reached its length limit and was cut off",
    Finish.BROKEN_OFF: "the model's answer broke off",
    Finish.EMPTY: "the model gave no answer",
    Finish.FILTERED: "the provider's content filter stopped the model's answer",
    Finish.REFUSED: "the model declined to answer",
}
"""What happened, as part of a sentence for the user."""

FINISH_REASONS: Mapping[Finish, str] = {
    Finish.CUT: "length",
    Finish.BROKEN_OFF: "error",
    Finish.FILTERED: "content_filter",
    Finish.REFUSED: "refusal",
}
"""The ``finish_reason`` that marks each of these in a message; the others need none."""

_FINISHES: Mapping[str, Finish] = {
    **dict.fromkeys(
        ("length", "incomplete", "max_tokens", "max_output_tokens", "model_length", "model_context_window_exceeded"),
        Finish.CUT,
    ),
    **dict.fromkeys(
        ("error", "pause_turn", "malformed_function_call", "unexpected_tool_call", "load"), Finish.BROKEN_OFF
    ),
    **dict.fromkeys(
        (
            "content_filter",
            "content_filtered",
            "guardrail_intervened",
            "safety",
            "recitation",
            "language",
            "blocklist",
            "prohibited_content",
            "spii",
            "image_safety",
        ),
        Finish.FILTERED,
    ),
    "refusal": Finish.REFUSED,
}
"""By the providers' values, in lower case."""

_NORMAL = re.compile(
    r"(stop|stop_sequence|stop_word|end|end_turn|eos|eos_token|finish|finished|complete|completed"
    r"|tool_call|tool_calls|tool_use|function_call)+"
)
"""The values that mean a complete answer. LangChain concatenates those of a stream's chunks."""

_FIELDS = ("finish_reason", "stop_reason", "done_reason", "stopReason")


def finish_of(answer: AIMessage, *, reason_expected: bool) -> Finish:
    """Why an answer ended.

    Args:
        answer: As the provider's client returned it, or its merged chunks.
        reason_expected: Whether a missing reason means that the answer broke off.
    """
    metadata = answer.response_metadata
    reason = _read_reason(metadata)
    finish = _FINISHES.get(reason, Finish.COMPLETE)
    if refusal_of(answer):
        finish = Finish.REFUSED
    elif finish is Finish.COMPLETE and _is_blocked(metadata):
        finish = Finish.FILTERED
    elif finish is Finish.COMPLETE and reason_expected and not reason:
        finish = Finish.BROKEN_OFF
    if finish is Finish.COMPLETE and not (answer.text.strip() or answer.tool_calls or answer.invalid_tool_calls):
        return Finish.EMPTY
    return finish


def why_incomplete(answer: AIMessage) -> str:
    """Return why an answer has not ended normally, as part of a sentence; or an empty string if it has."""
    finish = finish_of(answer, reason_expected=False)
    if finish.is_partial:
        return FINISH_DESCRIPTIONS[finish]
    reason = _read_reason(answer.response_metadata)
    if reason and not _NORMAL.fullmatch(reason):
        return f"the model's answer ended for the unknown reason {reason[:MAX_SHOWN]!a}"
    if answer.invalid_tool_calls:
        return "the model's answer has a call whose arguments are not valid JSON"
    # A provider sends this in place of a streamed refusal, or of a call that it could not parse.
    is_blank = not (answer.content or answer.tool_calls or any(answer.additional_kwargs.values()))
    if reason and is_blank:
        return FINISH_DESCRIPTIONS[Finish.EMPTY]
    return ""


def refusal_of(answer: AIMessage) -> str:
    """The text of a refusal that is separate from the answer's text, as OpenAI sends it."""
    separate = answer.additional_kwargs.get("refusal")
    blocks = answer.content if isinstance(answer.content, list) else []
    in_content = [
        block.get("refusal") for block in blocks if isinstance(block, dict) and block.get("type") == "refusal"
    ]
    return " ".join(str(part) for part in (separate, *in_content) if part)


def _read_reason(metadata: Mapping[str, Any]) -> str:
    values = [*(metadata.get(name) for name in _FIELDS), _nested(metadata, "incomplete_details").get("reason")]
    # OpenAI's Responses API gives a reason only for incomplete answers.
    values.append(metadata.get("status") if metadata.get("status") in ("completed", "incomplete") else None)
    reason = next((str(value) for value in values if value), "").lower()
    # langchain concatenates the metadata of chunks, so a server that sends the reason in several repeats it.
    return re.sub(r"^(.+?)\1+$", r"\1", reason)


def _is_blocked(metadata: Mapping[str, Any]) -> bool:
    reason = _nested(metadata, "prompt_feedback").get("block_reason")
    return bool(reason) and not str(reason).endswith("UNSPECIFIED")


def _nested(metadata: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value: Mapping[str, Any] | None = metadata.get(name)
    return value if isinstance(value, Mapping) else {}


# Normalizes a model's answer: limits its size, marks invalid calls, and makes it acceptable to every provider.
#
# Every provider accepts unique ids of up to 40 characters (OpenAI) that are letters, digits, "_" or "-" (Anthropic),
# names of up to 64 characters (OpenAI) that start with a letter or "_" (Gemini), non-blank text (Anthropic), and
# arguments in I-JSON. The thread contains only such answers, so the next request is valid for any provider.


class InvalidCall(Frozen):
    """Why a malformed call can't be run. ``rule`` names the policy rule under which it is refused."""

    rule: str
    reason: str


class ModelAnswer(Frozen):
    """A normalized answer. ``invalid`` maps call ids to errors; ``changed`` has the original ids of rewritten calls."""

    message: AIMessage
    invalid: dict[str, InvalidCall] = Field(default={})
    changed: frozenset[str] = frozenset()
    finish: Finish = Finish.COMPLETE


def normalize_answer(answer: AIMessage, *, used: Collection[str] = (), reason_expected: bool = False) -> ModelAnswer:
    """Normalize a model's answer.

    Args:
        answer: As the provider's client returned it, or its merged chunks.
        used: The ids of earlier calls in the conversation.
        reason_expected: Whether the provider gives every complete answer a finish reason.
    """
    finish = finish_of(answer, reason_expected=reason_expected)
    invalid: dict[str, InvalidCall] = {}
    calls: list[ModelCall] = []
    changed: set[str] = set()
    taken, remaining = {*used}, MAX_ARGS
    for call in _raw_calls(answer)[:MAX_CALLS_KEPT]:
        call_id, name = _unique_id(call.id, taken), _valid_name(call.name)
        taken.add(call_id)
        error = call.error or ("" if len(call.text) <= remaining else _TOO_LONG_TOGETHER)
        remaining -= 0 if error else len(call.text)
        wrong = None if error else violation(call.args)
        if finish is not Finish.COMPLETE:
            reason = f"{FINISH_DESCRIPTIONS[finish]}, so this call may be incomplete: make it again"
            invalid[call_id] = InvalidCall(rule="finish", reason=reason)
        elif error:
            invalid[call_id] = InvalidCall(rule="json", reason=f"the arguments are not valid JSON: {error}")
        elif name != call.name:
            invalid[call_id] = InvalidCall(rule="allowlist", reason=f"unknown tool {call.name[:MAX_SHOWN]!a}")
        elif wrong:
            invalid[call_id] = InvalidCall(
                rule="json", reason=f"the arguments can't be represented in JSON exactly: {wrong}"
            )
        args = {} if error or wrong else call.args
        calls.append(ModelCall(name=name, args=args, id=call_id, type="tool_call"))
        if (name, call_id, call.args) != (call.name, call.id, args) or error:
            changed.add(well_formed(call.id or ""))
    message = AIMessage(content=_answer_text(answer, finish, calls=bool(calls)), tool_calls=calls)
    return ModelAnswer(message=message, invalid=invalid, changed=frozenset(changed), finish=finish)


_OBJECT: TypeAdapter[dict[str, Any]] = TypeAdapter(dict[str, Any])


@dataclass(frozen=True)
class _RawCall:
    """A call in its original form. ``text`` has its arguments as they were sent; ``error`` is why they are invalid."""

    name: str
    args: dict[str, Any]
    id: str | None
    text: str
    error: str = ""


def _raw_calls(answer: AIMessage) -> list[_RawCall]:
    if isinstance(answer, AIMessageChunk):
        # langchain completes arguments that were cut off in a stream, so that '{"plan": "sm' would become a call.
        return [_parse_call(chunk["name"] or "", chunk["args"] or "", chunk["id"]) for chunk in answer.tool_call_chunks]
    raw_calls = [_check_call(call["name"], call["args"], call["id"]) for call in answer.tool_calls]
    for wrong in answer.invalid_tool_calls:
        error = _one_line(wrong["error"] or "not JSON")
        raw_calls.append(_RawCall(wrong["name"] or "", {}, wrong["id"], wrong["args"] or "", error))
    return raw_calls


def _parse_call(name: str, text: str, call_id: str | None) -> _RawCall:
    args: dict[str, Any] = {}
    error = ""
    try:
        # A surrogate pair may have been split between two chunks.
        whole = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
        if len(whole) <= MAX_TEXT:
            args = _OBJECT.validate_python(json.loads(whole or "{}"))
        else:
            error = _TOO_LONG
    except RecursionError:
        error = _TOO_DEEP
    except ValueError as invalid:
        error = _one_line(str(invalid))
    return _RawCall(name, args, call_id, text, error)


def _check_call(name: str, args: dict[str, Any], call_id: str | None) -> _RawCall:
    """Build a ``_RawCall`` from arguments that are already parsed, with an error if they are too long or too deep."""
    try:
        text = json.dumps(args)
    except (RecursionError, ValueError) as error:
        # ValueError: an integer of thousands of digits.
        return _RawCall(
            name, {}, call_id, "", _TOO_DEEP if isinstance(error, RecursionError) else _one_line(str(error))
        )
    return _RawCall(name, args, call_id, text, _TOO_LONG if len(text) > MAX_TEXT else "")


_TOO_LONG = f"longer than {MAX_TEXT:,} characters"
_TOO_LONG_TOGETHER = f"longer than {MAX_ARGS:,} characters, together with those of the message's other calls"
_TOO_DEEP = f"nested deeper than {MAX_DEPTH} levels"


def _one_line(reason: str) -> str:
    return well_formed(" ".join(reason.split()))[:500]


def _unique_id(call_id: str | None, taken: Collection[str]) -> str:
    """The call's id, or a new one if another call has the same id, or a provider would reject it."""
    if call_id and _ID.fullmatch(call_id) and call_id not in taken:
        return call_id
    number = len(taken) + 1
    while f"c{number}" in taken:
        number += 1
    return f"c{number}"


def _valid_name(text: str) -> str:
    """The name in the form that every provider accepts; a changed name matches no tool."""
    return text if _NAME.fullmatch(text) else f"_{re.sub(r'[^A-Za-z0-9_-]', '_', text)}"[:_NAME_LENGTH]


def _answer_text(answer: AIMessage, finish: Finish, *, calls: bool) -> str:
    """The answer's text, or an explanation for the user if there is none; empty only if there are calls."""
    text = well_formed(answer.text) if answer.text.strip() else ""
    if len(text) > MAX_TEXT:
        text = text[:MAX_TEXT] + " … (cut: the answer was too long)"
    if finish is Finish.COMPLETE or calls:
        return text
    what = FINISH_DESCRIPTIONS[finish]
    if finish.final:
        why = text or well_formed(refusal_of(answer))[:MAX_TEXT].strip()
        return f"{what[0].upper()}{what[1:]}" + (f": {why}" if why else ".")
    return f"{text} … (cut: {what})" if text else f"{what[0].upper()}{what[1:]}."
