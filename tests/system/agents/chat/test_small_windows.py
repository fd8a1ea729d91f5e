"""Conversations that outgrow their model's window, with LangChain's ``SummarizationMiddleware``."""

import json
from typing import Any, Self, override
from uuid import uuid4

from langchain.agents.middleware import SummarizationMiddleware
from langchain_core.exceptions import ContextOverflowError
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, SystemMessage, ToolMessage, get_buffer_string
from langchain_core.messages.tool import tool_call
from langchain_core.outputs import ChatGeneration, ChatResult
from temporalio.client import Client

from countermand.saga.model.types import JsonObject
from order_desk.testing import WorldUnderTest
from tests.support.models.chat_orders import ORDER
from tests.support.models.own_model import chat_with

TOOLS = ("quote_order", "reserve_stock", "revoke_transaction")


class Forgetful(BaseChatModel):
    """Rejects a prompt over its window, and writes false summaries."""

    window: int
    overflows: int = 0

    @property
    @override
    def _llm_type(self) -> str:
        return "forgetful"

    @override
    def bind_tools(self, *args: Any, **kwargs: Any) -> Self:
        return self

    @override
    def _generate(self, messages: list[BaseMessage], *args: Any, **kwargs: Any) -> ChatResult:
        prompt, answer = get_buffer_string(messages), AIMessage("Nothing was ordered.")
        if len(prompt) // 4 > self.window:
            self.overflows += 1
            raise ContextOverflowError("too long")
        if isinstance(messages[0], SystemMessage):
            calls = [tool_call(name=name, args=args, id=uuid4().hex) for name, args in _calls(messages[-1])]
            answer = AIMessage("Noted.", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=answer)])


def _calls(last: BaseMessage) -> list[tuple[str, JsonObject]]:
    if last.text == "order":
        return [("quote_order", ORDER)]
    if isinstance(last, ToolMessage) and last.name == "quote_order":
        return [("reserve_stock", {"quote_id": json.loads(last.text)["quote_id"]})]
    if last.text.startswith("cancel "):
        return [("revoke_transaction", {"saga_id": last.text.removeprefix("cancel ")})]
    return []


def summaries_for(model: Forgetful) -> list[object]:
    half = model.window // 2
    options: dict[str, Any] = {"trigger": ("tokens", half), "keep": ("messages", 1), "trim_tokens_to_summarize": half}
    return [SummarizationMiddleware(model, **options)]


async def test_no_turn_fails_and_the_first_order_can_still_be_revoked(
    temporal_local: Client, providers: WorldUnderTest, full: bool
) -> None:
    turns, window = (500, 32_768) if full else (8, 8_000)
    model = Forgetful(window=window)
    async with chat_with(temporal_local, model, *TOOLS, middleware=summaries_for(model)) as talk:
        order = await talk.say("order")
        answers = {(await talk.say("my itinerary " * 400)).text for _ in range(turns)}
        assert len(await providers.active_effects()) == 1
        await talk.say(f"cancel {order.saga.id}")
        answers |= {(await talk.say("my itinerary " * 1_000)).text for _ in range(window // 3_000 + 1)}

    assert answers == {"Noted."}
    assert await providers.active_effects() == []
    assert model.overflows == 0


async def test_a_message_that_exceeds_the_window_fails_only_its_own_turn(temporal_local: Client) -> None:
    model = Forgetful(window=2_000)
    async with chat_with(temporal_local, model, middleware=summaries_for(model)) as talk:
        first, second = await talk.say("x" * 15_000), await talk.say("hello?")

    assert ("too long" in first.text, second.text) == (True, "Noted.")
