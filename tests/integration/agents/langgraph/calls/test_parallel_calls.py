"""The calls of one message keep the order that their tools declare, although LangGraph starts them all at once."""

import asyncio
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import permutations
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, wrap_tool_call
from langchain_core.messages import ToolMessage
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from countermand import (
    Call,
    Countermand,
    Policy,
    SagaRolledBack,
    ToolRefused,
    compensable,
    irreversible,
    read_only,
)
from tests.support.own_graphs import GO, THREAD, Scripted, chain


@read_only
def look() -> None:
    """Read the order."""


class Shop:
    """A provider that notes when each call begins and ends. It refuses everything that is ``bad``."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.held: set[str] = set()

        def release(call: Call) -> None:
            self.held.discard(call.args["what"])

        @compensable(undo=release)
        def pay(what: str) -> None:
            self._serve("pay", what)

        @compensable(undo=release, after=("pay",))
        def ship(what: str) -> None:
            self._serve("ship", what)

        @irreversible(approval="never")
        def announce(what: str) -> None:
            self._serve("announce", what)

        self.tools = [pay, ship, announce]

    def _serve(self, tool: str, what: str) -> None:
        self.events.append(f"{tool} begins")
        if what == "bad":
            raise ToolException("it is refused")
        self.held.add(what)
        self.events.append(f"{tool} ends")

    def agent(self, calls: Sequence[str], **options: Any) -> Any:
        """An agent that makes these calls in its second message, since a first one is the simplest case."""
        return create_agent(Scripted(script=["look:", " ".join(calls)]), [look, *self.tools], **options)


async def run(agent: Any, style: str) -> None:
    """Run an agent in its sync or its async way, which start the calls of a message differently."""
    with suppress(SagaRolledBack):
        await (agent.ainvoke(GO) if style == "async" else asyncio.to_thread(agent.invoke, GO))


@pytest.mark.parametrize("style", ["sync", "async"])
@pytest.mark.parametrize("calls", [*permutations(["pay:a", "ship:b", "announce:c"])], ids=" ".join)
async def test_a_call_begins_when_those_that_it_needs_have_ended(
    sagas: Countermand, calls: Sequence[str], style: str
) -> None:
    shop = Shop()

    await run(sagas.wrap(shop.agent(calls)), style)

    assert shop.events == [f"{tool} {event}" for tool in ("pay", "ship", "announce") for event in ("begins", "ends")]
    assert shop.held == {"a", "b", "c"}


@pytest.mark.parametrize("style", ["sync", "async"])
@pytest.mark.parametrize("follower", ["ship", "announce"])
async def test_a_call_is_not_made_after_the_failure_of_one_that_it_needs(
    sagas: Countermand, follower: str, style: str
) -> None:
    shop = Shop()

    await run(sagas.wrap(shop.agent([f"{follower}:b", "pay:bad"])), style)

    assert (shop.events, shop.held) == (["pay begins"], set())


@pytest.mark.parametrize(("decision", "held"), [("approve", {"a", "b"}), ("reject", set[str]())])
async def test_a_call_waits_for_the_approval_of_one_that_it_needs(
    sagas: Countermand, decision: str, held: set[str]
) -> None:
    shop = Shop()
    graph = shop.agent(["ship:b", "pay:a"], checkpointer=InMemorySaver())
    agent = sagas.wrap(graph, policy=Policy(approvals={"pay": "always"}))

    (question,) = (await agent.ainvoke(GO, THREAD))["__interrupt__"]
    assert shop.events == []
    with suppress(SagaRolledBack):
        await agent.ainvoke(Command(resume={question.id: {"decisions": [{"type": decision}]}}), THREAD)

    assert shop.held == held
    assert shop.events == (["pay begins", "pay ends", "ship begins", "ship ends"] if held else [])


@pytest.mark.parametrize("follower", ["ship", "announce"])
def test_a_call_is_not_made_if_a_reviewer_has_rejected_one_that_it_needs(sagas: Countermand, follower: str) -> None:
    shop = Shop()
    review = HumanInTheLoopMiddleware({"pay": True})
    agent = sagas.wrap(shop.agent(["pay:a", f"{follower}:b"], middleware=[review], checkpointer=InMemorySaver()))

    agent.invoke(GO, THREAD)
    with suppress(SagaRolledBack):
        agent.invoke(Command(resume={"decisions": [{"type": "reject"}]}), THREAD)

    assert shop.events == []


@pytest.mark.parametrize("follower", ["ship", "announce"])
def test_a_node_that_makes_one_call_after_the_other_can_not_make_them_in_the_wrong_order(
    sagas: Countermand, follower: str
) -> None:
    shop = Shop()
    tools = {tool.name: tool for tool in shop.tools}

    def ask(state: Any) -> Any:
        return {"messages": Scripted(script=[f"{follower}:b pay:a"]).invoke(state["messages"])}

    def act(state: Any) -> Any:
        return {"messages": [tools[call["name"]].invoke(call) for call in state["messages"][-1].tool_calls]}

    with suppress(SagaRolledBack, ToolRefused):
        sagas.wrap(chain(ask, act)).invoke(GO)

    assert f"{follower} begins" not in shop.events
    assert shop.held == set()


async def test_a_call_is_not_made_if_a_middleware_has_blocked_one_that_it_needs(sagas: Countermand) -> None:
    @wrap_tool_call
    async def block_payments(request: Any, handler: Any) -> Any:
        if request.tool_call["name"] == "pay":
            return ToolMessage("blocked", tool_call_id=request.tool_call["id"])
        return await handler(request)

    shop = Shop()

    await run(sagas.wrap(shop.agent(["ship:b", "pay:a"], middleware=[block_payments])), "async")

    assert shop.events == []


@pytest.mark.nightly
def test_an_irreversible_call_waits_for_a_sibling_that_a_middleware_checks_slowly(sagas: Countermand) -> None:
    shop = Shop()
    has_returned = threading.Event()

    @wrap_tool_call
    def guardrail(request: Any, handler: Any) -> Any:
        name = request.tool_call["name"]
        if name == "pay":
            # As long as a model may take to check the call.
            has_returned.wait(5)
        answer = handler(request)
        if name == "announce":
            has_returned.set()
        return answer

    sagas.wrap(shop.agent(["pay:a", "announce:b"], middleware=[guardrail])).invoke(GO)

    assert shop.events == ["pay begins", "pay ends", "announce begins", "announce ends"]


def test_a_returned_refusal_stops_the_next_call_of_a_hand_written_node(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None, refusals=[lambda call: call.result == "declined"])
    def pay(what: str) -> str:
        return what

    shop = Shop()
    tools = {"pay": pay, "ship": shop.tools[1]}

    def think(state: Any) -> Any:
        return {"messages": [Scripted(script=["pay:declined ship:lamp"]).invoke(state["messages"])]}

    def act(state: Any) -> Any:
        calls = state["messages"][-1].tool_calls
        for call in calls:
            with suppress(ToolRefused):
                tools[call["name"]].invoke(call["args"])
        return {"messages": [ToolMessage("tried", tool_call_id=call["id"]) for call in calls]}

    sagas.wrap(chain(think, act, think), rollback="on_error").invoke(GO)

    assert shop.events == []
