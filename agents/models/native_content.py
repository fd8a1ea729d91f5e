"""What only the model that wrote an answer understands: its content blocks, reasoning and signatures.

The thread has each answer in a form that every provider accepts. The native form travels with it, and replaces it in
requests to the same model: providers reject a tool call whose signed reasoning is missing, or is another model's.
"""

import json
from collections.abc import Collection
from typing import Any

from langchain_core.messages import AIMessage, AnyMessage

from countermand.agents.models.finish_reasons import Finish
from countermand.agents.models.normalize import Thought
from countermand.saga.model.ijson import well_formed

MAX_NATIVE = 400_000
"""Characters of an answer's native form."""

_NATIVE = "countermand_native"
"""The key in ``additional_kwargs``. Its value is JSON text, since a provider's numbers may have no canonical form."""

_CALL_BLOCKS = frozenset({"tool_use", "function_call", "tool_call", "tool_call_chunk", "invalid_tool_call"})
_NORMALIZED = frozenset({"tool_calls", "function_call", "refusal"})
_FORMAT = ("id", "model_provider", "model_name", "output_version")
"""The metadata that LangChain's clients read when they send an answer back."""

_Block = str | dict[str, Any]


def with_native_content(thought: Thought, answer: AIMessage, model: str) -> Thought:
    """Attach to a normalized answer what normalizing dropped."""
    message = thought.message
    extras = {key: value for key, value in answer.additional_kwargs.items() if key not in _NORMALIZED}
    changed = thought.changed
    blocks = [] if isinstance(answer.content, str) else [block for block in answer.content if _is_valid(block, changed)]
    # An answer that ended before its calls may have ended inside its reasoning, which then has no signature.
    if not (blocks or extras) or (thought.finish is not Finish.COMPLETE and not message.tool_calls):
        return thought
    fields = {
        "content": blocks or message.content,
        "additional_kwargs": extras,
        "response_metadata": {key: value for key, value in answer.response_metadata.items() if key in _FORMAT},
    }
    native = well_formed(json.dumps(fields, ensure_ascii=False, default=str))
    if len(native) > MAX_NATIVE:
        return thought
    message = message.model_copy(update={"additional_kwargs": {_NATIVE: {model: native}}})
    return thought.model_copy(update={"message": message})


def restore_native_content(message: AnyMessage, model: str) -> AnyMessage:
    """A message as this model receives it."""
    if _NATIVE not in message.additional_kwargs:
        return message
    native: str | None = message.additional_kwargs[_NATIVE].get(model)
    return message.model_copy(update=json.loads(native) if native else {"additional_kwargs": {}})


def _is_valid(block: _Block, changed_calls: Collection[str]) -> bool:
    """Whether a provider accepts a block back. Its client writes a changed call from the message's ``tool_calls``."""
    if isinstance(block, str):
        return bool(block.strip())
    if block.get("type") in _CALL_BLOCKS:
        return (block.get("call_id") or block.get("id") or "") not in changed_calls
    return block.get("type") != "text" or bool(str(block.get("text", "")).strip() or block.get("extras"))
