"""Countermand's own tools for any graph: to commit or abort its saga."""

from datetime import datetime
from typing import Annotated, Any, NotRequired, override

from langchain.agents.middleware.types import AgentMiddleware, AgentState, OmitFromInput
from langchain_core.messages import AIMessage, BaseMessage, RemoveMessage, ToolMessage
from langchain_core.tools import tool
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.runtime import Runtime

from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.client.loop_bridge import SyncCaller
from countermand.saga.model.errors import NoTransaction
from countermand.saga.model.masking import masked
from countermand.saga.model.types import EffectKind
from countermand.tools.adapters.saga_tool import DECLARED, current_scope

# The middleware for sagas over several messages: the model says when one is complete.


def _transaction() -> Transaction:
    scope = current_scope()
    if not isinstance(scope, CallScope):
        raise NoTransaction(commit_transaction.name)
    return scope.transaction


def _save(transaction: Transaction) -> None:
    """Send the model's decision to the saga now. After a crash, the tool's node would not run again."""
    SyncCaller(transaction.engine.submit, lambda _: transaction.save()).wait()


@tool
def commit_transaction() -> str:
    """Make everything final that tools have changed, also in earlier messages. Call it once the user wants no more.

    Until then nothing is final, and everything is undone if the user stops replying: say so in your answers.
    """
    transaction = _transaction()
    # This raises if the run acts for another principal than the saga's, who must not commit it.
    transaction.apply_options()
    transaction.run_state.requested_outcome.request_commit()
    _save(transaction)
    if not transaction.calls.rows:
        return "Nothing is open. What was rolled back earlier stays undone: do it again if the user wants it."
    return "It commits when you have answered."


@tool
def abort_transaction(reason: str) -> str:
    """Undo everything that is not final yet, also from earlier messages."""
    transaction = _transaction()
    transaction.run_state.requested_outcome.abort(masked(reason) or "the agent aborted it")
    _save(transaction)
    if not transaction.calls.effects():
        return "Nothing is open. What was committed earlier stays in effect. Call no more tools."
    return "It is undone when you have answered. Call no more tools."


# These two count as declared reads. Otherwise a rollback would name them as tools whose effects it could not undo.
commit_transaction.metadata = {DECLARED: EffectKind.READ.value}
abort_transaction.metadata = {DECLARED: EffectKind.READ.value}


class _KeepOpenState(AgentState[Any]):
    open_until: NotRequired[Annotated[datetime | None, OmitFromInput]]


class KeepOpenMiddleware(AgentMiddleware[Any, Any, Any]):
    """Lets the model of an agent that is wrapped with ``keep_open`` decide when its saga ends.

    It adds the tools ``commit_transaction`` and ``abort_transaction``, which another graph can take from ``tools``. It
    also adds ``open_until`` to the agent's output: a time, or None if nothing waits.

    Example::

        agent = create_agent(model, [book_flight], middleware=[KeepOpenMiddleware()], checkpointer=InMemorySaver())
        agent = sagas.wrap(agent, keep_open=timedelta(minutes=15))
    """

    state_schema = _KeepOpenState
    tools = (commit_transaction, abort_transaction)

    @override
    def before_model(self, state: Any, runtime: Runtime[Any]) -> dict[str, Any] | None:
        """Move the messages that came while a call was pending behind its answer, as model providers require."""
        ordered: list[BaseMessage] = []
        # Where the next answer to the last calls belongs; 0 until a message has calls.
        next_answer = 0
        for message in state["messages"]:
            if isinstance(message, ToolMessage) and next_answer:
                ordered.insert(next_answer, message)
                next_answer += 1
            else:
                ordered.append(message)
                if isinstance(message, AIMessage) and message.tool_calls:
                    next_answer = len(ordered)
        if ordered == state["messages"]:
            return None
        return {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), *ordered]}

    @override
    def after_agent(self, state: Any, runtime: Runtime[Any]) -> dict[str, Any]:
        return {"open_until": _transaction().next_deadline()}


def takes_while_pending(graph: AnyGraph, given: object) -> bool:
    """Whether a new message can join a run that waits for a pending call, that is one whose result comes later.

    The message then arrives as an update of the resumed run, and so would bypass a ``before_agent`` hook, such as a
    filter of the user's input.
    """
    # Only the middleware puts the message behind the answer of the pending call.
    has_middleware = f"{KeepOpenMiddleware.__name__}.before_model" in graph.nodes
    has_input_hook = any(node.endswith(".before_agent") for node in graph.nodes)
    has_only_messages = isinstance(given, dict) and given.keys() == {"messages"}
    return has_middleware and has_only_messages and not has_input_hook
