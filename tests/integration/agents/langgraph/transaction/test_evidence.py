"""With the defaults, "committed" and "compensated" each need evidence."""

import json
import uuid
from contextlib import suppress
from typing import Any, Literal

import pytest
from langchain.agents import create_agent
from langchain.agents.structured_output import ToolStrategy
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import ToolException, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic import BaseModel

from countermand import Countermand, SagaRolledBack, ToolRefused, Toolset, compensable, irreversible
from countermand.tools import ToolDeclarationError
from tests.support.own_graphs import GO, THREAD, Desk, asks, chain, says


@pytest.fixture(params=["wrap", "block", "chat", "batch"])
def ending_of(request, sagas):
    """Runs a graph through one entry point, and returns how its saga has ended."""

    def run(graph, **options):
        agent = sagas.wrap(graph, **options)
        name = uuid.uuid4().hex
        try:
            match request.param:
                case "wrap":
                    return sagas.report(agent.invoke(GO)).state
                case "block":
                    with sagas.transaction() as saga:
                        agent.invoke(GO)
                    return sagas.report(saga.id).state
                case "chat":
                    return sagas.chat(sagas.serve(agent, name=name)).say("go").saga.state
                case _:
                    (line,) = sagas.run_batch(["go"], graph=sagas.serve(agent, name=name), again=True)
                    return line.ending
        except SagaRolledBack as rolled_back:
            return rolled_back.report.state

    return run


@pytest.mark.parametrize("items", ["flight car hotel", "flight hotel car"])
def test_the_next_item_of_an_order_replaces_no_refused_one(ending_of, desk, items):
    assert ending_of(desk.agent(*(f"book:{item}" for item in items.split()))) == "compensated"
    assert (desk.made, desk.booked) == (["flight", "hotel"], [])


@pytest.mark.parametrize(
    ("script", "reads", "booked"),
    [
        (["book:flight", "books:room"], [], []),
        (["book:flight books:room"], [], []),
        (["book:flight", "books:room", "book:seat"], [], []),
        (["book:flight", "books:room", "book:room"], [], ["flight", "room"]),
        (["book:flight", "books:room", "booking:room", "book:room"], [], ["flight", "room"]),
        (["book:flight", "get_prices:room"], ["get_*"], ["flight"]),
    ],
)
def test_an_unknown_tool_is_refused_until_a_real_one_gets_its_values(ending_of, desk, script, reads, booked):
    assert ending_of(desk.agent(*script), reads=reads) == ("committed" if booked else "compensated")
    assert desk.booked == booked


@pytest.mark.parametrize("script", [["tip:5", "book:seat", "book:car"], ["book:seat", "tip:5", "book:car"]])
@pytest.mark.parametrize(("reads", "ending"), [([], "partly_compensated"), (["tip"], "compensated")])
def test_a_rollback_after_an_undeclared_tool_is_only_partial(ending_of, desk, script, reads, ending):
    @tool(description="Pay a tip.")
    def tip(what: str) -> None: ...

    assert ending_of(desk.agent(*script, tools=[tip]), reads=reads) == ending
    assert (desk.made, desk.booked) == (["seat"], [])


def test_the_error_of_a_partial_rollback_names_the_undeclared_tools(sagas, desk):
    @tool(description="Pay a tip.")
    def tip(what: str) -> None: ...

    with pytest.raises(SagaRolledBack, match=r"remains: tip\. List those that only read in wrap\(reads="):
        sagas.wrap(desk.agent("tip:5", "book:seat", "book:car", tools=[tip])).invoke(GO)


@pytest.mark.real_temporal
def test_a_revocation_after_an_undeclared_tool_is_only_partial(sagas, desk):
    @tool(description="Pay a tip.")
    def tip(what: str) -> None: ...

    with Countermand(desk.book, name=uuid.uuid4().hex, settings=sagas.settings) as shop:
        saga = shop.report(shop.wrap(desk.agent("book:seat", "tip:5", tools=[tip])).invoke(GO))
        shop.revoke(saga.id, by="ada", reason="a mistake")

        assert (shop.report(saga.id).state, desk.booked) == ("partly_compensated", [])


def test_an_answer_stands_after_an_undeclared_tool_if_nothing_was_undone(sagas, desk):
    @tool(description="Search.")
    def search(what: str) -> None: ...

    result = sagas.wrap(desk.agent("search:cars", "book:car", tools=[search])).invoke(GO)

    assert result["messages"][-1].text == "Done."
    assert sagas.report(result).state == "partly_compensated"


# A tool's results.


def paying(returns, payments, **options):
    def pay(what: str):
        payments.append(what)
        return "Sorry, your card was declined."

    if returns is not ...:
        pay.__annotations__["return"] = returns
    return compensable(undo=lambda _: payments.clear(), **options)(pay)


@pytest.mark.parametrize(
    "returns", [..., str, Any, str | None, dict, int, Literal["paid", "no"], tuple[str, dict], ToolMessage, Command]
)
def test_a_tool_without_evidence_is_rejected_before_any_effect(sagas, desk, returns):
    payments = []
    pay = paying(returns, payments)

    for use in (
        lambda: sagas.wrap(desk.agent("book:seat", tools=[pay])),
        lambda: Countermand(pay),
        lambda: Toolset(pay),
    ):
        with pytest.raises(ToolDeclarationError, match=r"a call of 'pay' has worked.*success=.*refusals="):
            use()
    with pytest.raises((ToolDeclarationError, SagaRolledBack), match="nothing shows whether"), sagas.transaction():
        pay("seat")

    assert (desk.made, payments) == ([], [])


def test_the_rejection_names_all_such_tools(sagas, desk):
    @irreversible
    def mail() -> str: ...

    with pytest.raises(ToolDeclarationError, match="'mail', 'pay' has worked"):
        sagas.wrap(desk.agent(tools=[paying(str, []), mail]))


def test_a_text_that_its_annotation_denies_is_no_success(sagas, desk):
    agent = sagas.wrap(desk.agent("book:seat", "pay:seat", tools=[paying(None, [])]))

    with pytest.raises(SagaRolledBack) as rolled_back:
        agent.invoke(GO)

    assert rolled_back.value.report.state == "needs_attention"


# A tool's errors.


@pytest.mark.parametrize(("response", "ending"), [(None, "committed"), ("<html>", "needs_attention")])
def test_a_built_in_class_in_refusals_covers_no_subclass(sagas, response, ending):
    orders = []
    responses = ["7", response]

    @compensable(undo=lambda call: orders.remove(call.args["what"]), refusals=(ValueError,))
    def order(what: str) -> int:
        if (body := responses.pop()) is None:
            raise ValueError("try again")
        orders.append(what)
        return json.loads(body)

    agent = sagas.wrap(Desk().agent("order:lamp", "order:lamp", tools=[order]))
    try:
        state = sagas.report(agent.invoke(GO)).state
    except SagaRolledBack as rolled_back:
        state = rolled_back.report.state

    assert (state, orders) == (ending, ["lamp"])


class DeclinedError(Exception):
    pass


@pytest.mark.parametrize("rollback", ["on_refusal", "on_error"])
@pytest.mark.parametrize("error", [DeclinedError, ToolException, ToolRefused])
def test_a_hand_written_tool_node_gets_the_error_of_a_refusal(sagas, desk, rollback, error):
    @compensable(undo=lambda _: None, refusals=(DeclinedError, ToolException))
    def charge(what: str) -> None:
        raise error(f"no money for the {what}")

    def charge_and_book(_state):
        with suppress(error):
            for each in (charge, desk.book):
                each.invoke({"type": "tool_call", "name": each.name, "args": {"what": "seat"}, "id": each.name})

    sagas.wrap(chain(charge_and_book), rollback=rollback).invoke(GO)

    assert desk.made == []


# A structured response.


class Answer(BaseModel):
    is_booked: bool


def together(*messages):
    return AIMessage("", tool_calls=[call for message in messages for call in message.tool_calls])


def with_answer(desk, *messages):
    return create_agent(
        says(*messages), [desk.book], response_format=ToolStrategy(Answer), checkpointer=InMemorySaver()
    )


@pytest.mark.parametrize("rollback", ["on_refusal", "on_error"])
@pytest.mark.parametrize("before", [[], [asks("book", what="flight")]])
def test_a_response_that_comes_with_a_refused_call_fails_the_run(sagas, desk, rollback, before):
    graph = with_answer(desk, *before, together(asks("book", what="car"), asks("Answer", is_booked=True)))

    with pytest.raises(SagaRolledBack, match="no cars left") as rolled_back:
        sagas.wrap(graph, rollback=rollback).invoke(GO, THREAD)

    assert rolled_back.value.state["structured_response"] is None
    assert graph.get_state(THREAD).values["structured_response"] is None
    assert desk.booked == []


def test_a_rollback_that_returns_has_no_response(sagas, desk):
    graph = with_answer(desk, asks("book", what="flight"), asks("book", what="car"), asks("Answer", is_booked=True))

    result = sagas.wrap(graph, on_rollback="return").invoke(GO, THREAD)

    assert (result["structured_response"], desk.booked) == (None, [])


@pytest.mark.parametrize(
    ("messages", "is_booked"),
    [
        ([together(asks("book", what="seat"), asks("Answer", is_booked=True))], True),
        ([asks("book", what="car"), asks("Answer", is_booked=False)], False),
    ],
)
def test_a_response_stands_after_a_success_or_a_refusal_that_its_model_has_read(sagas, desk, messages, is_booked):
    result = sagas.wrap(with_answer(desk, *messages)).invoke(GO, THREAD)

    assert result["structured_response"].is_booked == bool(desk.booked) == is_booked
