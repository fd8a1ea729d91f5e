"""A model that corrects its refused call keeps its work, and the report lists what was replaced."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import product
from threading import Event
from typing import Annotated, Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, SummarizationMiddleware
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import ToolException, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import InjectedState, ToolNode
from langgraph.types import Command, interrupt

from countermand import (
    Call,
    Countermand,
    Money,
    SagaReport,
    SagaRolledBack,
    ToolRefused,
    compensable,
    irreversible,
    restorable,
)
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, answering, asks, chain, says


def one_euro(_call: Call) -> Money:
    return Money(amount=100, currency="eur")


@pytest.mark.parametrize(
    ("script", "options", "booked"),
    [
        (["book:car", "book:van"], {}, ["van"]),
        (["book:car", "book:car", "book:van", "book:room"], {}, ["room", "van"]),
        (["book:car", "book:van book:room"], {}, ["room", "van"]),
        (["book:car", "look:around", "book:van"], {}, ["van"]),
        pytest.param(["book:room", "book:car", "book:van"], {}, ["room", "van"], id="an effect precedes the refusal"),
        pytest.param(
            ["book:room book:car", "book:van"], {}, ["room", "van"], id="an effect is in the refusal's message"
        ),
        pytest.param(["book:car", "insure:trip", "book:van"], {}, ["van"], id="another write comes first"),
        pytest.param(["book:car book:van"], {}, [], id="the model has not read the refusal"),
        pytest.param(["book:car book:car", "book:van"], {}, [], id="one call for two refusals"),
        pytest.param(["book:car book:car", "book:van", "book:bus"], {}, ["bus", "van"], id="one call for each"),
        pytest.param(["book:room", "book:car", "insure:trip"], {}, [], id="another tool"),
        pytest.param(["book:room", "book:car"], {"optional": True}, ["room"], id="an optional tool"),
        pytest.param(["book:room", "book:"], {"optional": True}, ["room"], id="its invalid arguments"),
        pytest.param(["book:car", "book:van"], {"alternatives": ()}, [], id="declared as strict"),
        (["book:room", "book:car", "book:van"], {"alternatives": ["what"], "price": one_euro}, ["room", "van"]),
    ],
)
def test_a_later_success_resolves_a_refusal_that_its_model_has_read(
    sagas: Countermand, script: list[str], options: dict[str, Any], booked: list[str]
) -> None:
    desk = Desk(**{"alternatives": "any"} | options)

    def look(what: str) -> str:
        """Look at something."""
        return what

    @compensable(undo=lambda _: None, refusals=())
    def insure(what: str) -> str:
        return what

    with suppress(SagaRolledBack):
        sagas.wrap(desk.agent(*script, tools=[look, insure])).invoke(GO)

    assert desk.booked == booked


@pytest.mark.parametrize(("script", "booked"), [(["book:car", "book:van"], ["van"]), (["book:car book:van"], [])])
def test_an_entrypoint_that_runs_the_agents_loop_takes_a_correction(
    sagas: Countermand, script: list[str], booked: list[str]
) -> None:
    desk = Desk(alternatives="any")

    @task
    def call_tool(call: Any) -> Any:
        try:
            return desk.book.invoke(call)
        except ToolException as error:
            return ToolMessage(str(error), tool_call_id=call["id"], status="error")

    @entrypoint()
    def agent(history: list[Any]) -> None:
        while (response := Scripted(script=script).invoke(history)).tool_calls:
            history += [response, *(call_tool(call).result() for call in response.tool_calls)]

    with suppress(SagaRolledBack):
        sagas.wrap(agent).invoke(["go"])

    assert desk.booked == booked


def booking_child(kind: str, desk: Desk, *, passes_refusal_on: bool = False, before: Any = bool) -> Any:
    """A function that starts a ``@task`` or a subgraph, and returns a function that waits for it."""

    def book(what: str) -> None:
        before(what)
        with suppress(*() if passes_refusal_on else [ToolException]):
            desk.book(what)

    if kind == "task":
        return lambda what: task(book)(what).result
    subgraph = chain(lambda state: book(state["messages"][0].text))
    return lambda what: partial(subgraph.invoke, {"messages": [what]})


@pytest.mark.parametrize(("first", "second"), [*product(["task", "subgraph"], repeat=2)])
@pytest.mark.parametrize("passes_refusal_on", [False, True])
@pytest.mark.parametrize("asks_between", [False, True])
def test_a_later_child_corrects_a_refusal(
    sagas: Countermand, first: str, second: str, *, passes_refusal_on: bool, asks_between: bool
) -> None:
    desk = Desk(alternatives=["what"])

    def node(_state: object) -> None:
        with suppress(ToolException):
            booking_child(first, desk, passes_refusal_on=passes_refusal_on)("car")()
        booking_child(second, desk)(interrupt("What else?") if asks_between else "van")()

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    if asks_between:
        graph.invoke(Command(resume="van"), THREAD)

    assert desk.booked == ["van"]


def test_a_parallel_task_corrects_no_refusal_although_it_calls_after_a_pause(sagas: Countermand) -> None:
    desk = Desk(alternatives=["what"])
    scheduled = Event()
    start = booking_child("task", desk, before=lambda what: interrupt("Sure?") if what == "van" else scheduled.wait())

    def node(_state: object) -> None:
        waits = [start("car"), start("van")]
        scheduled.set()
        for wait in waits:
            wait()

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    with pytest.raises(SagaRolledBack, match="no cars"):
        graph.invoke(Command(resume="yes"), THREAD)

    assert (desk.made, desk.booked) == (["van"], [])


def test_the_last_task_of_a_long_list_does_not_correct_the_first(sagas: Countermand) -> None:
    desk = Desk(alternatives=["what"])
    is_calling, may_answer = Event(), Event()

    @compensable(undo=lambda _call: None)
    def insure() -> None:
        is_calling.set()
        may_answer.wait()

    start = booking_child("task", desk, before=lambda _what: is_calling.wait())

    def node(_state: object) -> None:
        first = start("car")
        slow = task(lambda: insure.invoke({}))()
        first()
        last = start("van")
        may_answer.set()
        slow.result()
        last()

    with pytest.raises(SagaRolledBack, match="no cars"):
        sagas.wrap(chain(node)).invoke(GO)

    assert (desk.made, desk.booked) == (["van"], [])


def test_the_subgraphs_of_a_batch_do_not_correct_each_other_although_they_take_turns(sagas: Countermand) -> None:
    desk = Desk(alternatives=["what"])
    subgraph = chain(lambda state: desk.book(state["messages"][0].text) and None)

    def node(_state: object) -> None:
        subgraph.batch([{"messages": ["car"]}, {"messages": ["van"]}], {"max_concurrency": 1}, return_exceptions=True)

    with pytest.raises(SagaRolledBack, match="no cars"):
        sagas.wrap(chain(node)).invoke(GO)

    assert (desk.made, desk.booked) == (["van"], [])


@pytest.mark.parametrize(("is_later", "booked"), [(True, ["van"]), (False, [])])
async def test_an_async_task_corrects_only_one_that_was_awaited_before(
    sagas: Countermand, *, is_later: bool, booked: list[str]
) -> None:
    desk = Desk(alternatives=["what"])
    refused = asyncio.Event()

    @task
    async def book(what: str) -> None:
        if what == "van":
            await refused.wait()
        with suppress(ToolException):
            await desk.book.ainvoke({"what": what})
        refused.set()

    async def node(_state: object) -> None:
        first = book("car")
        if is_later:
            await first
        await asyncio.gather(first, book("van"))

    with suppress(SagaRolledBack):
        await sagas.wrap(chain(node)).ainvoke(GO)

    assert (desk.made, desk.booked) == (["van"], booked)


def planner(desk: Desk) -> Any:
    @tool
    def plan(what: str) -> str:
        """Book something, with all that it needs."""
        try:
            return str(desk.book(what))
        except ToolException as error:
            return str(error)

    return plan


@pytest.mark.parametrize("alternatives", ["any", ["what"]])
def test_a_model_corrects_a_refusal_through_an_undeclared_tool(sagas: Countermand, alternatives: object) -> None:
    desk = Desk(alternatives=alternatives)

    sagas.wrap(desk.agent("plan:car", "plan:van", tools=[planner(desk)]), reads=["plan"]).invoke(GO)

    assert desk.booked == ["van"]


def test_the_undeclared_tools_of_one_message_do_not_correct_each_other(sagas: Countermand) -> None:
    desk = Desk(alternatives=["what"])
    model = Scripted(script=["plan:car plan:van"])
    graph = chain(lambda state: {"messages": [model.invoke(state["messages"])]}, ToolNode([planner(desk)]))

    with pytest.raises(SagaRolledBack, match="no cars"):
        sagas.wrap(graph, reads=["plan"]).invoke(GO, {"max_concurrency": 1})

    assert (desk.made, desk.booked) == (["van"], [])


@pytest.mark.parametrize(
    ("responses", "alternatives", "booked"),
    [
        (["suite", "room"], "any", ["room"]),
        (["suite", "villa", "room"], ["what"], ["room"]),
        pytest.param(["suite", "room"], (), [], id="no alternatives"),
        pytest.param(["suite taxi", "room"], "any", [], id="one call for two"),
    ],
)
def test_a_later_response_corrects_one_that_its_node_has_discarded(
    sagas: Countermand, responses: list[str], alternatives: object, booked: list[str]
) -> None:
    desk = Desk(alternatives=alternatives)
    calls = [[asks("book", what=what).tool_calls[0] for what in response.split()] for response in responses]
    model = says(*(AIMessage("", tool_calls=each) for each in calls))

    def think(state: MessagesState) -> Any:
        *_discarded, accepted = (model.invoke(state["messages"]) for _ in responses)
        return {"messages": [accepted]}

    with suppress(SagaRolledBack):
        sagas.wrap(chain(think, ToolNode([desk.book]))).invoke(GO)

    assert (desk.made, desk.booked) == (["room"], booked)


def test_two_agents_may_make_equal_calls(sagas: Countermand, desk: Desk) -> None:
    def ask_both(state: MessagesState) -> None:
        for part in ("flight", "hotel"):
            desk.agent(f"book:{part}", "book:taxi").invoke(state)

    sagas.wrap(chain(ask_both)).invoke(GO)

    assert desk.booked == ["flight", "hotel", "taxi", "taxi"]


@pytest.mark.parametrize("reviewer", ["middleware", "node"])
def test_a_reviewer_may_choose_another_tool(sagas: Countermand, desk: Desk, reviewer: str) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), refusals=())
    def rent(what: str) -> object:
        return desk.reserve(what)

    def review(state: MessagesState) -> Any:
        interrupt("Book it?")
        return {"messages": asks("rent", what="van").model_copy(update={"id": state["messages"][-1].id})}

    if reviewer == "middleware":
        middleware = [HumanInTheLoopMiddleware[Any, Any, Any]({"book": True})]
        graph = desk.agent("book:taxi", tools=[rent], middleware=middleware, checkpointer=InMemorySaver())
    else:
        tools = ToolNode([desk.book, rent])
        graph = chain(lambda _: {"messages": asks("book", what="taxi")}, review, tools, checkpointer=InMemorySaver())
    agent = sagas.wrap(graph)
    edit = {"type": "edit", "edited_action": {"name": "rent", "args": {"what": "van"}}}

    agent.invoke(GO, THREAD)
    agent.invoke(Command(resume={"decisions": [edit]}), THREAD)

    assert desk.booked == ["van"]


@pytest.mark.parametrize(("mode", "optional"), [("on_error", False), ("on_refusal", True)])
def test_a_tools_bug_ends_the_run_where_a_refusal_would_not(
    sagas: Countermand, desk: Desk, mode: Any, *, optional: bool
) -> None:
    @compensable(undo=lambda _: None, undo_by="fenced_key", max_attempts=1, optional=optional)
    def insure(what: str, idempotency_key: str) -> None:
        raise KeyError(what, idempotency_key)

    with pytest.raises(KeyError):
        sagas.wrap(desk.agent("book:room", "insure:room", tools=[insure]), rollback=mode).invoke(GO)

    assert desk.booked == []


def test_an_irreversible_call_does_not_need_an_optional_sibling(sagas: Countermand) -> None:
    desk = Desk(optional=True)

    @irreversible(approval="never", refusals=())
    def send(what: str) -> object:
        return desk.reserve(what)

    sagas.wrap(desk.agent("book:car send:ticket", tools=[send])).invoke(GO)

    assert desk.booked == ["ticket"]


def test_an_irreversible_call_can_be_a_correction(sagas: Countermand, desk: Desk) -> None:
    @irreversible(approval="never", refusals=(ToolRefused,), alternatives=["what"])
    def send(what: str) -> object:
        return desk.reserve(what)

    sagas.wrap(create_agent(Scripted(script=["send:car", "send:van"]), [send])).invoke(GO)

    assert desk.made == ["van"]


def test_a_hand_written_tool_node_takes_a_correction(sagas: Countermand) -> None:
    desk = Desk(alternatives="any")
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
def test_the_report_and_the_check_list_a_replacement(sagas: Countermand) -> None:
    desk = Desk(alternatives="any")
    checked: list[SagaReport] = []
    agent = sagas.wrap(desk.agent("book:car", "book:van"), check=lambda _state, report: not checked.append(report))

    report = sagas.report(agent.invoke(GO))

    assert report is not None
    (replacement,) = report.replacements
    assert str(replacement) == "book(what='van') replaces book(what='car'), which was refused: no cars left"
    assert replacement.changed == ("what",)
    assert checked[0].replacements == sagas.report(report.id).replacements == report.replacements


@pytest.mark.parametrize("field", ["reservation_id", "code"])
@pytest.mark.parametrize(
    ("alternatives", "second", "expected"), [(["at"], "R1", ["R1"]), (["at"], "R2", []), ("any", "R2", ["R2"])]
)
def test_only_alternatives_keep_a_correction_to_its_object(
    sagas: Countermand, field: str, alternatives: list[str] | str, second: str, expected: list[str]
) -> None:
    moved: list[str] = []

    @compensable(undo=lambda _: moved.clear(), alternatives=alternatives)
    def move(at: str, reservation_id: str = "", code: str = "") -> None:
        if at == "7pm":
            raise ToolRefused("use HH:MM")
        moved.append(reservation_id or code)

    model = says(asks("move", at="7pm", **{field: "R1"}), asks("move", at="19:00", **{field: second}), "Done.")
    result = sagas.wrap(create_agent(model, [move]), on_rollback="return").invoke(GO)

    assert moved == expected
    assert ("the same arguments, apart from at," in result["messages"][2].text) == (alternatives != "any")


def test_the_name_of_an_object_that_does_not_exist_can_be_corrected(sagas: Countermand) -> None:
    tables = {"Lovelace": {"time": "18:00"}}

    @restorable(
        read=lambda call: tables.get(call.args["guest"]),
        write=lambda call: tables[call.args["guest"]].update(call.value),
        sets=lambda call: {"time": call.args["time"]},
        locks="guest:{args.guest}",
        alternatives=["guest"],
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
    @compensable(undo=lambda _: None, refusals=())
    def book(what: str, state: Annotated[dict[str, Any], InjectedState]) -> str:
        """Book it."""
        return f"booked {what} after {len(state['messages'])} messages"

    model = says(asks("book", what=["seat"]), asks("book", what="room"), "Done.")

    report = sagas.report(sagas.wrap(create_agent(model, [book])).invoke(GO))

    assert report is not None
    assert [each.refused for each in report.replacements] == ["book(what=['seat'])"]


def test_a_mistyped_id_is_corrected_after_an_effect(sagas: Countermand) -> None:
    made: list[str] = []

    @compensable(undo=lambda _: made.remove("order"), ids={"result.order_id": "order"}, **RAISES)
    def order() -> dict[str, str]:
        made.append("order")
        return {"order_id": "o-17"}

    @compensable(undo=lambda _: made.remove("payment"), price=one_euro, alternatives=[], ids={"order_id": "order"})
    def pay(order_id: str) -> None:
        made.append(f"payment of {order_id}")

    model = says(asks("order"), asks("pay", order_id="o-1"), asks("pay", order_id="o-17"), "Done.")
    result = sagas.wrap(create_agent(model, [order, pay])).invoke(GO)

    report = sagas.report(result)
    assert made == ["order", "payment of o-17"]
    assert "Unless a call of pay with the same or corrected arguments succeeds" in result["messages"][4].text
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
    agent.invoke(answering(agent, Command(resume={"decisions": [edit]})), THREAD)
    with suppress(SagaRolledBack):
        agent.invoke(answering(agent, Command(resume={"decisions": [{"type": "reject"}]})), THREAD)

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
    agent.invoke(answering(agent, Command(resume={"decisions": [{"type": "approve"}]})), THREAD)
    with pytest.raises(SagaRolledBack):
        agent.invoke(answering(agent, Command(resume={"decisions": [{"type": "reject"}]})), THREAD)

    assert desk.booked == []


def test_a_draft_that_a_reviewer_rejects_is_corrected_after_a_pause(sagas: Countermand) -> None:
    desk = Desk(alternatives="any")
    middleware = [HumanInTheLoopMiddleware[Any, Any, Any]({"book": True})]
    agent = sagas.wrap(desk.agent("book:suite", "book:room", middleware=middleware, checkpointer=InMemorySaver()))

    agent.invoke(GO, THREAD)
    agent.invoke(answering(agent, Command(resume={"decisions": [{"type": "reject"}]})), THREAD)
    result = agent.invoke(answering(agent, Command(resume={"decisions": [{"type": "approve"}]})), THREAD)

    assert desk.booked == ["room"]
    assert isinstance(result["messages"][-1], AIMessage)


@pytest.mark.parametrize("pauses", [False, True])
def test_a_refusal_stays_read_after_a_summary_has_removed_it(sagas: Countermand, *, pauses: bool) -> None:
    desk = Desk(alternatives="any")

    def look(what: str) -> str:
        """Look at something."""
        return interrupt(what) if pauses else what

    model = says(
        asks("book", what="seat"),
        asks("book", what="car"),
        asks("look", what="vans"),
        asks("book", what="van"),
        "Done.",
    )
    summary: Any = SummarizationMiddleware(says(*["No cars."] * 4), trigger=("messages", 6), keep=("messages", 2))
    graph = create_agent(model, [desk.book, look], middleware=[summary], checkpointer=InMemorySaver())
    agent = sagas.wrap(graph, reads=["look"], on_interrupt="hold")

    result = agent.invoke(GO, THREAD)
    if pauses:
        result = agent.invoke(Command(resume="vans"), THREAD)

    assert "no cars left" not in str(result["messages"])
    assert desk.booked == ["seat", "van"]
