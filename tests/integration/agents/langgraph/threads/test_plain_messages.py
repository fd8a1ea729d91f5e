"""A thread whose nodes call a provider's SDK stays one that the provider accepts: each call has its answer."""

import operator
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, TypedDict

import pytest
from anthropic.types import MessageParam
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from openai.types.chat import ChatCompletionMessageParam
from openai.types.responses import ResponseInputItemParam
from pydantic import TypeAdapter

from countermand import Countermand, abort_transaction
from tests.support.own_graphs import THREAD, Desk


class Api(NamedTuple):
    """The SDK's type of a message, the messages with two calls, and the id of the call that a message answers."""

    message: Any
    calls: list[dict[str, Any]]
    answered: Callable[[dict[str, Any]], str]


BOOK = {"name": "book", "arguments": "{}"}
APIS = {
    "openai": Api(
        ChatCompletionMessageParam,
        [{"role": "assistant", "tool_calls": [{"id": id_, "type": "function", "function": BOOK} for id_ in "ab"]}],
        lambda message: message["tool_call_id"],
    ),
    "openai responses": Api(
        ResponseInputItemParam,
        [{"type": "function_call", "call_id": id_, **BOOK} for id_ in "ab"],
        lambda message: message["call_id"],
    ),
    "anthropic": Api(
        MessageParam,
        [{"role": "assistant", "content": [{"type": "tool_use", "id": i, "name": "book", "input": {}} for i in "ab"]}],
        lambda message: message["content"][0]["tool_use_id"],
    ),
}


class Appending(TypedDict):
    messages: Annotated[list[dict[str, Any]], operator.add]


def said(text: str) -> Any:
    return {"messages": [{"role": "user", "content": text}]}


def agent_for(api: Api, desk: Desk, checkpointer: InMemorySaver | None) -> Any:
    """Its model makes two calls, unless the user only says hello. Its tools fail as the user says."""

    def model(state: Appending) -> Any:
        return {"messages": [] if state["messages"][-1]["content"] == "hello" else api.calls}

    def tools(state: Appending) -> None:
        request = [message["content"] for message in state["messages"] if message.get("role") == "user"][-1]
        if request != "hello":
            desk.book("flight")
            _ = desk.book("car") if request == "fail" else abort_transaction.invoke({"reason": "no car is free"})

    return StateGraph(Appending).add_sequence([model, tools]).add_edge(START, "model").compile(checkpointer)


def assert_accepted(api: Api, messages: list[dict[str, Any]]) -> None:
    """The user's message, the calls, their answers, and then the notice."""
    first, second, notice = messages[1 + len(api.calls) :]
    assert [api.answered(first), api.answered(second), notice["role"]] == ["a", "b", "assistant"]
    adapter = TypeAdapter[Any](api.message)
    for message in messages:
        # The SDK's type would drop a field that it does not know, such as an id.
        assert adapter.validate_python(message).keys() == message.keys()


@pytest.mark.parametrize("name", APIS)
def test_a_rollback_answers_the_calls_in_the_thread(name: str, sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(agent_for(APIS[name], desk, InMemorySaver()))
    with pytest.raises(ToolException):
        agent.invoke(said("fail"), THREAD)

    *earlier, _hello = agent.invoke(said("hello"), THREAD)["messages"]

    assert_accepted(APIS[name], earlier)
    assert (desk.made, desk.booked) == (["flight"], [])


@pytest.mark.parametrize("name", APIS)
def test_a_rollback_answers_the_calls_in_the_state_that_it_returns(name: str, sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(agent_for(APIS[name], desk, None), on_rollback="return")

    assert_accepted(APIS[name], agent.invoke(said("abort"))["messages"])
    assert (desk.made, desk.booked) == (["flight"], [])
