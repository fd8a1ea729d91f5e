"""A call belongs to its branch, even if a parallel branch makes one that looks the same."""

import threading
from contextlib import suppress
from contextvars import ContextVar
from typing import Annotated, Any

import pytest
from langchain_core.tools import InjectedToolArg, ToolException, tool
from langgraph.config import get_config
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import RetryPolicy, Send
from pydantic import TypeAdapter

from countermand import Countermand, SagaRolledBack, compensable
from countermand.tools.adapters.saga_tool import SCOPE
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, Desk, chain

AT_ONCE = RetryPolicy(initial_interval=0, jitter=False)
PASSENGERS: Any = [{"messages": [name]} for name in ("Ada", "Bob")]


def by_sends(serve: Any) -> Any:
    builder: Any = StateGraph(MessagesState).add_node("serve", serve, retry_policy=AT_ONCE)
    return builder.add_conditional_edges(START, lambda _: [Send("serve", "Ada"), Send("serve", "Bob")]).compile()


def by_tasks(serve: Any) -> Any:
    def node(_state: object) -> None:
        for future in [task(retry_policy=AT_ONCE)(serve)(name) for name in ("Bob", "Ada")]:
            future.result()

    return chain(node)


def by_subgraphs(serve: Any) -> Any:
    subgraph = chain(lambda state: serve(state["messages"][0].text), retry_policy=AT_ONCE)
    return chain(lambda _: subgraph.batch(PASSENGERS) and None)


@pytest.mark.parametrize("fan_out", [by_sends, by_tasks, by_subgraphs])
def test_a_branch_does_not_take_the_call_of_one_that_is_retried(sagas: Countermand, desk: Desk, fan_out: Any) -> None:
    # No argument tells the two calls apart.
    passenger = ContextVar[str]("passenger")
    ada_is_retried = threading.Event()
    bob_has_booked = threading.Event()

    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    def book_seat() -> dict[str, int]:
        """Book a seat."""
        return desk.reserve(passenger.get())

    def serve(name: str) -> None:
        passenger.set(name)
        if name == "Bob":
            assert ada_is_retried.wait(60)
            book_seat()
            bob_has_booked.set()
        elif not desk.made:
            raise ConnectionError(book_seat())
        else:
            ada_is_retried.set()
            assert bob_has_booked.wait(60)
            book_seat()

    sagas.wrap(fan_out(serve)).invoke(GO)

    assert desk.made == desk.booked == ["Ada", "Bob"]


def with_injected_argument(desk: Desk) -> Any:
    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    @tool
    def book_for(what: Annotated[str, InjectedToolArg]) -> dict[str, int]:
        """Book what the application injects."""
        return desk.reserve(what)

    return book_for


def test_injected_arguments_tell_the_calls_of_a_retry_apart(sagas: Countermand, desk: Desk) -> None:
    book = with_injected_argument(desk)

    def node(_state: object) -> None:
        if not desk.made:
            raise ConnectionError(book.invoke({"what": "Ada"}))
        for name in ("Bob", "Ada"):
            book.invoke({"what": name})

    sagas.wrap(chain(node, retry_policy=AT_ONCE)).invoke(GO)

    assert desk.made == desk.booked == ["Ada", "Bob"]


def test_a_call_with_another_injected_argument_does_not_replace_a_refused_one(sagas: Countermand, desk: Desk) -> None:
    book = with_injected_argument(desk)

    def node(_state: object) -> None:
        for what in ("car", "seat"):
            with suppress(ToolException):
                book.invoke({"what": what})

    with pytest.raises(SagaRolledBack, match="no cars"):
        sagas.wrap(chain(node)).invoke(GO)

    assert (desk.made, desk.booked) == (["seat"], [])


def test_serializing_a_config_does_not_walk_the_tasks_that_other_branches_change(sagas: Countermand) -> None:
    """LangChain dumps the config of each tool that takes a ``ToolRuntime``."""

    def node(_state: object) -> None:
        scope = get_config().get("configurable", {})[SCOPE]
        assert TypeAdapter[Any](Any).dump_python(scope) is scope

    sagas.wrap(chain(node)).invoke(GO)
