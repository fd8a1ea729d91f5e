"""What a customer reads after a rollback, and how an application writes that itself."""

import json
import uuid
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelCallLimitMiddleware
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver

from countermand import (
    Countermand,
    CustomerNotice,
    Limit,
    Limits,
    Policy,
    Principal,
    SagaRolledBack,
    TenantScope,
    ToolRefused,
    abort_transaction,
    compensable,
    read_only,
    restorable,
)
from countermand.saga.model.ids import short_reference
from tests.support.own_graphs import GO, THREAD, Desk, asks, says


def fails(agent: Any) -> tuple[str, SagaRolledBack]:
    """The notice of a run that is rolled back, without its reference, and the run's error."""
    with pytest.raises(SagaRolledBack) as raised:
        agent.invoke(GO)
    state: Any = raised.value.state
    text, reference = state["messages"][-1].text.split(" Reference: ")
    assert reference == short_reference(raised.value.report.id)
    return text, raised.value


def in_german(notice: CustomerNotice) -> str:
    return f"{notice.principal.user}, storniert: {', '.join(str(each.args['what']) for each in notice.cancelled)}"


def test_a_call_in_doubt_is_uncertain_and_the_developer_learns_why(sagas: Countermand, desk: Desk) -> None:
    text, error = fails(sagas.wrap(desk.agent("book:seat", "book:lost")))

    assert text == (
        "Your request was not completed: we had a technical problem. Undone: book (seat). "
        "May or may not be in effect: book (lost). A member of our team needs to look into this."
    )
    assert ("book(what='lost'): book is in doubt" in error.__notes__[-1], desk.booked) == (True, [])


def test_effects_are_told_apart_without_json_urls_or_undeclared_tools(sagas: Countermand) -> None:
    undone: list[str] = []

    @compensable(undo=lambda call: undone.append(call.result), summary="{nights} nights in {city}", refusals=())
    def book_hotel(city: str, nights: int) -> str:
        """Book a hotel."""
        return f"{city} {nights}"

    @compensable(undo=lambda call: undone.append(call.result), refusals=())
    def book_tour(hook: str, stops: list[str], seats: int) -> str:
        """Book a tour."""
        if not stops:
            raise ToolRefused(json.dumps({"status": 409, "url": hook}))
        return f"tour {seats}"

    @tool
    def write_note() -> str:
        """Write a note."""
        return "noted"

    tours = [
        asks("book_tour", hook="http://internal/hook", stops=[*stops], seats=seats)
        for stops, seats in (("ABCD", 1), ("ABCD", 2), ("", 3))
    ]
    model = says(asks("write_note"), asks("book_hotel", city="Rome", nights=2), *tours, "Sorry.")

    text, error = fails(sagas.wrap(create_agent(model, [write_note, book_hotel, book_tour])))

    assert text == (
        "Your request was not completed: it was declined. Not done: book a tour (seats 3). "
        "Undone: 2 nights in Rome; book a tour (A, B, C, D, seats 1); book a tour (A, B, C, D, seats 2). "
        "Other changes, if there were any, were not undone."
    )
    assert (undone, "write_note" in error.__notes__[-1]) == (["tour 2", "tour 1", "Rome 2"], True)


@pytest.mark.parametrize(
    "refusal",
    [
        "The transaction was declined by your bank",
        "That tool is out of stock, and so is its key",
        "No seat(s) for john_doe: the limit per saga = 2",
        "The bus does not run, because it is Sunday",
    ],
)
def test_a_tools_refusal_is_told_in_its_own_words(sagas: Countermand, desk: Desk, refusal: str) -> None:
    @compensable(undo=lambda _: None)
    def pay_bill() -> None:
        """Pay."""
        raise ToolRefused(refusal)

    text, _ = fails(sagas.wrap(desk.agent("book:seat", "pay_bill:", tools=[pay_bill])))

    assert text.startswith(f"Your request was not completed: {refusal}. Not done: pay. Undone: book (seat).")
    assert desk.booked == []


def rentals() -> Any:
    """A tool that updates a rental, of which there are none."""

    @restorable(
        read=lambda _: None,
        write=lambda _: None,
        sets=lambda _: {"out": False},
        locks="rental:{args.number}",
        refusals=(),
    )
    def give_back(number: str, station: str) -> str:
        """Return a bike. Pass the number that list_rentals has given."""
        return f"{number} is at {station}"

    return give_back


def test_a_mistyped_number_is_named_and_the_report_stays_precise(sagas: Countermand, desk: Desk) -> None:
    model = says(asks("book", what="seat"), asks("give_back", number="R999", station="Dock"), "Sorry.")

    text, error = fails(sagas.wrap(create_agent(model, [desk.book, rentals()])))

    assert text == (
        "Your request was not completed: we could not find R999. Not done: return a bike (R999, Dock). "
        "Undone: book (seat). Nothing remains in effect."
    )
    assert ("give_back: not run: nothing was found for its arguments" in str(error), desk.booked) == (True, [])


@pytest.mark.parametrize(
    ("args", "policy", "reason"),
    [
        ({"table": "many"}, Policy(), "we could not carry it out"),
        ({"table": 2}, Policy(tools=("book",)), "we could not carry it out"),
        ({"table": 7}, Policy(), "we could not find table 7"),
        ({"table": 2}, Policy(limits=Limits(tools={"hold_table": Limit(count=0)})), "it would exceed a limit"),
        ({"table": 9}, Policy(), "it was declined"),
    ],
    ids=["invalid", "not allowed", "not owned", "limit", "names a tool"],
)
def test_a_refusal_that_addresses_the_model_is_put_in_other_words(
    sagas: Countermand, desk: Desk, args: dict[str, Any], policy: Policy, reason: str
) -> None:
    @compensable(undo=lambda _: None, owns=lambda call: call.args["table"] != 7)
    def hold_table(table: int) -> None:
        """Reserve a table."""
        raise ToolRefused(f"call hold_table with another one than {table}")

    model = says(asks("book", what="seat"), asks("hold_table", **args), "Sorry.")
    agent = sagas.wrap(
        create_agent(model, [desk.book, hold_table]), policy=policy, principal=lambda _: Principal(user="ada")
    )

    text, _ = fails(agent)

    assert text.startswith(f"Your request was not completed: {reason}. ")
    assert ("hold" in text, "argument" in text, desk.booked) == (False, False, [])


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ("The customer wants no seat after all", "The customer wants no seat after all"),
        ("book: no cars left", "no cars left"),
        ("give_back has failed", "our assistant could not finish it"),
    ],
)
def test_an_agent_that_gives_up_is_quoted_without_tools(sagas: Countermand, desk: Desk, said: str, reason: str) -> None:
    calls = asks("book", what="seat"), asks("book", what="car"), asks("abort_transaction", reason=said)

    text, _ = fails(sagas.wrap(create_agent(says(*calls, "Sorry."), [desk.book, rentals(), abort_transaction])))

    assert text.startswith(f"Your request was not completed: {reason}. Not done: book (car). Undone: book (seat).")


def test_an_early_end_of_the_graph_is_explained_only_to_the_developer(sagas: Countermand, desk: Desk) -> None:
    limited = desk.agent("book:seat", "book:room", middleware=[ModelCallLimitMiddleware(run_limit=1)])

    text, error = fails(sagas.wrap(limited))

    assert text.startswith("Your request was not completed: our assistant could not finish it. Undone: book (seat).")
    assert ("ModelCallLimitMiddleware" in str(error), desk.booked) == (True, [])


def test_a_kept_run_names_its_effects_and_not_its_reads(sagas: Countermand, desk: Desk) -> None:
    @read_only()
    def look(what: str) -> str:
        """Look something up."""
        return what

    agent = sagas.wrap(desk.agent("book:seat", "look:room", "!", tools=[look]), rollback="on_request")

    turn = sagas.chat(sagas.serve(agent, name=uuid.uuid4().hex)).say("go")

    assert turn.text.endswith(f"Still in effect: book (seat). Reference: {short_reference(turn.saga.id)}")
    assert desk.booked == ["seat"]


def test_the_application_writes_the_notice_for_its_user(sagas: Countermand, desk: Desk) -> None:
    graph = desk.agent("book:seat", "book:car", checkpointer=InMemorySaver())
    agent = sagas.wrap(graph, notice=in_german, principal=lambda _: Principal(user="ada"), on_rollback="return")

    returned = agent.invoke(GO, THREAD)["messages"][-1]

    assert returned.text == agent.get_state(THREAD).values["messages"][-1].text == "ada, storniert: seat"
    assert desk.booked == []


def test_so_it_does_for_a_served_turn_and_a_revocation(sagas: Countermand, desk: Desk) -> None:
    model = says(asks("book", what="seat"), "Done.", asks("book", what="room"), asks("book", what="car"), "Sorry.")
    written: list[tuple[str, str]] = []

    def write(notice: CustomerNotice) -> str:
        written.append((notice.event, in_german(notice)))
        return in_german(notice)

    with Countermand(desk.book, settings=sagas.settings, name=uuid.uuid4().hex) as own:
        served = own.serve(own.wrap(create_agent(model, [desk.book]), notice=write), name="desk")
        chat = own.chat(served, principal=Principal(user="ada"))
        own.revoke(chat.say("a seat").saga.id, by="grace", reason="fraud", scope=TenantScope())

        assert (chat.say("a room and a car").text, desk.booked) == ("ada, storniert: room", [])
    assert written == [("revoked", "ada, storniert: seat"), ("failed", "ada, storniert: room")]


@pytest.mark.parametrize("texts", [{}, {"failed": None}, {"failed": " "}], ids=["raises", "none", "blank"])
def test_a_function_without_a_text_loses_no_notice(
    sagas: Countermand, desk: Desk, texts: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    text, _ = fails(sagas.wrap(desk.agent("book:seat", "book:car"), notice=lambda notice: texts[notice.event]))

    assert text.endswith(": no cars left. Not done: book (car). Undone: book (seat). Nothing remains in effect.")
    assert ("the default is used" in caplog.text, desk.booked) == (True, [])
