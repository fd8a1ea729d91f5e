"""Requests to an agent's model: streamed, limited by silence and not by length, and with the model's fallbacks."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from langchain_core.language_models import LanguageModelInput
from langchain_core.messages import AIMessage, AIMessageChunk, AnyMessage
from langchain_core.messages.ai import add_ai_message_chunks
from langchain_core.runnables import Runnable, ensure_config
from langchain_core.runnables.config import merge_configs

from countermand.agents.context.messages import call_ids
from countermand.agents.models.clients import TIMEOUT, configured_window, silence_timeout
from countermand.agents.models.fallbacks import Candidate
from countermand.agents.models.names import reports_finish_reason
from countermand.agents.models.native_content import restore_native_content, with_native_content
from countermand.agents.models.normalize import Thought, normalize_answer
from countermand.agents.models.offline import OfflineModel
from countermand.saga.model.types import JsonObject

OnText = Callable[[str], Awaitable[None]]
_Bound = Runnable[LanguageModelInput, AIMessage]


@dataclass
class ModelRequests:
    """A model and its fallbacks."""

    candidates: Sequence[Candidate]

    @property
    def window(self) -> int | None:
        """The tokens that a request may have, if known."""
        return configured_window() or (self.candidates[0].chat.profile or {}).get("max_input_tokens")

    async def ask(
        self, agent: str, messages: Sequence[AnyMessage], tools: Sequence[JsonObject], on_text: OnText | None
    ) -> Thought:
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


async def _ask(candidate: Candidate, model: _Bound, messages: Sequence[AnyMessage], on_text: OnText | None) -> Thought:
    prompt, seconds = [restore_native_content(message, candidate.name) for message in messages], silence_timeout()
    try:
        thought = _read(candidate, messages, await _stream(model, prompt, seconds, on_text))
        if thought.finish.retryable:
            # A client may omit from a stream what it includes in a complete answer, such as the text of a refusal.
            thought = _read(candidate, messages, await _invoke(model, prompt, seconds))
    except TimeoutError as error:
        raise TimeoutError(f"the model was silent for {seconds:g} s: if it is that slow, raise {TIMEOUT}") from error
    return thought


def _read(candidate: Candidate, messages: Sequence[AnyMessage], answer: AIMessage) -> Thought:
    reason_expected = reports_finish_reason(candidate.name, streamed=isinstance(answer, AIMessageChunk))
    thought = normalize_answer(answer, used=call_ids(messages), reason_expected=reason_expected)
    return with_native_content(thought, answer, candidate.name)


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
