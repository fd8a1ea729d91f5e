"""Conversations that outgrow their model's window."""

import json
import re
from itertools import pairwise
from typing import Any, Self
from uuid import uuid4

import pytest
from langchain_core.exceptions import ContextOverflowError
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, SystemMessage, ToolMessage, get_buffer_string
from langchain_core.messages.tool import tool_call
from langchain_core.outputs import ChatGeneration, ChatResult
from pydantic import BaseModel, Field
from temporalio.client import Client
from typing_extensions import override

from countermand import SagaState, Toolset, read_only
from countermand.saga.model.types import JsonObject
from order_desk.testing import WorldUnderTest
from tests.support.models.chat_orders import ORDER
from tests.support.models.own_model import chat_with

TOOLS = ("quote_order", "reserve_stock", "revoke_transaction")


class Manual(BaseModel):
    text: str = ""


@read_only
async def read_manual(text: str = "") -> Manual:  # noqa: ARG001 - part of the schema
    """Read the manual."""
    return Manual(text="x" * 18_000)


class Forgetful(BaseChatModel):
    """Rejects a prompt over its window, and writes false summaries. It cancels what its prompt lists as committed."""

    window: int
    prompts: list[str] = Field(default_factory=list)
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
            self.prompts.append(prompt)
            calls = [tool_call(name=name, args=args, id=uuid4().hex) for name, args in _calls(messages[-1], prompt)]
            answer = AIMessage("Noted.", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=answer)])


def _calls(last: BaseMessage, prompt: str) -> list[tuple[str, JsonObject]]:
    if last.text == "order":
        return [("quote_order", ORDER)]
    if isinstance(last, ToolMessage) and last.name == "quote_order":
        return [("reserve_stock", {"quote_id": json.loads(last.text)["quote_id"]})]
    if last.text == "read":
        return [("read_manual", {})]
    if last.text == "cancel":
        return [("revoke_transaction", {"saga_id": re.findall(r"- (\S+): committed", prompt)[0]})]
    return []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("known", [True, False], ids=["by its profile", "by its error"])
async def test_no_turn_fails_and_the_first_order_can_still_be_revoked(
    temporal_local: Client, providers: WorldUnderTest, known: bool, full: bool
) -> None:
    turns, window = (500, 32_768) if full else (8, 8_000)
    model = Forgetful(window=window, profile={"max_input_tokens": window} if known else None)
    async with chat_with(temporal_local, model, *TOOLS) as talk:
        order = await talk.say("order")
        answers = {(await talk.say("my itinerary " * 400)).text for _ in range(turns)}
        assert len(await providers.active_effects()) == 1
        await talk.say("cancel")
        answers |= {(await talk.say("my itinerary " * 1_000)).text for _ in range(window // 3_000 + 1)}

    assert answers == {"Noted."}
    assert await providers.active_effects() == []
    assert f"- {order.saga.id}: compensated (revoked)" in model.prompts[-1]
    assert (model.overflows == 0) == known
    uncached = sum(not later.startswith(earlier) for earlier, later in pairwise(model.prompts))
    assert uncached <= 5 + turns // 10


async def test_a_message_that_exceeds_the_window_fails_only_its_own_turn(temporal_local: Client) -> None:
    async with chat_with(temporal_local, Forgetful(window=2_000)) as talk:
        first, second = await talk.say("x" * 15_000), await talk.say("hello?")

    assert ("too long" in first.text, second.text) == (True, "Noted.")


async def test_a_result_that_exceeds_the_window_is_summarized_for_the_model(temporal_local: Client) -> None:
    model = Forgetful(window=3_000)
    async with chat_with(temporal_local, model, "read_manual", toolset=Toolset(read_manual)) as talk:
        turn = await talk.say("read")

    assert (turn.text.endswith("Noted."), turn.saga.state) == (True, SagaState.COMMITTED)
    assert "Here is a summary" in model.prompts[-1]
    assert "read_manual [done]" in model.prompts[-1]
