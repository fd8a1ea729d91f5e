"""A replay asks no provider, and still stops or refuses a call as its recorded lookups have."""

from typing import Any

import pytest
from langchain_core.runnables import RunnableLambda
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.prebuilt import ToolNode

from countermand import (
    Call,
    Countermand,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    ToolRefused,
    compensable,
    restorable,
)
from countermand.testing.replay.run import replay_bundle
from tests.integration.testing.replay.recording import ALL, recorded
from tests.support.own_graphs import Desk, asks, chain


def known_price(call: Call) -> Money:
    if call.args["room_id"] != "single":
        raise ToolRefused("no such room")
    return Money(amount=1, currency="eur")


def high_price(_call: Call) -> Money:
    return Money(amount=60, currency="eur")


def is_own(call: Call) -> bool:
    return {"single": True, "suite": False}[call.args["room_id"]]


@pytest.mark.parametrize(
    ("second", "options"),
    [
        pytest.param("attic", {"price": "free"}, id="its object does not exist"),
        pytest.param("suite", {"price": known_price, "alternatives": []}, id="it has no price"),
        pytest.param("suite", {"price": high_price, "alternatives": []}, id="it exceeds a limit"),
        pytest.param("suite", {"price": "free", "owns": is_own}, id="its id is another's"),
        pytest.param("attic", {"price": "free", "owns": is_own}, id="its owner's check raises"),
    ],
)
async def test_a_call_that_was_stopped_before_its_step_is_replayed(
    sagas: Countermand, second: str, options: dict[str, Any]
) -> None:
    rooms = {"single": "free", "suite": "free"}
    requests: list[str] = []

    def read(call: Call) -> str | None:
        requests.append("read")
        return rooms.get(call.args["room_id"])

    def write(room_id: str, value: str) -> None:
        requests.append(value)
        rooms[room_id] = value

    @restorable(
        read=read,
        write=lambda call: write(call.args["room_id"], call.value),
        sets=lambda _: "booked",
        locks="room:{args.room_id}",
        **options,
    )
    def book(room_id: str) -> None:
        """Book a room."""
        write(room_id, "booked")

    def asking_for(room_id: str) -> object:
        def ask(_state: object) -> object:
            return {"messages": [asks("book", room_id=room_id)]}

        return ask

    # LangGraph's tutorial for customer support gives its tool nodes a fallback.
    tool_node: Any = ToolNode([book])
    tools = tool_node.with_fallbacks([RunnableLambda[Any, Any](lambda _: {})])
    graph = sagas.wrap(
        chain(asking_for("single"), tools, asking_for(second), tools, checkpointer=InMemorySaver()),
        policy=Policy(limits=Limits(saga=Limit(money=Money(amount=100, currency="eur")))),
        principal=lambda _: Principal(user="ada"),
    )
    path = await recorded(sagas, graph, "Two rooms")
    assert [request for request in requests if request != "read"] == ["booked", "free"]
    requests.clear()

    replay_bundle(graph, path, ending="compensated", recorded=ALL)

    assert requests == []


@pytest.mark.parametrize("declared", [{}, {"refusals": ()}], ids=["only a lookup", "with refusals"])
@pytest.mark.parametrize("kind", ["restorable", "compensable"])
@pytest.mark.parametrize(("after", "ending"), [([], "compensated"), (["assign:double"], "committed")])
async def test_a_call_that_its_lookup_has_refused_is_refused_again(
    sagas: Countermand, kind: str, declared: dict[str, Any], after: list[str], ending: str
) -> None:
    rooms = {"single": "free", "double": "free", "suite": "free"}
    requests: list[str] = []

    def read(call: Call) -> str:
        requests.append("read")
        return rooms[call.args["what"]]

    def write(room: str, value: str) -> None:
        requests.append(value)
        rooms[room] = value

    def assign(what: str, idempotency_key: str) -> str:  # noqa: ARG001 - for the probe by key
        """Assign a room."""
        if what == "suite":
            requests.append("declined")
            return "That one is being painted."
        write(what, "taken")
        return "It is yours."

    options: dict[str, Any] = {"lands_within": 0, "locks": "room:{args.what}", "alternatives": ["what"], **declared}
    if kind == "restorable":
        declare = restorable(
            read=read, write=lambda call: write(call.args["what"], call.value), sets=lambda _: "taken", **options
        )
    else:
        declare = compensable(
            undo=lambda call: write(call.args["what"], "free"),
            probe=lambda call: read(call) == "taken",
            probe_by="key",
            **options,
        )
    agent = Desk().agent("assign:single", "assign:suite", *after, tools=[declare(assign)], checkpointer=InMemorySaver())
    graph = sagas.wrap(agent)
    path = await recorded(sagas, graph, "Two rooms")
    assert [room for room, value in rooms.items() if value == "taken"] == (["single", "double"] if after else [])
    requests.clear()

    replay_bundle(graph, path, ending=ending, recorded=ALL)

    assert requests == []
