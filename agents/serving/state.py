"""Converts between a conversation and a graph's state: builds the graph's input, and extracts its output."""

import inspect
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, TypeAlias, cast, get_args, get_origin, get_type_hints

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage, convert_to_messages
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.state import CompiledStateGraph
from pydantic_core import to_jsonable_python
from typing_extensions import is_typeddict

from countermand.agents.calls.known_tools import tools_in
from countermand.agents.calls.langgraph_internals import Graph
from countermand.agents.calls.transaction import Begin, TransactionOptions
from countermand.agents.context.messages import MAX_RESULT, as_json, cut_text, from_json, refuse_open_calls
from countermand.agents.graphs.turn_context import TurnContext
from countermand.agents.graphs.wrap import Wrapping, wrap, wrapping_of
from countermand.agents.turn.served import ServedGraph
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import masked_json
from countermand.saga.model.policy import Policy
from countermand.saga.model.types import JsonObject, Principal
from countermand.saga.model.values import MAX_DEPTH, map_texts, violation, well_formed, well_formed_texts

ChatGraph: TypeAlias = CompiledStateGraph[Any, Any, Any, Any]

_MESSAGES_BYTES, _VALUES_BYTES = 300_000, 100_000
"""The size limits for the messages and the other state values in a turn's result, which must fit a 2 MB payload."""

_SHORTEST_TEXT = 200


def servable(graph: Graph, begin: Begin) -> ChatGraph:
    """Return a graph as a wrapped ``StateGraph`` that takes messages. Raises ``CountermandError`` if it takes none."""
    chat_graph = as_chat_graph(graph)
    inputs = cast("Mapping[str, object]", chat_graph.builder.schemas[chat_graph.builder.input_schema])
    if "messages" not in {*inputs} & chat_graph.channels.keys():
        raise CountermandError(
            "to hold a conversation, the graph must have 'messages' as input: add that field, or run the graph in "
            "your own server and start a worker only for its undos, as in 'countermand worker app:sagas'"
        )
    if wrapping_of(chat_graph):
        return chat_graph
    return wrap(chat_graph, wrapping_of(graph) or Wrapping(None, begin, TransactionOptions(), "raise"))


def describe_graph(graph: Graph, name: str, lease: timedelta, served: Collection[str]) -> ServedGraph:
    """Return what conversations and batches need to know of a graph whose workers have the ``served`` tools."""
    wrapping = wrapping_of(graph)
    options = wrapping.options if wrapping else TransactionOptions()
    return ServedGraph(
        name=name,
        lease=lease,
        policy=options.policy or Policy(),
        rollback=options.rollback,
        keep_open=options.keep_open,
        tools=tuple(sorted(tools_in(graph).keys() & set(served))),
        takes_model=takes_turn_context(graph),
    )


def takes_turn_context(graph: Graph) -> bool:
    """Whether a run's context can choose the graph's model."""
    schema: object = graph.context_schema
    return isinstance(schema, type) and issubclass(schema, TurnContext)


def context_for(
    graph: ChatGraph, principal: Principal, model: str = "", *, confirmed: bool = False
) -> dict[str, object] | None:
    """Return the graph's runtime context: those of ``user_id``, ``tenant`` and ``principal`` that its schema has.

    A ``TurnContext`` also gets the turn's model and confirmation. In another schema, these names may mean anything.
    """
    if graph.context_schema is None:
        return None
    known: dict[str, object] = {"user_id": principal.user, "tenant": principal.tenant, "principal": principal}
    if takes_turn_context(graph):
        known |= {"model": model, "confirmed": confirmed}
    return {name: known[name] for name in known.keys() & get_type_hints(graph.context_schema).keys()}


def added_messages(values: Mapping[str, Any], message_id: str) -> list[AnyMessage]:
    """Return copies of the messages after the user's, with long texts truncated. The thread keeps the originals."""
    messages = convert_to_messages(values.get("messages", ()))
    # A summary may have replaced the user's message.
    asked = [place for place, message in enumerate(messages) if message.id == message_id] or [
        place for place, message in enumerate(messages) if isinstance(message, HumanMessage)
    ]
    added: list[Any] = [
        message.model_copy(update={"artifact": None}) if isinstance(message, ToolMessage) else message
        for message in messages[max(asked, default=-1) + 1 :]
        if isinstance(message, AIMessage | ToolMessage)
    ]
    added = refuse_open_calls(added, "the run ended before this call had a result")
    try:
        # A message adds some levels to the deepest arguments that a call may have.
        whole: Any = well_formed_texts([*as_json(added)], MAX_DEPTH + 8)
    except ValueError:
        return [AIMessage(well_formed(added[-1].text[:MAX_RESULT]) if isinstance(added[-1], AIMessage) else "")]
    shown: Any = whole
    longest = _MESSAGES_BYTES
    while _size(shown) > _MESSAGES_BYTES and longest > _SHORTEST_TEXT:
        longest //= 4
        shown = cast("Any", map_texts(whole, partial(cut_text, longest=longest)))
    return from_json(shown if _size(shown) <= _MESSAGES_BYTES else [_last_answer(shown)])


def shown_values(graph: ChatGraph, values: Mapping[str, Any]) -> JsonObject:
    """Return the graph's output values other than messages, masked. Values that are too large are omitted."""
    shown: JsonObject = {}
    for key in graph.output_channels:
        if key != "messages" and values.get(key) is not None:
            value = well_formed_texts(to_jsonable_python(values[key], fallback=str, bytes_mode="base64"))
            if _size([shown, value]) <= _VALUES_BYTES and not violation(value):
                shown[key] = masked_json(value)
    return shown


def _last_answer(messages: Sequence[JsonObject]) -> JsonObject:
    return {"type": "ai", "content": messages[-1]["content"] if messages[-1]["type"] == "ai" else ""}


def _size(value: object) -> int:
    return len(json.dumps(value))


# Lets an ``@entrypoint`` of LangGraph's functional API hold a conversation.


def as_chat_graph(graph: Any) -> ChatGraph:  # noqa: ANN401 - LangGraph's graphs have no common public type
    """Return a compiled ``StateGraph`` unchanged, or wrap an entrypoint as the only node of a new graph.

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
