import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest
from langchain.agents import create_agent
from langchain_core.load import dumpd
from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    HumanMessage,
    SystemMessage,
    ToolMessage,
    convert_to_openai_messages,
    messages_to_dict,
)
from langchain_core.messages.tool import tool_call

from countermand.agents.models.failures import ModelUnavailable
from countermand.testing import ScriptedModel, load_model

MESSAGES: list[BaseMessage] = [
    SystemMessage("Sell seats."),
    AIMessage("Hello!"),
    HumanMessage("Any seats?"),
    AIMessage("", tool_calls=[tool_call(name="search", args={}, id="a")]),
    ToolMessage('[{"offer_id": 2}]', tool_call_id="a"),
    AIMessage("Yes."),
    HumanMessage("Two,"),
    HumanMessage("please"),
    AIMessage("", tool_calls=[tool_call(name="buy", args={"offer_id": 2, "seats": 2}, id="b")]),
    ToolMessage("bought", tool_call_id="b"),
    AIMessage("Done."),
    HumanMessage("Bye"),
]
FORMATS: dict[str, Callable[[list[BaseMessage]], Any]] = {
    "openai": convert_to_openai_messages,
    "messages_to_dict": messages_to_dict,
    "dumpd": dumpd,
    "model_dump": lambda messages: [message.model_dump() for message in messages],
}


@pytest.mark.parametrize("form", FORMATS)
def test_every_format_gives_the_same_script(form: str) -> None:
    model = ScriptedModel.from_messages(FORMATS[form](MESSAGES))

    assert model == ScriptedModel.from_messages(MESSAGES)
    assert model.said == ("Any seats?", "Two,\nplease")


@pytest.mark.parametrize(("result", "passed_on"), [([{"offer_id": 7}], 7), ("some offers", 2)])
async def test_the_script_passes_on_the_ids_that_tools_return_now(result: object, passed_on: int) -> None:
    bought: list[tuple[int, int]] = []

    def search() -> object:
        """Find offers."""
        return result

    def buy(offer_id: int, seats: int) -> None:
        """Buy seats."""
        bought.append((offer_id, seats))

    model = ScriptedModel.from_messages(MESSAGES)
    agent = cast("Any", create_agent(model, [search, buy]))
    messages: list[BaseMessage] = []
    for text in model.said:
        state = await agent.ainvoke({"messages": [*messages, HumanMessage(text)]})
        messages = state["messages"]

    assert (bought, messages[-1].text) == ([(passed_on, 2)], "Done.")


def test_a_recorded_file_is_a_script(tmp_path: Path) -> None:
    (file := tmp_path / "call.json").write_text(json.dumps({"messages": convert_to_openai_messages(MESSAGES)}))

    answer = load_model(f"script:{file}").invoke("Any seats?")

    assert [call["name"] for call in answer.tool_calls] == ["search"]


@pytest.mark.parametrize("content", ["[]", "7", '[{"role": "oracle"}]', "[1]", "{"])
def test_another_file_is_refused_in_one_line(tmp_path: Path, content: str) -> None:
    (file := tmp_path / "call.json").write_text(content)

    with pytest.raises(ModelUnavailable, match=r"^recording .*call\.json: .*$"):
        load_model(f"script:{file}")
