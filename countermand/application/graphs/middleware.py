# pyright: reportMissingTypeStubs=false, reportUnknownVariableType=false
"""The middleware that makes each run of an agent a saga."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Annotated, Any, NotRequired, cast

from langchain.agents.middleware import AgentMiddleware
from langchain.agents.middleware.types import ModelRequest, ModelResponse, PrivateStateAttr, ToolCallRequest
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.channels import UntrackedValue
from langgraph.runtime import get_runtime
from langgraph.types import Command
from typing_extensions import TypedDict, override

from countermand.application.calls.scope import CallScope
from countermand.application.calls.transaction import PrincipalSource, Terms, Transaction
from countermand.application.graphs.notices import Graph
from countermand.tools.langchain.saga_tool import SagaTool, current_scope
from countermand.tools.refusals import is_refusal

_CHANNEL = "countermand"
_Answer = ToolMessage | Command[Any]


class Marker(UntrackedValue[None]):
    """A channel that is never written, by which a compiled graph shows that it has the middleware."""

    terms: Terms
    begin: Callable[[Terms], Transaction]


def marker_of(graph: Graph) -> Marker | None:
    """The marker of the graph's middleware, if it has one."""
    channel = graph.channels.get(_CHANNEL)
    return channel if isinstance(channel, Marker) else None


def marker_within(graph: Graph) -> Marker | None:
    """The graph's marker, or else the first one of its subgraphs."""
    subgraphs = (sub for _, sub in cast("Any", graph).get_subgraphs(recurse=True) if hasattr(sub, "channels"))
    return marker_of(graph) or next(filter(None, map(marker_of, subgraphs)), None)


class SagaMiddleware(AgentMiddleware[Any, Any, Any]):
    """Marks its agent, and shows refusals to the model.

    It has no ``after_agent`` hook: that does not run when the agent raises, and other hooks can fail or jump after it.
    So it adds no node, and the agent's streams, checkpoints and recursion limit stay as they were.
    """

    def __init__(self, begin: Callable[[Terms], Transaction], terms: Terms) -> None:
        marker, self._principal = Marker(type(None)), terms.principal
        marker.begin, marker.terms = begin, terms
        fields = {_CHANNEL: NotRequired[Annotated[None, marker, PrivateStateAttr]]}
        self.state_schema = cast("Any", TypedDict)("SagaMarker", fields)

    @override
    def wrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], ModelResponse[Any]]
    ) -> ModelResponse[Any]:
        _note_blocked_calls(request)
        return handler(request)

    @override
    async def awrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], Awaitable[ModelResponse[Any]]]
    ) -> ModelResponse[Any]:
        _note_blocked_calls(request)
        return await handler(request)

    @override
    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], _Answer]) -> _Answer:
        _check_principal(self._principal, request)
        try:
            return handler(request)
        except Exception as error:
            if message := _as_message(request, error):
                return message
            raise

    @override
    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[_Answer]]
    ) -> _Answer:
        _check_principal(self._principal, request)
        try:
            return await handler(request)
        except Exception as error:
            if message := _as_message(request, error):
                return message
            raise


def _check_principal(own: PrincipalSource | None, request: ToolCallRequest) -> None:
    """An agent must not act in another user's saga, as it would in a worker that was started within that saga."""
    scope = current_scope() if own and isinstance(request.tool, SagaTool) else None
    if own and isinstance(scope, CallScope) and own is not scope.transaction.terms.principal:
        # Without a context of its own, it acts for the saga's principal.
        with suppress(AttributeError, LookupError, TypeError):
            scope.transaction.apply_terms()
            scope.transaction.check_principal(own(get_runtime()) if callable(own) else own)


def _note_blocked_calls(request: ModelRequest[Any]) -> None:
    errors: dict[str | None, ToolMessage] = {}
    message = None
    for message in reversed(request.state["messages"]):
        if not isinstance(message, ToolMessage):
            break
        if message.status == "error":
            errors[message.tool_call_id] = message
    if errors and isinstance(message, AIMessage) and isinstance(scope := current_scope(), CallScope):
        declared: dict[str, SagaTool] = {tool.name: tool for tool in request.tools if isinstance(tool, SagaTool)}
        for call in message.tool_calls:
            if call["id"] in errors and call["name"] in declared:
                scope.note_blocked(declared[call["name"]], call, errors[call["id"]])


def _as_message(request: ToolCallRequest, error: Exception) -> ToolMessage | None:
    if not (isinstance(request.tool, SagaTool) and is_refusal(error, request.tool.definition.refusals)):
        return None
    return ToolMessage(str(error), name=request.tool.name, tool_call_id=request.tool_call["id"], status="error")
