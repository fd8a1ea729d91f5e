"""Why a model's answer ended: it is complete, or was cut off, filtered or refused.

Sources: platform.openai.com/docs/api-reference/chat/object (``finish_reason``, ``refusal``);
platform.claude.com/docs/en/build-with-claude/handling-stop-reasons; github.com/ollama/ollama/blob/main/docs/api.md
(``done_reason``); ai.google.dev/api/generate-content (``FinishReason``, ``BlockReason``).
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Any

from langchain_core.messages import AIMessage

MAX_SHOWN = 80
"""Characters of an unknown finish reason that are shown."""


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
