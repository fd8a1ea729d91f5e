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


def report_of_catch_all(**declared: Any) -> CheckReport:
    """The same answer comes before the write for an invalid bike, and after it for invalid days."""
    rentals: list[str] = []

    @compensable(undo=lambda call: rentals.remove(call.result), success=lambda call: call.result == "red", **declared)
    def rent(bike: str, days: int) -> str:
        if bike != "red":
            return "Rental not stored."
        rentals.append(bike)
        return bike if days > 0 else "Rental not stored."

    model = ScriptedModel.calling("rent", {"bike": "red", "days": 2})
    agent = Countermand(rent, name="kiosk").wrap(create_agent(model, [rent]))
    with pytest.raises(CheckFailed) as failed:
        check(agent, "A bike", state=lambda: rentals, stage=rentals.clear, faults=[InjectedFault.INVALID_ARGUMENT])
    return failed.value.report


def test_an_answer_that_a_later_run_shows_with_a_change_is_not_proposed_as_a_refusal() -> None:
    said = str(report_of_catch_all())

    assert "so it is no refusal" in said
    assert "lambda" not in said


def test_a_declared_refusal_that_follows_the_write_is_a_gap() -> None:
    said = str(report_of_catch_all(refusals=[lambda call: "not stored" in call.result]))

    assert "days=-1) has changed the providers' state, and counts as refused" in said


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("style", STYLES)
def test_the_proposed_refusal_repairs_the_declaration(style: str) -> None:
    finding = report_of(style, [InjectedFault.INVALID_ARGUMENT]).runs[-1].findings[0]

    refusals = eval(f"[{finding.advice.splitlines()[-1]}]")  # noqa: S307 - as its user would paste it

    assert report_of(style, [InjectedFault.INVALID_ARGUMENT], refusals=refusals).passed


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
