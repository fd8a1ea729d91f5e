"""``check`` says what a first declaration lacks, and passes once that is declared."""

from collections.abc import Callable
from datetime import time
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.types import interrupt

from countermand import Call, Countermand, compensable
from countermand.testing import CheckFailed, InjectedFault, ScriptedModel, check
from countermand.testing.replay.report import CheckReport
from tests.support.declarations import RAISES

Answers = tuple[Callable[[str], object], Callable[[ValueError], object]]
"""How a tool reports a booking, and how an invalid time."""


def raises(error: ValueError) -> object:
    raise error


STYLES: dict[str, Answers] = {
    "text": (lambda at: f"Table booked for {at}.", lambda error: f"Sorry, that time is no good ({error})"),
    "catch-all": (lambda at: f"✅ Booking 41 confirmed for {at}", lambda error: f"❌ Error booking: {error}"),
    "dict": (lambda at: {"success": True, "at": at}, lambda _: {"success": False, "message": "Use HH:MM."}),
    "exception": (lambda at: at, raises),
}


def report_of(style: str, faults: list[InjectedFault], tables: list[str] | None = None, **declared: Any) -> CheckReport:
    booked = [] if tables is None else tables
    on_success, on_error = STYLES[style]

    def cancel(call: Call) -> None:
        booked[:] = [table for table in booked if table != call.args["at"]]

    @compensable(undo=cancel, **RAISES | declared)
    def book(at: str) -> object:
        try:
            time.fromisoformat(at)
        except ValueError as error:
            return on_error(error)
        booked.append(at)
        return on_success(at)

    agent = Countermand(book, name="diner").wrap(create_agent(ScriptedModel.calling("book", {"at": "19:00"}), [book]))
    try:
        return check(agent, "A table", state=lambda: booked, faults=faults)
    except CheckFailed as failed:
        return failed.report


REFUSALS: dict[str, object] = {
    "text": lambda call: "no good" in call.result,
    "catch-all": lambda call: "Invalid isoformat" in call.result,
    "dict": lambda call: call.result.get("message") == "Use HH:MM.",
    "exception": ValueError,
}


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("style", STYLES)
def test_a_finding_names_the_declaration_that_repairs_it(style: str) -> None:
    first = report_of(style, [InjectedFault.INVALID_ARGUMENT])
    second = report_of(style, [InjectedFault.INVALID_ARGUMENT], refusals=[REFUSALS[style]])

    assert "refusals=" in str(first.runs[-1].finding)
    assert second.passed, str(second)


def test_a_tools_own_question_is_no_error_to_declare() -> None:
    booked: set[str] = set()

    @compensable(undo=lambda call: booked.discard(call.result), interrupts_first=True, refusals=())
    def book(at: str) -> str:
        interrupt("Are you sure?")
        booked.add(at)
        return at

    agent = Countermand(book, name="diner").wrap(create_agent(ScriptedModel.calling("book", {"at": "19:00"}), [book]))
    report = check(agent, "A table", "yes", state=lambda: booked, faults=[InjectedFault.INVALID_ARGUMENT])

    assert (report.runs[-1].fault, report.runs[-1].verdict) == (InjectedFault.INVALID_ARGUMENT, "skipped")


def test_a_probe_that_misses_its_effect_is_a_gap() -> None:
    assert "misses its effect" in str(report_of("exception", [], probe=lambda _: None))


def test_an_approval_without_a_checkpointer_is_pointed_out() -> None:
    assert "an approval needs a checkpointer" in str(report_of("exception", [], approval="always"))
