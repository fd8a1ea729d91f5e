"""Converts between a conversation and a graph's state: builds the graph's input, and extracts its output."""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, cast, get_args, get_origin, get_type_hints

from langchain_core.messages import AIMessage, AnyMessage, BaseMessage, HumanMessage, ToolMessage, convert_to_messages
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.state import CompiledStateGraph
from pydantic_core import to_jsonable_python
from typing_extensions import is_typeddict

from countermand.agents.chat.runtime_context import is_turn_context
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.langgraph.graph_tools import tools_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.options import NESTING, OptionNestingRule, TransactionOptions
from countermand.agents.langgraph.transaction.transaction import TransactionFactory
from countermand.agents.langgraph.wrap import WrapArguments, nested_options, wrap, wrapping_of
from countermand.agents.messages import MAX_RESULT, as_json, cut_text, from_json, refuse_open_calls
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import masked_json
from countermand.saga.model.policy import Policy
from countermand.saga.model.serialization import MAX_DEPTH, map_texts, violation, well_formed, well_formed_texts
from countermand.saga.model.types import JsonObject
from countermand.tools.type_hints import signature_of

type ChatGraph = CompiledStateGraph[Any, Any, Any, Any]

_MESSAGES_BYTES = 300_000
_VALUES_BYTES = 100_000
"""The size limits for the messages and the other state values in a turn's result, which must fit a 2 MB payload."""

_SHORTEST_TEXT = 200
"""Once texts are cut to this many characters, cutting them further is pointless."""


def servable(graph: AnyGraph, begin: TransactionFactory) -> ChatGraph:
    """Return a graph as a wrapped ``StateGraph`` that takes messages. Raises ``CountermandError`` if it takes none."""
    chat_graph = as_chat_graph(graph)
    inputs = cast("Mapping[str, object]", chat_graph.builder.schemas[chat_graph.builder.input_schema])
    if "messages" not in inputs:
        raise CountermandError(
            "to hold a conversation, the graph must have 'messages' as input: add that field, or run the graph in "
            "your own server and start a worker only for its undos, as in 'countermand worker app:sagas'"
        )
    if wrapping_of(chat_graph):
        return chat_graph
    # If ``graph`` is a wrapped entrypoint, the new graph around it gets the same options. A graph that
    # was never wrapped gets the default options, and belongs to no application.
    wrapping = wrapping_of(graph) or WrapArguments(None, begin, TransactionOptions())
    for name in wrapping.options.explicitly_set():
        # The new graph has another result, and other nodes, than those that the option is about. But the error of an
        # undeclared pause names its path in the new graph.
        if NESTING[name] is OptionNestingRule.OUTERMOST_GRAPH and name != "on_interrupt":
            raise CountermandError(f"a served entrypoint can't have {name}=: omit it, or serve a StateGraph")
    return wrap(chat_graph, wrapping)


def describe_graph(graph: AnyGraph, name: str, lease: timedelta, served: Collection[str]) -> ServedGraph:
    """Return what conversations and batches need to know of a graph whose workers have the ``served`` tools.

    Raises:
        CountermandError: The graph is wrapped with an option that a served graph can't have.
    """
    wrapping = wrapping_of(graph)
    options = wrapping.options if wrapping else TransactionOptions()
    for each in (options, *nested_options(graph)):
        each.check_servable()
    return ServedGraph(
        name=name,
        lease=lease,
        policy=options.policy or Policy(),
        rollback=options.rollback,
        keep_open=options.keep_open,
        tools=tuple(sorted(tools_in(graph).keys() & set(served))),
        takes_model=is_turn_context(graph.context_schema),
        context_schema=graph.context_schema,
    )


def added_messages(values: Mapping[str, Any], message_id: str) -> list[AnyMessage]:
    """Return copies of the messages after the user's, with long texts truncated. The thread keeps the originals."""
    messages = convert_to_messages(values.get("messages", ()))
    added = [
        _without_artifact(message)
        for message in messages[_start_of_answer(messages, message_id) :]
        if isinstance(message, AIMessage | ToolMessage)
    ]
    added = refuse_open_calls(added, "the run ended before this call had a result")

    try:
        # A message adds some levels to the deepest arguments that a call may have.
        whole: Any = well_formed_texts([*as_json(added)], MAX_DEPTH + 8)
        return from_json(_shortened_to_fit(whole))
    except ValueError:
        # The messages are too many, or can't be stored as JSON, so only the text of the answer is kept.
        last = added[-1]
        text = well_formed(last.text[:MAX_RESULT]) if isinstance(last, AIMessage) else ""
        return [AIMessage(text)]


def _start_of_answer(messages: Sequence[BaseMessage], message_id: str) -> int:
    """Return the index that follows the user's message, which has the id ``message_id``."""
    indexes = [index for index, message in enumerate(messages) if message.id == message_id]
    if not indexes:
        # A summary may have replaced the user's message.
        indexes = [index for index, message in enumerate(messages) if isinstance(message, HumanMessage)]
    return max(indexes, default=-1) + 1


def _without_artifact(message: AIMessage | ToolMessage) -> AnyMessage:
    """Drop a tool's artifact. No model reads it, and it may be any object, of any size."""
    if isinstance(message, ToolMessage):
        return message.model_copy(update={"artifact": None})
    return message


def _shortened_to_fit(whole: list[JsonObject]) -> list[JsonObject]:
    """Cut the messages' texts ever shorter until all fit into a turn's result. Raises ``ValueError``."""
    messages = whole
    longest = _MESSAGES_BYTES
    while _size(messages) > _MESSAGES_BYTES:
        if longest <= _SHORTEST_TEXT:
            raise ValueError("the turn has too many messages")
        longest //= 4
        messages = cast("list[JsonObject]", map_texts([*whole], partial(cut_text, longest=longest)))
    return messages


def shown_values(graph: ChatGraph, values: Mapping[str, Any]) -> JsonObject:
    """Return the graph's output values other than messages, masked. Values that are too large are omitted."""
    shown: JsonObject = {}
    for key in graph.output_channels:
        if key == "messages" or values.get(key) is None:
            continue
        value = well_formed_texts(to_jsonable_python(values[key], fallback=str, bytes_mode="base64"))
        fits = _size([shown, value]) <= _VALUES_BYTES
        # A violation is what a payload can't hold, such as too deep a nesting.
        if fits and not violation(value):
            shown[key] = masked_json(value, key)
    return shown


def _size(value: object) -> int:
    return len(json.dumps(value))


# Lets an ``@entrypoint`` of LangGraph's functional API hold a conversation.


def as_chat_graph(graph: Any) -> ChatGraph:  # noqa: ANN401 - LangGraph's graphs have no common public type
    """Return a compiled ``StateGraph`` unchanged, or wrap an entrypoint as the only node of a new graph.

    Raises:
        CountermandError: The entrypoint does not take a text or messages, or takes ``previous``.
    """
    if hasattr(graph, "builder"):
        return graph
    input_from = _input_for(graph)
    # The checkpointer moves to the outer graph, whose thread is the conversation.
    entrypoint = graph.copy({"checkpointer": None})

    async def agent(state: MessagesState) -> dict[str, Any]:
        result: Any = await entrypoint.ainvoke(input_from(state))
        return {"messages": _as_messages(result)}

    builder = StateGraph(MessagesState, context_schema=graph.context_schema)
    return builder.add_node(agent).add_edge(START, "agent").compile(graph.checkpointer, store=graph.store)


def _as_messages(result: object) -> object:
    """Convert what an entrypoint has returned to an update of ``messages``: one message, or a list of them."""
    if isinstance(result, dict):
        values = cast("dict[str, object]", result)
        if "messages" in values:
            return values["messages"]
        return AIMessage(f"{values}")
    if isinstance(result, str):
        return AIMessage(result)
    return result or []


def _input_for(graph: Any) -> Callable[[MessagesState], object]:  # noqa: ANN401 - as above
    """Return a function that converts the state to what the entrypoint's first parameter is annotated with."""
    # An entrypoint is a graph whose only node runs the decorated function.
    node = next(iter(graph.nodes.values())).bound
    function = node.func or node.afunc
    parameter, *injected = signature_of(function).parameters
    if "previous" in injected:
        raise CountermandError(
            "a served entrypoint does not get 'previous': take the conversation as list[AnyMessage], or serve a "
            "StateGraph"
        )
    hint = get_type_hints(function).get(parameter)
    kind = get_origin(hint) or hint

    if hint is str:
        return lambda state: state["messages"][-1].text
    if kind in (list, Sequence) and get_args(hint) != (str,):
        return lambda state: [*state["messages"]]
    if kind is dict or (is_typeddict(hint) and "messages" in get_type_hints(hint)):
        return dict  # The entrypoint gets a copy of the whole state.
    raise CountermandError(
        f"to hold a conversation, the entrypoint must take {parameter!r} as str, list[AnyMessage] or MessagesState"
    )
