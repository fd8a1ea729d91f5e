# The lambdas here have no annotations, and LangGraph is partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownLambdaType=false, reportUnknownArgumentType=false
"""A model that corrects its refused call keeps its work, and the report lists what was replaced."""

from contextlib import suppress
from typing import Annotated, Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import InjectedState
from langgraph.types import Command

from countermand import (
    Call,
    Countermand,
    Money,
    Policy,
    SagaReport,
    SagaRolledBack,
    ToolRefused,
    compensable,
    irreversible,
    restorable,
)
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, asks, says


def one_euro(_call: Call) -> Money:
    return Money(amount=100, currency="eur")


@pytest.mark.parametrize(
    ("script", "options", "booked"),
    [
        (["book:car", "book:van"], {}, ["van"]),
        (["book:car", "book:car", "book:van", "book:room"], {}, ["room", "van"]),
        (["book:car", "book:van book:room"], {}, ["room", "van"]),
        (["book:car", "look:around", "book:van"], {}, ["van"]),
        pytest.param(["book:room", "book:car", "book:van"], {}, [], id="an effect precedes the refusal"),
        pytest.param(["book:room book:car", "book:van"], {}, [], id="an effect is in the refusal's message"),
        pytest.param(["book:car", "insure:trip", "book:van"], {}, [], id="another write comes first"),
        pytest.param(["book:car book:van"], {}, [], id="the model has not read the refusal"),
        pytest.param(["book:car book:car", "book:van"], {}, [], id="one call for two refusals"),
        pytest.param(["book:car", "book:van"], {"price": one_euro}, [], id="a price"),
        pytest.param(["book:car", "book:van"], {"alternatives": ()}, [], id="declared as strict"),
        (["book:room", "book:car", "book:van"], {"alternatives": ["what"], "price": one_euro}, ["room", "van"]),
    ],
)
def test_the_first_write_corrects_a_refusal_that_its_model_has_read(
    sagas: Countermand, script: list[str], options: dict[str, Any], booked: list[str]
) -> None:
    desk = Desk(**options)

    def look(what: str) -> str:
        """Look at something."""
        return what

    @compensable(undo=lambda _: None)
    def insure(what: str) -> str:
        return what

    with suppress(SagaRolledBack):
        sagas.wrap(desk.agent(*script, tools=[look, insure])).invoke(GO)

    assert desk.booked == booked


def test_an_irreversible_call_corrects_nothing(sagas: Countermand, desk: Desk) -> None:
    @irreversible(approval="never")
    def send(what: str) -> object:
        return desk.reserve(what)

    sagas.wrap(create_agent(Scripted(script=["send:car", "send:van"]), [send])).invoke(GO)

    assert desk.made == []


def test_a_hand_written_tool_node_takes_a_correction(sagas: Countermand, desk: Desk) -> None:
    model = Scripted(script=["book:car", "book:van"])

    def call_tools(state: Any) -> Any:
        (call,) = state["messages"][-1].tool_calls
        try:
            answer = str(desk.book.invoke(call["args"]))
        except Exception as error:  # noqa: BLE001 - as such nodes do
            answer = str(error)
        return {"messages": [ToolMessage(answer, tool_call_id=call["id"])]}

    def call_model(state: MessagesState) -> dict[str, Any]:
        return {"messages": [model.invoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node("model", call_model).add_node("tools", call_tools)
    builder.add_conditional_edges("model", lambda state: "tools" if state["messages"][-1].tool_calls else "__end__")
    sagas.wrap(builder.add_edge(START, "model").add_edge("tools", "model").compile()).invoke(GO)

    assert desk.booked == ["van"]


@pytest.mark.real_temporal
def test_the_report_and_the_check_list_a_replacement(sagas: Countermand, desk: Desk) -> None:
    checked: list[SagaReport] = []
    agent = sagas.wrap(desk.agent("book:car", "book:van"), check=lambda _state, report: not checked.append(report))

    report = sagas.report(agent.invoke(GO))

    assert report is not None
    (replacement,) = report.replacements
    assert str(replacement) == "book(what='van') replaces book(what='car'), which was refused: no cars left"
    assert replacement.changed == ("what",)
    assert checked[0].replacements == sagas.report(report.id).replacements == report.replacements


@pytest.mark.parametrize(
    ("field", "options"),
    [
        ("reservation_id", {}),
        ("id", {}),
        ("reservation", {"ids": {"reservation": "reservation"}}),
    ],
)
@pytest.mark.parametrize(("second", "is_kept"), [("R1", True), ("#r-1", True), ("R2", False), ("-R1", False)])
def test_a_change_to_another_reservation_is_no_correction(
    sagas: Countermand, field: str, options: dict[str, Any], second: str, *, is_kept: bool
) -> None:
    moved: list[str] = []

    @compensable(undo=lambda _: moved.clear(), **options)
    def move(at: str, reservation_id: str = "", id: str = "", reservation: str = "") -> None:  # noqa: A002
        if at == "7pm":
            raise ToolRefused("use HH:MM")
        moved.append(reservation_id or id or reservation)

    model = says(asks("move", at="7pm", **{field: "R1"}), asks("move", at="19:00", **{field: second}), "Done.")
    with suppress(SagaRolledBack):
        sagas.wrap(create_agent(model, [move]), policy=Policy(check_ownership=False)).invoke(GO)

    assert moved == ([second] if is_kept else [])


@pytest.mark.parametrize(("second", "expected"), [("1A", {"1A": "Ada", "2B": ""}), ("2B", {"1A": "", "2B": ""})])
def test_an_update_of_another_object_is_no_correction(
    sagas: Countermand, second: str, expected: dict[str, str]
) -> None:
    seats = {"1A": {"name": ""}, "2B": {"name": ""}}

    @restorable(
        read=lambda call: seats[call.args["seat"]],
        write=lambda call: seats[call.args["seat"]].update(call.value),
        locks="seat:{args.seat}",
    )
    def assign(seat: str, name: str) -> None:
        if name.islower():
            raise ToolRefused("capitalize the name")
        seats[seat]["name"] = name

    model = says(asks("assign", seat="1A", name="ada"), asks("assign", seat=second, name="Ada"), "Done.")
    with suppress(SagaRolledBack):
        sagas.wrap(create_agent(model, [assign])).invoke(GO)

    assert {seat: fields["name"] for seat, fields in seats.items()} == expected


def test_the_name_of_an_object_that_does_not_exist_can_be_corrected(sagas: Countermand) -> None:
    tables = {"Lovelace": {"time": "18:00"}}

    @restorable(
        read=lambda call: tables.get(call.args["guest"]),
        write=lambda call: tables[call.args["guest"]].update(call.value),
        locks="guest:{args.guest}",
    )
    def move(guest: str, time: str) -> None:
        tables[guest]["time"] = time

    model = says(asks("move", guest="Lovelase", time="19:00"), asks("move", guest="Lovelace", time="19:00"), "Done.")
    report = sagas.report(sagas.wrap(create_agent(model, [move])).invoke(GO))

    assert tables == {"Lovelace": {"time": "19:00"}}
    assert report is not None
    assert [each.changed for each in report.replacements] == [("guest",)]


def test_the_report_lists_a_call_that_has_replaced_invalid_arguments(sagas: Countermand, desk: Desk) -> None:
    model = says(asks("book", what=["seat"]), asks("book", what="room"), "Done.")

    report = sagas.report(sagas.wrap(create_agent(model, [desk.book])).invoke(GO))

    assert report is not None
    assert [(each.refused, each.changed) for each in report.replacements] == [("book(what=['seat'])", ("what",))]


def test_a_replacement_does_not_show_the_injected_state(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None)
    def book(what: str, state: Annotated[dict[str, Any], InjectedState]) -> str:
        """Book it."""
        return f"booked {what} after {len(state['messages'])} messages"

    model = says(asks("book", what=["seat"]), asks("book", what="room"), "Done.")

    report = sagas.report(sagas.wrap(create_agent(model, [book])).invoke(GO))

    assert report is not None
    assert [each.refused for each in report.replacements] == ["book(what=['seat'])"]


def test_a_mistyped_id_is_corrected_after_an_effect(sagas: Countermand) -> None:
    made: list[str] = []

    @compensable(undo=lambda _: made.remove("order"), ids={"result.order_id": "order"})
    def order() -> dict[str, str]:
        made.append("order")
        return {"order_id": "o-17"}

    @compensable(undo=lambda _: made.remove("payment"), price=one_euro, ids={"order_id": "order"})
    def pay(order_id: str) -> None:
        made.append(f"payment of {order_id}")

    model = says(asks("order"), asks("pay", order_id="o-1"), asks("pay", order_id="o-17"), "Done.")
    result = sagas.wrap(create_agent(model, [order, pay])).invoke(GO)

    report = sagas.report(result)
    assert made == ["order", "payment of o-17"]
    assert "Unless a call of pay with valid arguments succeeds" in result["messages"][4].text
    assert report is not None
    assert [replacement.refused for replacement in report.replacements] == ["pay(order_id='o-1')"]


@pytest.mark.parametrize("reviewer", ["middleware", "approval"])
@pytest.mark.parametrize(("repeated", "booked"), [("old", ["new"]), ("other", [])])
def test_an_edited_call_replaces_only_its_own_original(
    sagas: Countermand, reviewer: str, repeated: str, booked: list[str]
) -> None:
    desk = Desk(approval="always" if reviewer == "approval" else "never")
    middleware = [HumanInTheLoopMiddleware[Any, Any, Any]({"book": True})] if reviewer == "middleware" else []
    agent = sagas.wrap(desk.agent("book:old", f"book:{repeated}", middleware=middleware, checkpointer=InMemorySaver()))
    edit = {"type": "edit", "edited_action": {"name": "book", "args": {"what": "new"}}}

    agent.invoke(GO, THREAD)
    agent.invoke(Command(resume={"decisions": [edit]}), THREAD)
    with suppress(SagaRolledBack):
        agent.invoke(Command(resume={"decisions": [{"type": "reject"}]}), THREAD)

    report = sagas.report(agent, THREAD)
    assert desk.booked == booked
    assert report is not None
    assert [each.replaced_by for each in report.replacements] == [f"book(what='{what}')" for what in booked]


def test_a_call_that_was_approved_as_it_is_does_not_replace_a_rejected_second_one(
    sagas: Countermand, desk: Desk
) -> None:
    middleware = [HumanInTheLoopMiddleware[Any, Any, Any]({"book": True})]
    agent = sagas.wrap(desk.agent("book:seat", "book:seat", middleware=middleware, checkpointer=InMemorySaver()))

    agent.invoke(GO, THREAD)
    agent.invoke(Command(resume={"decisions": [{"type": "approve"}]}), THREAD)
    with pytest.raises(SagaRolledBack):
        agent.invoke(Command(resume={"decisions": [{"type": "reject"}]}), THREAD)

    assert desk.booked == []


def test_a_draft_that_a_reviewer_rejects_is_corrected_after_a_pause(sagas: Countermand, desk: Desk) -> None:
    middleware = [HumanInTheLoopMiddleware[Any, Any, Any]({"book": True})]
    agent = sagas.wrap(desk.agent("book:suite", "book:room", middleware=middleware, checkpointer=InMemorySaver()))

    agent.invoke(GO, THREAD)
    agent.invoke(Command(resume={"decisions": [{"type": "reject"}]}), THREAD)
    result = agent.invoke(Command(resume={"decisions": [{"type": "approve"}]}), THREAD)

    assert desk.booked == ["room"]
    assert isinstance(result["messages"][-1], AIMessage)
