"""The middleware for sagas over several messages: the model says when one is complete."""

from collections.abc import Callable
from datetime import datetime
from typing import Annotated, Any, NotRequired, cast

from langchain.agents.middleware.types import OmitFromInput
from langchain_core.tools import tool
from langgraph.runtime import Runtime
from typing_extensions import TypedDict, override

from countermand.application.calls.scope import CallScope
from countermand.application.calls.transaction import Terms, Transaction
from countermand.application.graphs.middleware import SagaMiddleware
from countermand.tools.langchain.saga_tool import current_scope


def _transaction() -> Transaction:
    return cast("CallScope", current_scope()).transaction


@tool
def commit_transaction() -> str:
    """Make everything final that tools have changed, also in earlier messages. Call it once the user wants no more.

    Until then nothing is final, and everything is undone if the user stops replying: say so in your answers.
    """
    _transaction().keep_open = None
    if not _transaction().ledger.entries:
        return "Nothing is open. What was rolled back earlier stays undone: do it again if the user wants it."
    return "It commits when you have answered."


@tool
def abort_transaction(reason: str) -> str:
    """Undo everything that is not final yet, also from earlier messages."""
    _transaction().aborted = reason or "the agent aborted it"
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
    def after_agent(self, state: Any, runtime: Runtime[Any]) -> dict[str, Any]:
        return {"open_until": _transaction().next_deadline()}
