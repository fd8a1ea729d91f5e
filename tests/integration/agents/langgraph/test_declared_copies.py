"""A declared copy that is given to ``Countermand`` applies to the graph's tool, or is an error before any effect."""

from collections.abc import Callable
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode

from countermand import Countermand, SagaRolledBack, compensable
from countermand.saga.model.errors import ToolDeclarationError
from countermand.testing import ScriptedModel
from tests.support.own_graphs import GO


class Kiosk:
    def __init__(self) -> None:
        self.log: list[str] = []
        self.model = ScriptedModel.calling("rent", {"bike": "red"})
        self.tool: Any = tool(self.rent)
        self.declare = compensable(undo=lambda _: self.log.append("returned"), refusals=())

    def rent(self, bike: str) -> str:
        """Rent a bike."""
        self.log.append(bike)
        return "Rented."


def graph_of(*nodes: Any) -> Any:
    builder: Any = StateGraph(MessagesState)
    return builder.add_sequence([(f"n{i}", node) for i, node in enumerate(nodes)]).add_edge(START, "n0").compile()


def with_fallbacks(kiosk: Kiosk) -> Any:
    tools = ToolNode([kiosk.tool]).with_fallbacks([RunnableLambda(lambda _: None)])
    return graph_of(lambda state: {"messages": [kiosk.model.invoke(state["messages"])]}, tools)


GRAPHS: dict[str, Callable[[Kiosk], Any]] = {
    "an agent": lambda kiosk: create_agent(kiosk.model, [kiosk.tool]),
    "a plain function": lambda kiosk: create_agent(kiosk.model, [kiosk.rent]),
    "a subgraph": lambda kiosk: graph_of(create_agent(kiosk.model, [kiosk.tool])),
    "fallbacks": with_fallbacks,
}


@pytest.mark.parametrize("shape", GRAPHS)
def test_the_copy_applies_and_the_original_graph_is_unchanged(sagas: Countermand, shape: str) -> None:
    kiosk = Kiosk()
    graph = GRAPHS[shape](kiosk)

    with (
        Countermand(kiosk.declare(kiosk.tool), name="kiosk", settings=sagas.settings) as own,
        pytest.raises(SagaRolledBack),
    ):
        own.wrap(graph, check=lambda *_: False).invoke(GO)
    graph.invoke(GO)

    assert kiosk.log == ["red", "returned", "red"]


def test_a_tool_with_other_code_is_an_error() -> None:
    kiosk, other = Kiosk(), Kiosk()

    with pytest.raises(ToolDeclarationError, match=r"other code.*tools\.rent = compensable"):
        Countermand(other.declare(other.tool), name="kiosk").wrap(create_agent(kiosk.model, [kiosk.tool]))


def test_a_key_that_the_graphs_model_would_still_see_is_an_error() -> None:
    @tool
    def rent(bike: str, idempotency_key: str) -> str:
        """Rent a bike."""
        return bike + idempotency_key

    with pytest.raises(ToolDeclarationError, match="other arguments"):
        Countermand(Kiosk().declare(rent), name="kiosk").wrap(create_agent(Kiosk().model, [rent]))


def test_a_subgraph_that_a_node_calls_is_an_error() -> None:
    kiosk = Kiosk()
    inner = create_agent(kiosk.model, [kiosk.tool])

    def delegate(state: Any) -> Any:
        return inner.invoke(state)

    with pytest.raises(ToolDeclarationError, match="does not apply"):
        Countermand(kiosk.declare(kiosk.tool), name="kiosk").wrap(graph_of(delegate)).invoke(GO)

    assert kiosk.log == []


def test_an_original_that_a_node_calls_does_not_run(sagas: Countermand) -> None:
    kiosk = Kiosk()
    graph = graph_of(lambda _: {"messages": [kiosk.tool.invoke({"bike": "red"})]})
    own = Countermand(kiosk.declare(kiosk.tool), name="kiosk", settings=sagas.settings)

    with own, pytest.raises(ToolDeclarationError, match="has called an undeclared tool of that name"):
        own.wrap(graph).invoke(GO)

    assert kiosk.log == []
