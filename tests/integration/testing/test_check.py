"""``check`` finds each fault that is planted in a small agent, and none once it is repaired."""

import json
import re
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from typing import Any, cast

import pytest
from langchain.agents import create_agent
from langchain_core.runnables import Runnable
from langchain_core.tools import BaseTool, tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from countermand import (
    Call,
    Countermand,
    CountermandError,
    Pending,
    ToolRefused,
    compensable,
    irreversible,
    restorable,
)
from countermand.testing import CheckFailed, InjectedFault, ScriptedModel, check
from countermand.testing.replay.report import CheckReport
from countermand.tools.adapters.saga_tool import SagaTool
from tests.integration.testing.planted_faults import (
    PLANTED,
    REGION,
    SOON,
    Agency,
    Model,
    booking,
    mail_is_sent_first,
    undo_needs_the_result,
    undo_restores_the_old_stock,
)
from tests.support.declarations import RAISES

each_agent = pytest.mark.parametrize("tools_of", PLANTED, ids=lambda tools_of: tools_of.__name__)


def agent_of(agency: Agency, tools: list[BaseTool]) -> Any:
    sagas = Countermand(*(each for each in tools if isinstance(each, SagaTool)), name="agency")
    return sagas.wrap(create_agent(Model(agency=agency), tools))


def report_of(agency: Agency, tools: list[BaseTool], **options: Any) -> CheckReport:
    before = REGION.set("eu")
    options.setdefault("state", agency.state)
    try:
        return check(agent_of(agency, tools), "A trip", **options)
    except CheckFailed as failed:
        return failed.report
    finally:
        REGION.reset(before)


@pytest.mark.sampled(every=4)
@each_agent
def test_a_planted_fault_is_found(tools_of: Callable[..., list[BaseTool]], full: bool) -> None:
    agency, (fault, fix) = Agency(), PLANTED[tools_of]

    report = report_of(agency, tools_of(agency, repaired=False), faults=[*InjectedFault] if full else [fault])

    assert not report.passed
    assert fix in str(report)
    assert any(run.finding for run in report.runs if run.fault is fault)


@pytest.mark.sampled(every=6)
@each_agent
def test_its_repair_passes(tools_of: Callable[..., list[BaseTool]], full: bool) -> None:
    agency, (fault, _) = Agency(), PLANTED[tools_of]

    report = report_of(agency, tools_of(agency, repaired=True), faults=[*InjectedFault] if full else [fault])

    assert report.passed, str(report)
    assert tools_of is mail_is_sent_first or agency.state() == Agency().state()


@pytest.mark.parametrize("is_declared", [False, True])
def test_an_undo_with_an_unclear_answer_is_a_gap_although_it_works(*, is_declared: bool) -> None:
    agency = Agency()

    def cancel(call: Call) -> str:
        agency.cancel(call)
        return "Cancelled"

    def is_cancelled(call: Call) -> bool:
        return call.undo_result == "Cancelled"

    tools = [booking(agency, undo=cancel, undo_success=is_cancelled if is_declared else None)]
    report = report_of(agency, tools, faults=[InjectedFault.ROLLBACK])

    assert (report.passed, agency.rows) == (is_declared, {}), str(report)
    if not is_declared:
        assert re.search(
            r"(?s)book\(item='flight'\) is left to a person.*Cancelled.*Declare undo_success=", str(report)
        )


@pytest.mark.nightly
def test_a_late_request_is_checked_without_waiting_for_the_whole_watch() -> None:
    agency = Agency()

    def cancel(call: Call) -> None:
        agency.rows.pop(agency.keys.pop(call.key, None) or 0, None)

    tools = [booking(agency, undo=cancel, undo_by="key")]
    report = report_of(agency, tools, faults=[InjectedFault.LATE_REQUEST])

    assert report.passed, str(report)
    assert agency.rows == {}


@pytest.mark.nightly
def test_a_late_request_that_its_fence_rejects_is_not_resent() -> None:
    agency, rejected = Agency(), list[str]()

    @compensable(undo=agency.cancel, undo_by="fenced_key", **RAISES)
    def book(item: str, idempotency_key: str) -> int | None:
        if idempotency_key in agency.keys:
            rejected.append(item)
            raise RuntimeError("the key was cancelled")
        return agency.book(item, idempotency_key)

    report = report_of(agency, [book], faults=[InjectedFault.LATE_REQUEST])

    assert (report.passed, rejected) == (True, ["flight"])


def test_each_failure_is_reported_once() -> None:
    agency = Agency()
    tools = [*undo_needs_the_result(agency, repaired=False), booking(agency, name="insure", undo=lambda _: None)]

    report = report_of(agency, tools, faults=[InjectedFault.ROLLBACK, InjectedFault.LOST_RESPONSE])

    findings = [(run.fault, finding.tool) for run in report.runs for finding in run.findings]
    assert findings == [(InjectedFault.NONE, "insure"), (InjectedFault.LOST_RESPONSE, "book")], str(report)
    assert report.runs[-1].name == "2 more runs"


def test_two_undos_that_do_nothing_are_both_named_and_share_their_advice() -> None:
    agency = Agency()
    tools = [booking(agency, name=name, undo=lambda _: None) for name in ("book", "insure")]

    report = report_of(agency, tools, faults=[])

    assert [finding.tool for finding in report.runs[1].findings] == ["insure", "book"]
    assert str(report).count("Repair its undo=") == 1


@pytest.mark.parametrize(("probe_by", "passed"), [("values", False), ("key", True)])
def test_a_pending_call_with_a_probe_by_values_is_found_without_its_annotation(probe_by: Any, *, passed: bool) -> None:
    agency = Agency()

    def find(call: Call) -> int | None:
        return agency.keys.get(call.key)

    @compensable(undo=agency.cancel, undo_by="fenced_key", probe=find, probe_by=probe_by, refusals=())
    def book(item: str, idempotency_key: str) -> Any:
        """Book an item."""
        agency.book(item, idempotency_key)
        return Pending(reference=idempotency_key, deadline=timedelta(days=1), poll_after=SOON)

    sagas = Countermand(book, name="agency")

    def trip() -> None:
        with sagas.transaction():
            book("flight")

    with nullcontext() if passed else pytest.raises(CheckFailed, match="has returned Pending"):
        check(sagas, trip, state=agency.state, faults=[])


def test_a_graph_that_pauses_for_a_pending_call_is_resumed_once_that_has_finished() -> None:
    agency = Agency()

    def find(call: Call) -> int | None:
        return agency.keys.get(call.key)

    @compensable(undo=agency.cancel, undo_by="fenced_key", probe=find, probe_by="key", refusals=())
    @tool
    def book(item: str, idempotency_key: str) -> Any:
        """Book an item."""
        agency.book(item, idempotency_key)
        return Pending(reference=idempotency_key, deadline=timedelta(days=1), poll_after=timedelta(seconds=0.5))

    report = report_of(agency, [book], faults=[InjectedFault.ROLLBACK, InjectedFault.LOST_RESPONSE])

    assert (report.summary, agency.rows) == ("0 failed, 4 passed", {}), str(report)


def test_a_breakpoint_before_tool_calls_is_passed_like_an_approval() -> None:
    agency = Agency()
    tools = [booking(agency), booking(agency, name="insure")]
    agent = Countermand(name="agency").wrap(create_agent(Model(agency=agency), tools, interrupt_before=["tools"]))

    report = check(agent, "A trip", state=agency.state, faults=[InjectedFault.REFUSAL])

    assert (report.summary, agency.rows) == ("0 failed, 4 passed", {})


@pytest.mark.parametrize("stop", [{"interrupt_before": ["model"]}, {"interrupt_after": ["tools"]}])
def test_a_conversation_that_ends_at_another_breakpoint_is_told_how_to_continue(stop: dict[str, Any]) -> None:
    agency = Agency()
    agent = Countermand(name="agency").wrap(create_agent(Model(agency=agency), [booking(agency)], **stop))

    with pytest.raises((CountermandError, CheckFailed), match=r"at a breakpoint before model.*--input null"):
        check(agent, "A trip", state=agency.state, faults=[])

    assert check(agent, "A trip", None, None, state=agency.state, faults=[]).passed


def test_the_model_is_asked_once_and_its_answers_get_the_new_ids() -> None:
    agency, items = Agency(), list[str]()

    def cancel(call: Call) -> None:
        items.append(call.args["item"])
        agency.cancel(call)

    report = report_of(
        agency, [booking(agency), booking(agency, name="insure", undo=cancel)], faults=[InjectedFault.KILL]
    )

    why = "that needs 'countermand check' with --state"
    assert str(report).splitlines() == [
        "PASSED plain and wrapped",
        "PASSED no fault",
        "PASSED lost context at book(item='flight')",
        "PASSED lost context at insure(item='for 44')",
        "SKIPPED kill",
        f"    Not tested: the undos of book, insure in a fresh process, since {why}.",
        "0 failed, 4 passed",
    ]
    assert (agency.asked, items) == (3, ["for 41", "for 44"])


@pytest.mark.nightly
@pytest.mark.parametrize("has_probe", [True, False])
def test_without_a_state_only_a_probe_verifies_an_undo(has_probe: bool) -> None:
    agency = Agency()

    def find(call: Call) -> int | None:
        return agency.keys.get(call.key)

    probing: dict[str, Any] = {"probe": find, "probe_by": "key"} if has_probe else {}
    report = report_of(agency, [booking(agency, **probing)], state=None, faults=[])

    assert report.passed is has_probe


def test_an_effect_that_the_saga_leaves_in_doubt_is_cleaned_up() -> None:
    agency = Agency()

    report = report_of(agency, undo_needs_the_result(agency, repaired=False), faults=[InjectedFault.LOST_RESPONSE])

    assert "book(item='flight') is left to a person" in str(report.runs[-1])
    assert agency.rows == {}


@pytest.mark.nightly
def test_a_count_that_an_irreversible_call_has_changed_may_stay() -> None:
    agency = Agency()

    @irreversible(approval="never", refusals=())
    def print_ticket(item: str) -> str:
        agency.seats -= 1
        return item

    report = report_of(agency, [booking(agency), print_ticket], faults=[InjectedFault.OTHER_CUSTOMERS])

    assert report.passed, str(report)
    assert (agency.rows, agency.seats) == ({}, 95)


@pytest.mark.nightly
@pytest.mark.parametrize("takes_a_seat", [False, True])
def test_an_undo_may_refuse_to_erase_a_later_write_of_the_same_value(takes_a_seat: bool) -> None:
    agency, writers = Agency(rows={1: "old address"}), list[tuple[str, str]]()

    @tool
    def move(item: str, idempotency_key: str) -> None:
        """Change the address."""
        writers.append((idempotency_key, agency.rows[1]))
        agency.rows[1] = item

    def move_back(call: Call) -> None:
        if writers[-1][0] != call.key:
            raise ToolRefused("the address was changed since, which is no ToolDeclarationError")
        agency.rows[1] = writers.pop()[1]

    tools = [compensable(undo=move_back, undo_by="fenced_key")(move)]
    tools += undo_restores_the_old_stock(agency, repaired=True) if takes_a_seat else []

    report = report_of(agency, tools, faults=[InjectedFault.OTHER_CUSTOMERS])

    assert report.passed, str(report)
    assert (agency.rows, agency.seats) == ({1: "old address"}, 99)


@pytest.mark.nightly
def test_an_undo_that_refuses_for_the_newest_customer_too_is_a_gap() -> None:
    agency = Agency()

    def cancel(call: Call) -> None:
        if len(agency.rows) > 1:
            raise ToolRefused("several bookings match")
        agency.cancel(call)

    report = report_of(agency, [booking(agency, undo=cancel)], faults=[InjectedFault.OTHER_CUSTOMERS])

    assert [bool(run.finding) for run in report.runs] == [False, False, True]
    assert "several bookings match" in str(report.runs[-1])


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("flaw", "shown"),
    [
        ("crashes", "KeyError"),
        ("refuses halfway", "a later booking exists"),
        ("erases the others", '-rows 42: "flight"'),
    ],
)
def test_a_refusal_excuses_nothing_else(flaw: str, shown: str) -> None:
    agency = Agency()

    def cancel(call: Call) -> None:
        own = agency.keys[call.key] or 0
        if own == max(agency.rows):
            agency.cancel(call)
            if flaw == "erases the others":
                agency.rows.clear()
            return
        if flaw == "crashes":
            raise KeyError(own)
        if flaw == "refuses halfway":
            agency.rows[own] = "cancelling"
        raise ToolRefused("a later booking exists")

    report = report_of(agency, [booking(agency, undo=cancel)], faults=[InjectedFault.OTHER_CUSTOMERS])

    assert [bool(run.finding) for run in report.runs] == [False, False, True]
    assert shown in str(report)


@pytest.mark.nightly
@pytest.mark.parametrize("repaired", [False, True])
@pytest.mark.parametrize("shape", ["a row in a list", "a text"])
def test_an_old_count_is_found_in_any_shape(shape: str, repaired: bool) -> None:
    agency = Agency()

    def state() -> object:
        return f"{agency.seats} seats" if shape == "a text" else [{"seats": agency.seats}]

    tools = undo_restores_the_old_stock(agency, repaired=repaired)
    report = report_of(agency, tools, state=state, faults=[InjectedFault.OTHER_CUSTOMERS])

    assert [bool(run.finding) for run in report.runs] == [False, False, not repaired]


@pytest.mark.nightly
def test_a_value_that_follows_from_all_bookings_belongs_to_no_customer() -> None:
    agency = Agency()

    def state() -> object:
        return {"rows": agency.rows, "double rooms": (len(agency.rows) + 1) // 2}

    report = report_of(agency, [booking(agency)], state=state, faults=[InjectedFault.OTHER_CUSTOMERS])

    assert report.passed, str(report)


@pytest.mark.parametrize("repaired", [False, True])
def test_an_undo_must_keep_what_its_call_has_created_for_later_customers_too(repaired: bool) -> None:
    agency, groups = Agency(), dict[str, str]()

    @tool
    def book(item: str, idempotency_key: str) -> int | None:
        """Book an item, in a group that its first customer creates."""
        groups.setdefault(item, idempotency_key)
        return agency.book(item, idempotency_key)

    def cancel(call: Call) -> None:
        agency.cancel(call)
        if not agency.rows if repaired else groups.get(call.args["item"]) == call.key:
            groups.pop(call.args["item"], None)

    def state() -> object:
        return {"rows": agency.rows, "groups": [*groups]}

    tools = [compensable(undo=cancel, undo_by="fenced_key", **RAISES)(book)]
    report = report_of(agency, tools, state=state, faults=[InjectedFault.OTHER_CUSTOMERS])

    assert ("have removed something that the second has relied on" in str(report)) != repaired
    assert (report.passed, state()) == (repaired, {"rows": {}, "groups": []})


def test_a_tool_that_no_other_process_has_is_a_gap_of_a_block() -> None:
    agency, sagas = Agency(), Countermand(name="agency")
    book = cast("Runnable[Any, Any]", booking(agency, name="book_in_this_process"))

    def order() -> None:
        with sagas.transaction():
            book.invoke({"item": "flight"})

    with pytest.raises(CheckFailed, match="no other process can undo book_in"):
        check(sagas, order, state=agency.state, faults=[InjectedFault.KILL])


@pytest.mark.nightly
def test_a_conversation_that_does_not_commit_is_an_error() -> None:
    agency = Agency()

    def any_result(_call: Call) -> bool:
        return True

    with pytest.raises(CountermandError, match=r"without a fault, a declared tool must have an effect.*book"):
        check(agent_of(agency, [booking(agency, refusals=[any_result])]), "A trip")


@pytest.mark.nightly
def test_a_recorded_conversation_gets_a_fault_at_the_write_of_each_message() -> None:
    agency, recorded = Agency(), list[dict[str, Any]]()
    for item in ("flight", "hotel"):
        call = {"id": item, "type": "function", "function": {"name": "book", "arguments": json.dumps({"item": item})}}
        recorded += [{"role": "user", "content": item}, {"role": "assistant", "content": None, "tool_calls": [call]}]
    model = ScriptedModel.from_messages(recorded)
    book = booking(agency, approval="always")
    agent = Countermand(name="agency").wrap(create_agent(model, [book]))

    report = check(agent, *model.said, state=agency.state, faults=[InjectedFault.REFUSAL])

    assert [run.name for run in report.runs[2:]] == ["refusal at book(item='flight')", "refusal at book(item='hotel')"]
    assert agency.rows == {}


@pytest.mark.nightly
def test_a_chat_that_waits_in_an_interrupt_gets_a_fault_in_each_turn() -> None:
    agency = Agency()
    book: Any = booking(agency)

    def act(state: MessagesState) -> None:
        book.invoke({"item": state["messages"][-1].text})

    def listen(_state: MessagesState) -> dict[str, Any]:
        return {"messages": [interrupt("Anything else?")]}

    builder: Any = StateGraph(MessagesState)
    builder.add_sequence([act, listen]).add_edge(START, "act").add_edge("listen", "act")
    chat = Countermand(book, name="agency").wrap(builder.compile(), on_interrupt="commit")

    report = check(chat, "flight", "hotel", state=agency.state)

    assert {run.name for run in report.runs} > {"rollback at book(item='flight')", "rollback at book(item='hotel')"}
    assert str(report.runs[0]) == "PASSED plain and wrapped"
    assert agency.rows == {}


def test_a_rollback_that_the_plain_graph_would_not_make_is_named_first() -> None:
    agency = Agency()

    @compensable(undo=lambda _: None)
    def redeem(item: str) -> None:
        raise ToolRefused(f"no coupon {item}")

    report = report_of(agency, [booking(agency), redeem])

    assert "the plain graph keeps book(item='flight'), and the wrapped one does not" in str(report.runs[0].finding)
    assert (len(report.runs), agency.rows) == (2, {})


@pytest.mark.parametrize(
    ("after_booking", "note"),
    [
        ("asks", "book(item='flight') is called once more"),
        ("reads the provider", "SKIPPED plain and wrapped\n    The graph depends on more"),
    ],
)
def test_only_a_difference_that_wrapping_makes_is_named(after_booking: str, note: str) -> None:
    agency = Agency()
    book: Any = booking(agency)

    def act(_state: MessagesState) -> dict[str, Any]:
        book.invoke({"item": "flight"})
        return {"messages": [interrupt("Sure?") if after_booking == "asks" else f"Has rows: {bool(agency.rows)}"]}

    builder: Any = StateGraph(MessagesState)
    graph = Countermand(book).wrap(builder.add_node(act).add_edge(START, "act").compile(), on_interrupt="hold")

    report = check(graph, "A flight", "yes", state=agency.state, faults=[])

    assert note in str(report.runs[0])
    assert agency.rows == {}


@pytest.mark.nightly
def test_a_fault_at_a_call_that_fails_by_itself_does_not_pass() -> None:
    agency = Agency()

    def is_second_booking(call: Call[int]) -> bool:
        return call.result > 41

    report = report_of(agency, [booking(agency, refusals=[is_second_booking])], faults=[InjectedFault.ROLLBACK])

    assert "the fault has tested nothing" in str(report.runs[-1].finding)


@pytest.mark.nightly
def test_a_deletion_that_is_declared_rightly_passes() -> None:
    agency = Agency(rows={1: "flight"})

    @restorable(
        read=lambda _: {"item": agency.rows[1]} if agency.rows else None,
        write=lambda call: agency.rows.update({1: call.value["item"]}),
        sets=lambda _: None,
        locks="row:{args.item}",
    )
    @tool
    def delete(item: str) -> None:
        """Delete a booking."""
        agency.rows = {number: row for number, row in agency.rows.items() if row != item}

    faults = [InjectedFault.ROLLBACK, InjectedFault.LOST_RESPONSE]
    report = check(agent_of(agency, [delete]), "No trip", state=agency.state, faults=faults)

    assert (report.passed, agency.rows) == (True, {1: "flight"})


@pytest.mark.nightly
def test_an_irreversible_call_whose_probe_finds_its_lost_response_passes() -> None:
    agency = Agency()
    sent: list[str] = []

    @irreversible(approval="never", outbox=True, probe=lambda _: {"id": 1} if sent else None, probe_by="key")
    @tool
    def send(item: str, idempotency_key: str) -> dict[str, int]:
        """Send the ticket."""
        sent.append(f"{item} {idempotency_key}")
        return {"id": 1}

    agent = agent_of(agency, [booking(agency), send])

    assert check(agent, "A trip", state=agency.state, stage=sent.clear, faults=[InjectedFault.LOST_RESPONSE]).passed


@pytest.mark.nightly
def test_an_order_that_can_no_longer_be_undone_is_not_blamed_on_its_undo() -> None:
    agency = Agency()
    shipped = booking(agency, undoable=lambda _: False, probe=lambda call: agency.keys.get(call.key), probe_by="key")

    with pytest.raises(CheckFailed, match="check a conversation that ends earlier"):
        check(agent_of(agency, [shipped]), "A trip", state=agency.state, faults=[InjectedFault.ROLLBACK])
