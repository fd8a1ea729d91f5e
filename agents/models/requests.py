"""Sends streamed requests to an agent's model and its fallbacks. The timeout limits silence, not total duration."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

from langchain_core.language_models import BaseChatModel, LanguageModelInput
from langchain_core.messages import AIMessage, AIMessageChunk, AnyMessage
from langchain_core.messages.ai import add_ai_message_chunks
from langchain_core.runnables import Runnable, RunnableConfig, RunnableWithFallbacks, ensure_config
from langchain_core.runnables.base import RunnableBindingBase
from langchain_core.runnables.config import merge_configs

from countermand.agents.context.messages import call_ids
from countermand.agents.models.answers import Finish, ModelAnswer, normalize_answer
from countermand.agents.models.clients import TIMEOUT, configured_window, silence_timeout
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.names import reports_finish_reason
from countermand.agents.models.scripted import OfflineModel
from countermand.saga.model.types import JsonObject
from countermand.saga.model.values import well_formed

OnText = Callable[[str], Awaitable[None]]
_Bound = Runnable[LanguageModelInput, AIMessage]

MAX_NATIVE = 400_000
"""The maximum characters of an answer's provider-specific (native) content; longer content is dropped."""

_NATIVE = "countermand_native"
"""The key in ``additional_kwargs``. Its value is JSON text, since a provider's numbers may have no canonical form."""

_CALL_BLOCKS = frozenset({"tool_use", "function_call", "tool_call", "tool_call_chunk", "invalid_tool_call"})
_NORMALIZED = frozenset({"tool_calls", "function_call", "refusal"})
_FORMAT = ("id", "model_provider", "model_name", "output_version")
"""The metadata that LangChain's clients read when they send an answer back."""

_Block = str | dict[str, Any]


# Unwraps a configured model into its chat models. Each needs its own request: native content and cache marks differ.


@dataclass(frozen=True)
class Candidate:
    """A chat model, with what ``with_config``, ``bind`` and ``with_fallbacks`` added to it.

    Attributes:
        falls_back_on: The errors after which the next candidate is called.
    """

    chat: BaseChatModel
    config: RunnableConfig = field(default_factory=RunnableConfig)
    options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    falls_back_on: tuple[type[BaseException], ...] = ()

    @cached_property
    def name(self) -> str:
        """The model's name, as ``provider:model``."""
        # The only place where all of LangChain's clients name their provider.
        names = self.chat._get_ls_params()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        return f"{names.get('ls_provider', '')}:{names.get('ls_model_name', '')}"


def candidates_of(model: object) -> Iterator[Candidate]:
    """A model and its fallbacks, in order. ``with_retry`` is left out, since Temporal retries.

    Raises:
        ModelUnavailable: It is not a chat model.
    """
    if isinstance(model, BaseChatModel):
        yield Candidate(model)
    elif isinstance(model, RunnableWithFallbacks):
        for member in cast("RunnableWithFallbacks[Any, Any]", model).runnables:
            for inner in candidates_of(member):
                yield replace(inner, falls_back_on=(*inner.falls_back_on, *model.exceptions_to_handle))
    elif isinstance(model, RunnableBindingBase):
        config = merge_configs(model.config, *(listeners(model.config) for listeners in model.config_factories))
        for inner in candidates_of(cast("RunnableBindingBase[Any, Any]", model).bound):
            yield replace(inner, config=merge_configs(inner.config, config), options={**inner.options, **model.kwargs})
    else:
        raise ModelUnavailable(
            f"a {type(model).__name__} can't be an agent's model: "
            "pass a BaseChatModel, optionally with with_fallbacks(), with_config() or bind()"
        )


@dataclass
class ModelRequests:
    """Sends requests to a model, and to its fallbacks if it fails."""

    candidates: Sequence[Candidate]

    @property
    def window(self) -> int | None:
        """The tokens that a request may have, if known."""
        return configured_window() or (self.candidates[0].chat.profile or {}).get("max_input_tokens")

    async def ask(
        self, agent: str, messages: Sequence[AnyMessage], tools: Sequence[JsonObject], on_text: OnText | None
    ) -> ModelAnswer:
        """The normalized answer of the first candidate that gives one. Raises the errors of the providers' clients."""
        for candidate in self.candidates[:-1]:
            with suppress(*candidate.falls_back_on):
                return await _ask(candidate, _bind(candidate, agent, tools), messages, on_text)
        return await _ask(self.candidates[-1], _bind(self.candidates[-1], agent, tools), messages, on_text)


def _bind(candidate: Candidate, agent: str, tools: Sequence[JsonObject]) -> _Bound:
    chat, options = candidate.chat, candidate.options
    if isinstance(chat, OfflineModel):
        chat = chat.model_copy(update={"agent": agent})
    if tools and candidate.name.startswith("anthropic:"):
        # The other providers cache a repeated prefix without being asked.
        options = {"cache_control": {"type": "ephemeral"}, **options}
    model = chat.bind_tools([*tools]) if tools else chat
    # With the run's config, since a model's own callbacks would replace those that it inherits.
    return (
        model.bind(**options).with_config(merge_configs(ensure_config(), candidate.config))
        if options or candidate.config
        else model
    )


async def _ask(
    candidate: Candidate, model: _Bound, messages: Sequence[AnyMessage], on_text: OnText | None
) -> ModelAnswer:
    prompt, seconds = [restore_native_content(message, candidate.name) for message in messages], silence_timeout()
    try:
        normalized = _read(candidate, messages, await _stream(model, prompt, seconds, on_text))
        if normalized.finish.retryable:
            # A client may omit from a stream what it includes in a complete answer, such as the text of a refusal.
            normalized = _read(candidate, messages, await _invoke(model, prompt, seconds))
    except TimeoutError as error:
        raise TimeoutError(f"the model was silent for {seconds:g} s: if it is that slow, raise {TIMEOUT}") from error
    return normalized


def _read(candidate: Candidate, messages: Sequence[AnyMessage], answer: AIMessage) -> ModelAnswer:
    reason_expected = reports_finish_reason(candidate.name, streamed=isinstance(answer, AIMessageChunk))
    normalized = normalize_answer(answer, used=call_ids(messages), reason_expected=reason_expected)
    return with_native_content(normalized, answer, candidate.name)


async def _stream(model: _Bound, messages: list[AnyMessage], seconds: float, on_text: OnText | None) -> AIMessage:
    pieces: list[AIMessage] = []
    async with asyncio.timeout(seconds) as silence:
        async for piece in model.astream(messages):
            silence.reschedule(asyncio.get_running_loop().time() + seconds)
            pieces.append(piece)
            if piece.text and on_text is not None:
                await on_text(piece.text)
    if chunks := [piece for piece in pieces if isinstance(piece, AIMessageChunk)]:
        return add_ai_message_chunks(*chunks)
    # A model that can't stream returns its complete answer.
    return pieces[0] if pieces else AIMessage("")


async def _invoke(model: _Bound, messages: list[AnyMessage], seconds: float) -> AIMessage:
    try:
        return await asyncio.wait_for(model.ainvoke(messages), seconds)
    except IndexError:
        # langchain raises it for a response without choices.
        return AIMessage("")


# What only the model that wrote an answer understands: its content blocks, reasoning and signatures.
#
# The thread has each answer in a form that every provider accepts. The native form travels with it, and replaces it in
# requests to the same model: providers reject a tool call whose signed reasoning is missing, or is another model's.


def with_native_content(normalized: ModelAnswer, answer: AIMessage, model: str) -> ModelAnswer:
    """Attach the provider-specific content that normalization dropped, for later requests to the same model."""
    message = normalized.message
    extras = {key: value for key, value in answer.additional_kwargs.items() if key not in _NORMALIZED}
    changed = normalized.changed
    blocks = [] if isinstance(answer.content, str) else [block for block in answer.content if _is_valid(block, changed)]
    # An answer that ended before its calls may have ended inside its reasoning, which then has no signature.
    if not (blocks or extras) or (normalized.finish is not Finish.COMPLETE and not message.tool_calls):
        return normalized
    fields = {
        "content": blocks or message.content,
        "additional_kwargs": extras,
        "response_metadata": {key: value for key, value in answer.response_metadata.items() if key in _FORMAT},
    }
    native = well_formed(json.dumps(fields, ensure_ascii=False, default=str))
    if len(native) > MAX_NATIVE:
        return normalized
    message = message.model_copy(update={"additional_kwargs": {_NATIVE: {model: native}}})
    return normalized.model_copy(update={"message": message})


def restore_native_content(message: AnyMessage, model: str) -> AnyMessage:
    """Return the message with its native content if ``model`` wrote it, and otherwise in its normalized form."""
    if _NATIVE not in message.additional_kwargs:
        return message
    native: str | None = message.additional_kwargs[_NATIVE].get(model)
    return message.model_copy(update=json.loads(native) if native else {"additional_kwargs": {}})


def _is_valid(block: _Block, changed_calls: Collection[str]) -> bool:
    """Return whether a content block can be sent back to its provider: it is not blank text or a rewritten call."""
    if isinstance(block, str):
        return bool(block.strip())
    if block.get("type") in _CALL_BLOCKS:
        return (block.get("call_id") or block.get("id") or "") not in changed_calls
    return block.get("type") != "text" or bool(str(block.get("text", "")).strip() or block.get("extras"))
