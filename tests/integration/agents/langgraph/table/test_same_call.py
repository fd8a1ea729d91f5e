"""What a call consists of besides the model's arguments: its key, its defaults, and the state that it reads."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any

import pytest
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ModelCallLimitMiddleware
from langchain.tools import ToolRuntime
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph, add_messages
from langgraph.prebuilt import InjectedState, ToolNode
from langgraph.types import Command
from pydantic import BaseModel, Field

from countermand import Call, Countermand, CountermandError, SagaRolledBack, SagaState, compensable, irreversible
from countermand.tools import ToolDeclarationError
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, answering

APPROVE = {"decisions": [{"type": "approve"}]}
LAMP: Any = {**GO, "cart": "lamp"}


class Shop(AgentState[None]):
    cart: str


def checkout_at(desk: Desk, **options: Any) -> Any:
    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES | options)
    @tool
    def checkout(runtime: ToolRuntime[None, Shop]) -> dict[str, int]:
        """Order the cart."""
        return desk.reserve(runtime.state["cart"])

    return checkout


@pytest.mark.real_temporal
def test_a_result_is_not_reused_for_another_state(sagas: Countermand, desk: Desk) -> None:
    tools = [checkout_at(desk), Desk(approval="always").book]
    model = Scripted(script=["checkout:", "book:receipt"])
    agent: Any = sagas.wrap(create_agent(model, tools, state_schema=Shop, checkpointer=InMemorySaver()))
    agent.invoke(LAMP, THREAD)
    edited = agent.update_state([*agent.get_state_history(THREAD)][-2].config, {"cart": "sofa"})

    with pytest.raises(CountermandError, match="'cart' in the graph's state has changed"):
        agent.invoke(None, edited)

    assert (desk.made, desk.booked) == (["lamp"], [])


@pytest.mark.parametrize("through", ["runtime", "state", "field"])
def test_an_approval_is_not_used_for_another_state(sagas: Countermand, desk: Desk, through: str) -> None:
    def whole(state: Annotated[dict[str, Any], InjectedState]) -> dict[str, int]:
        return desk.reserve(state["cart"])

    def part(cart: Annotated[str, InjectedState("cart")]) -> dict[str, int]:
        return desk.reserve(cart)

    checkout = checkout_at(desk, approval="always")
    if function := {"state": whole, "field": part}.get(through):
        checkout = compensable(undo=lambda call: desk.cancel(call.result), approval="always", refusals=())(
            tool("checkout", description="Order.")(function)
        )

    def ask_model(state: Shop) -> dict[str, object]:
        return {"messages": [Scripted(script=["checkout:"]).invoke(state["messages"])]}

    builder: Any = StateGraph(Shop)
    builder.add_sequence([ask_model, ToolNode([checkout])]).add_edge(START, "ask_model")
    graph = sagas.wrap(builder.compile(checkpointer=InMemorySaver()))
    graph.invoke(LAMP, THREAD)

    with pytest.raises(CountermandError, match="'cart' in the graph's state has changed"):
        graph.invoke(Command(resume=APPROVE, update={"cart": "yacht"}), THREAD)

    assert desk.made == []


class TimedModel(BaseModel):
    messages: Annotated[list[Any], add_messages]
    opened: datetime = Field(default_factory=datetime.now)


@dataclass
class TimedData:
    messages: Annotated[list[Any], add_messages]
    opened: datetime = field(default_factory=datetime.now)


@pytest.mark.parametrize("schema", [TimedModel, TimedData])
@pytest.mark.parametrize("through", ["opened", None])
@pytest.mark.parametrize("is_set", [False, True])
@pytest.mark.parametrize("has_own_node", [False, True])
def test_a_generated_default_is_no_change_of_the_state(sagas, desk, schema, through, *, is_set, has_own_node):
    @compensable(undo=lambda call: desk.cancel(call.result), approval="always", **RAISES)
    @tool(description="Order.")
    def checkout(state: Annotated[Any, InjectedState(through)]) -> dict[str, int]:  # noqa: ARG001
        return desk.reserve("lamp")

    def ask_model(state):
        return {"messages": [Scripted(script=["checkout:"]).invoke(state.messages)]}

    def call_tools(state):
        return ToolNode([checkout]).invoke(state)

    builder: Any = StateGraph(schema)
    builder.add_sequence([ask_model, call_tools if has_own_node else ToolNode([checkout])]).add_edge(START, "ask_model")
    graph = sagas.wrap(builder.compile(checkpointer=InMemorySaver()))
    graph.invoke(GO, THREAD)

    if is_set:
        with pytest.raises(CountermandError, match="'opened' in the graph's state has changed"):
            graph.invoke(Command(resume=APPROVE, update={"opened": datetime.now(UTC)}), THREAD)
    else:
        graph.invoke(Command(resume=APPROVE), THREAD)

    assert desk.booked == ([] if is_set else ["lamp"])


class CartModel(BaseModel):
    messages: Annotated[list[Any], add_messages]
    cart: list[str] = Field(default_factory=list[str])


@pytest.mark.parametrize("added", [(["lamp"], ["yacht"]), ([], ["yacht"]), (["lamp"], [])], ids=str)
def test_a_default_that_its_node_changes_is_part_of_the_call(sagas, desk, added):
    @compensable(undo=lambda call: desk.cancel(call.result), approval="always", **RAISES)
    @tool(description="Order.")
    def checkout(cart: Annotated[Any, InjectedState("cart")]) -> dict[str, int]:
        return desk.reserve(str(cart))

    def ask_model(state):
        return {"messages": [Scripted(script=["checkout:"]).invoke(state.messages)]}

    def call_tools(state):
        state.cart.extend(next(executions))
        return ToolNode([checkout]).invoke(state)

    executions = iter(added)
    builder: Any = StateGraph(CartModel).add_sequence([ask_model, call_tools]).add_edge(START, "ask_model")
    graph = sagas.wrap(builder.compile(checkpointer=InMemorySaver()))
    graph.invoke(GO, THREAD)

    with pytest.raises(CountermandError, match="'cart' in the graph's state has changed"):
        graph.invoke(Command(resume=APPROVE), THREAD)

    assert desk.made == []


def test_an_approval_is_not_used_for_a_state_with_a_new_field(sagas: Countermand, desk: Desk) -> None:
    tools = [checkout_at(desk, approval="always")]
    model = Scripted(script=["checkout:"])
    agent: Any = sagas.wrap(create_agent(model, tools, state_schema=Shop, checkpointer=InMemorySaver()))
    agent.invoke(GO, THREAD)

    with pytest.raises(CountermandError, match="'cart' in the graph's state has changed"):
        agent.invoke(Command(resume=APPROVE, update={"cart": "yacht"}), THREAD)

    assert desk.made == []


def test_an_approval_holds_for_the_same_state(sagas: Countermand, desk: Desk) -> None:
    # This middleware has a counter that no checkpoint keeps.
    options: Any = {"middleware": [ModelCallLimitMiddleware(run_limit=9)], "checkpointer": InMemorySaver()}
    tools = [checkout_at(desk, approval="always")]
    agent: Any = sagas.wrap(create_agent(Scripted(script=["checkout:"]), tools, state_schema=Shop, **options))
    agent.invoke(LAMP, THREAD)

    agent.invoke(Command(resume=APPROVE), THREAD)

    assert desk.booked == ["lamp"]


class Customer(BaseModel):
    groups: set[int]


def test_the_order_within_a_set_is_no_change_of_the_state(sagas: Countermand, desk: Desk) -> None:
    class WithCustomer(Shop):
        customer: Customer

    tools, (one, same) = [checkout_at(desk, approval="always")], (Customer(groups={*ids}) for ids in ([0, 8], [8, 0]))
    model = Scripted(script=["checkout:"])
    agent: Any = sagas.wrap(create_agent(model, tools, state_schema=WithCustomer, checkpointer=InMemorySaver()))
    agent.invoke({**LAMP, "customer": one}, THREAD)

    agent.invoke(Command(resume=APPROVE, update={"customer": same}), THREAD)

    assert (desk.booked, [*one.groups] == [*same.groups]) == (["lamp"], False)


def test_a_state_may_hold_what_is_not_data(sagas: Countermand, desk: Desk) -> None:
    class Connected(Shop):
        connection: Any

    agent: Any = sagas.wrap(create_agent(Scripted(script=["checkout:"]), [checkout_at(desk)], state_schema=Connected))

    agent.invoke({**LAMP, "connection": object()})

    assert desk.booked == ["lamp"]


def test_a_key_that_the_schema_leaves_out_is_filled(sagas: Countermand) -> None:
    meetings: dict[str, str] = {}

    class Meeting(BaseModel):
        what: str

    def cancel(call: Call) -> None:
        meetings.pop(call.key, None)

    @compensable(undo=cancel, undo_by="key")
    @tool(args_schema=Meeting)
    def schedule(what: str, idempotency_key: str = "") -> None:
        """Schedule a meeting."""
        meetings[idempotency_key] = what

    with pytest.raises(LookupError):
        sagas.wrap(create_agent(Scripted(script=["schedule:lunch", "!"]), [schedule])).invoke(GO)

    assert (meetings, [*schedule.args]) == ({}, ["what"])


MEETINGS: list[str] = []


def cancel_meeting(call: Call[str]) -> None:
    MEETINGS.remove(call.result)


@compensable(undo=cancel_meeting, alternatives=["what"], refusals=())
def schedule_in_zone(what: str, zone: str = "UTC") -> str:
    MEETINGS.append(f"{what} {zone}")
    return MEETINGS[-1]


def test_an_omitted_default_is_no_difference_from_a_rejected_call(sagas: Countermand) -> None:
    model = Scripted(script=["schedule_in_zone:lunch", "schedule_in_zone:dinner"])
    review: Any = HumanInTheLoopMiddleware({"schedule_in_zone": True})
    agent: Any = sagas.wrap(create_agent(model, [schedule_in_zone], middleware=[review], checkpointer=InMemorySaver()))
    agent.invoke(GO, THREAD)
    agent.invoke(answering(agent, Command(resume={"decisions": [{"type": "reject"}]})), THREAD)

    agent.invoke(answering(agent, Command(resume=APPROVE)), THREAD)

    assert MEETINGS == ["dinner UTC"]


def test_text_that_reports_a_failure_is_no_success(sagas: Countermand) -> None:
    @irreversible(approval="never", refusals=())
    def send_by_gmail() -> str:
        return "Failed to send email: 403"

    with pytest.raises(SagaRolledBack) as stopped, sagas.transaction():
        send_by_gmail()

    assert stopped.value.report.state is SagaState.NEEDS_ATTENTION


@pytest.mark.parametrize("kind", [Decimal, datetime | None])
def test_once_per_takes_no_value_with_several_spellings(kind: object) -> None:
    def refund(value: object) -> None:
        pass

    refund.__annotations__["value"] = kind

    with pytest.raises(ToolDeclarationError, match="once_per names 'value', whose equal values"):
        irreversible(once_per="{args.value}")(refund)
