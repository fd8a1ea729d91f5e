"""Lets an ``@entrypoint`` of LangGraph's functional API hold a conversation."""

import inspect
from collections.abc import Callable, Sequence
from typing import Any, get_args, get_origin, get_type_hints

from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph  # pyright: ignore[reportMissingTypeStubs]
from typing_extensions import is_typeddict

from countermand.agents.serving.state import ChatGraph
from countermand.saga.model.errors import CountermandError


def as_chat_graph(graph: Any) -> ChatGraph:  # noqa: ANN401 - LangGraph's graphs have no common public type
    """A compiled ``StateGraph`` as it is, or an entrypoint as the only node of one.

    Raises:
        CountermandError: The entrypoint does not take a text or messages.
    """
    if hasattr(graph, "builder"):
        return graph
    input_from, entrypoint = _input_for(graph), graph.copy({"checkpointer": None})

    async def agent(state: MessagesState) -> dict[str, Any]:
        result: Any = await entrypoint.ainvoke(input_from(state))
        if isinstance(result, dict):
            return {"messages": result["messages"] if "messages" in result else AIMessage(f"{result}")}
        return {"messages": AIMessage(result) if isinstance(result, str) else result or []}

    builder = StateGraph(MessagesState, context_schema=graph.context_schema)
    return builder.add_node(agent).add_edge(START, "agent").compile(graph.checkpointer, store=graph.store)


def _input_for(graph: Any) -> Callable[[MessagesState], object]:  # noqa: ANN401 - as above
    """Choose the form of the input by the annotation of the entrypoint's first parameter."""
    node = next(iter(graph.nodes.values())).bound
    function = node.func or node.afunc
    parameter = next(iter(inspect.signature(function).parameters))
    hint = get_type_hints(function).get(parameter)
    kind = get_origin(hint) or hint
    if hint is str:
        return lambda state: state["messages"][-1].text
    if kind in (list, Sequence) and get_args(hint) != (str,):
        return lambda state: [*state["messages"]]
    if kind is dict or (is_typeddict(hint) and "messages" in get_type_hints(hint)):
        return dict
    raise CountermandError(
        f"to hold a conversation, the entrypoint must take {parameter!r} as str, list[AnyMessage] or MessagesState"
    )
