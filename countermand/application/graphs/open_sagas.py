# pyright: reportMissingTypeStubs=false
"""The middleware for sagas over several messages: the model says when one is complete."""

from collections.abc import Callable
from datetime import datetime
from typing import Annotated, Any, NotRequired, cast

from langchain.agents.middleware.types import OmitFromInput
from langchain_core.messages import AIMessage, BaseMessage, RemoveMessage, ToolMessage
from langchain_core.tools import tool
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.runtime import Runtime
from typing_extensions import TypedDict, override

from countermand.application.calls.scope import CallScope
from countermand.application.calls.transaction import Terms, Transaction
from countermand.application.engine.waiting import Mode, run_sync
from countermand.application.graphs.middleware import SagaMiddleware
from countermand.application.graphs.notices import Graph
from countermand.saga.model.masking import masked
from countermand.tools.langchain.saga_tool import current_scope


def _transaction() -> Transaction:
    return cast("CallScope", current_scope()).transaction


@tool
def commit_transaction() -> str:
    """Make everything final that tools have changed, also in earlier messages. Call it once the user wants no more.

    Until then nothing is final, and everything is undone if the user stops replying: say so in your answers.
    """
    transaction = _transaction()
    transaction.apply_terms()
    transaction.ledger.decision.commit = True
    run_sync(transaction.save(Mode.SYNC))
    if not transaction.ledger.entries:
        return "Nothing is open. What was rolled back earlier stays undone: do it again if the user wants it."
    return "It commits when you have answered."


@tool
def abort_transaction(reason: str) -> str:
    """Undo everything that is not final yet, also from earlier messages."""
    transaction = _transaction()
    transaction.ledger.decision.abort_reason = masked(reason) or "the agent aborted it"
    run_sync(transaction.save(Mode.SYNC))
    return "It is undone when you have answered. Call no more tools."


class OpenSagaMiddleware(SagaMiddleware):
    """Adds the two tools, and ``open_until`` to the agent's output: a time, or None if nothing waits."""

    def __init__(self, begin: Callable[[Terms], Transaction], terms: Terms) -> None:
        super().__init__(begin, terms)
        self.tools = [commit_transaction, abort_transaction]
        fields = {
            **self.state_schema.__annotations__,
            "open_until": NotRequired[Annotated[datetime | None, OmitFromInput]],
        }
        self.state_schema = cast("Any", TypedDict)("OpenSaga", fields)

    @override
    def before_model(self, state: Any, runtime: Runtime[Any]) -> dict[str, Any] | None:
        """Move the messages that came while a call was pending behind its answer, as model providers require."""
        ordered: list[BaseMessage] = []
        next_answer = 0
        for message in state["messages"]:
            if isinstance(message, ToolMessage) and next_answer:
                ordered.insert(next_answer, message)
                next_answer += 1
            else:
                ordered.append(message)
                next_answer = len(ordered) if isinstance(message, AIMessage) and message.tool_calls else next_answer
        return None if ordered == state["messages"] else {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), *ordered]}

    @override
    def after_agent(self, state: Any, runtime: Runtime[Any]) -> dict[str, Any]:
        return {"open_until": _transaction().next_deadline()}


def takes_while_pending(graph: Graph, given: object) -> bool:
    """Whether new input can join an interrupted run. It must not bypass a ``before_agent`` hook, such as a filter."""
    return (
        f"{OpenSagaMiddleware.__name__}.before_model" in graph.nodes
        and not any(node.endswith(".before_agent") for node in graph.nodes)
        and isinstance(given, dict)
        and given.keys() == {"messages"}
    )
