"""The base of chat models without a provider: they answer from the conversation and the tools that they may call."""

import asyncio
import json
from abc import abstractmethod
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

from langchain_core.callbacks import CallbackManagerForLLMRun
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage
from langchain_core.messages.tool import tool_call_chunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.runnables import Runnable
from langchain_core.utils.function_calling import convert_to_openai_tool
from typing_extensions import override

from countermand.agents.context.messages import split_words


class OfflineModel(BaseChatModel):
    """The base class of a chat model without a provider, such as a stub that follows rules.

    Countermand adds messages to a conversation, and marks them in ``additional_kwargs["countermand_notice"]``: a
    ``reminder`` to commit, the report of a ``rollback``, its later ``settlement``, and a ``summary`` of old messages.

    Attributes:
        offered: The tools that it may call, in OpenAI's form.
        agent: The agent that it answers for, if known. A field, since langchain passes no metadata to a stream.

    Example::

        class Echo(OfflineModel):
            def answer(self, messages: list[BaseMessage]) -> AIMessage:
                return AIMessage(messages[-1].text)
    """

    offered: tuple[dict[str, Any], ...] = ()
    agent: str | None = None

    @property
    @override
    def _llm_type(self) -> str:
        return type(self).__name__

    @override
    def bind_tools(
        self, tools: Sequence[dict[str, Any] | type | Any], *, tool_choice: str | None = None, **kwargs: Any
    ) -> Runnable[Any, AIMessage]:
        return self.model_copy(update={"offered": tuple(convert_to_openai_tool(tool) for tool in tools)})

    @abstractmethod
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        """The next message of a conversation."""

    @override
    def _generate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        return ChatResult(generations=[ChatGeneration(message=self.answer(messages))])

    @override
    def _stream(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> Iterator[ChatGenerationChunk]:
        answer = self.answer(messages)
        for word in split_words(answer.text) or [answer.text]:
            yield ChatGenerationChunk(message=AIMessageChunk(content=word))
        calls = [(call["name"], json.dumps(call["args"]), call["id"]) for call in answer.tool_calls]
        calls += [(call["name"] or "", call["args"] or "", call["id"]) for call in answer.invalid_tool_calls]
        chunks = [tool_call_chunk(name=call[0], args=call[1], id=call[2], index=no) for no, call in enumerate(calls)]
        last = AIMessageChunk(
            content="",
            tool_call_chunks=chunks,
            additional_kwargs=answer.additional_kwargs,
            response_metadata=answer.response_metadata,
        )
        if chunks or last.additional_kwargs or last.response_metadata:
            yield ChatGenerationChunk(message=last)

    @override
    async def _astream(
        self, messages: list[BaseMessage], *args: Any, **kwargs: Any
    ) -> AsyncIterator[ChatGenerationChunk]:
        # LangChain's default switches threads for every word.
        for chunk in await asyncio.to_thread(lambda: list(self._stream(messages))):
            yield chunk
