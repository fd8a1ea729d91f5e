"""Which of a served graph's tokens reach its user."""

from collections.abc import Callable
from typing import Annotated, Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import InjectedState

from countermand.agents.chat.serving.stream_reader import GraphStreamReader
from tests.support.own_graphs import GO, asks, chain, says

PRIVATE = "Bob has it until Friday."


def streamed_by(graph: Any) -> list[str]:
    """The texts that a user reads, after a check that no state of the conversation has the private one."""
    reader = GraphStreamReader()
    texts: list[str] = []
    for chunk in graph.stream(
        GO, {"callbacks": [reader.tool_runs]}, stream_mode=["values", "messages"], subgraphs=True
    ):
        texts.append(reader.take(*chunk))
        assert PRIVATE not in str(reader.values)
    return sorted(filter(None, texts))


def ask_a_model(_messages: list[Any], config: RunnableConfig | None) -> object:
    return says(PRIVATE).invoke("Who has it?", config)


def pass_on_the_conversation(messages: list[Any], config: RunnableConfig | None) -> object:
    return create_agent(says(PRIVATE)).invoke({"messages": [*messages, HumanMessage("Who has it?")]}, config)


def pass_on_its_beginning(messages: list[Any], config: RunnableConfig | None) -> object:
    return create_agent(says(PRIVATE)).invoke({"messages": messages[:1]}, config)


def answering(text: str) -> Callable[[object], object]:
    return lambda _: {"messages": [says(text).invoke("Answer.")]}


def beside_a_subgraph(agent: Any) -> Any:
    builder: Any = StateGraph(MessagesState)
    builder.add_node("rooms", agent).add_node("weather", chain(answering("It is sunny.")))
    return builder.add_edge(START, "rooms").add_edge(START, "weather").compile()


@pytest.mark.parametrize("look_up", [ask_a_model, pass_on_the_conversation, pass_on_its_beginning])
@pytest.mark.parametrize(("around", "other_texts"), [(None, []), (chain, []), (beside_a_subgraph, ["It is sunny."])])
@pytest.mark.parametrize("passes_config", [False, True])
def test_only_what_is_written_within_a_tool_is_hidden(
    look_up: Callable[..., object], around: Any, other_texts: list[str], *, passes_config: bool
) -> None:
    @tool
    def is_free(state: Annotated[dict[str, Any], InjectedState], config: RunnableConfig) -> bool:
        """Whether the room is free."""
        return "Bob" not in str(look_up(state["messages"], config if passes_config else None))

    agent = create_agent(says(asks("is_free"), "It is taken."), [is_free])

    assert streamed_by(around(agent) if around else agent) == [*other_texts, "It is taken."]


def test_a_tool_that_a_node_calls_is_hidden_too() -> None:
    @tool
    def is_free() -> bool:
        """Whether the room is free."""
        return "Bob" not in str(ask_a_model([], None))

    def check(_state: object) -> None:
        is_free.invoke({})

    assert streamed_by(chain(check, answering("It is taken."))) == ["It is taken."]


def test_a_call_that_nothing_answers_hides_nothing() -> None:
    def route(_state: object) -> object:
        return {"messages": [asks("Route", to="rooms")]}

    assert streamed_by(chain(route, answering("It is taken."))) == ["It is taken."]
