# ruff: noqa: ANN401, S307 - options are passed on as they are, and the lines that check prints are run
# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
"""``check`` prints the lines that a first declaration lacks, and those lines repair it."""

from collections.abc import Callable
from datetime import time
from typing import Any

import pytest
from langchain.agents import create_agent

from countermand import Call, Countermand, compensable
from countermand.testing import CheckFailed, InjectedFault, ScriptedModel, check
from countermand.testing.fault_check import CheckReport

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

    @compensable(undo=cancel, **declared)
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


def options_in(report: CheckReport) -> dict[str, Any]:
    """The lines for ``success`` and ``refusals``, as a user would paste them."""
    lines = [line for line in report.tools[0].additions if line.startswith(("success=", "refusals="))]
    return eval(f"dict({''.join(lines)})")


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("style", STYLES)
def test_the_printed_lines_close_the_gap_and_match_no_other_error(style: str) -> None:
    first = report_of(style, [InjectedFault.INVALID_ARGUMENT])
    options = options_in(first)
    second = report_of(style, [InjectedFault.INVALID_ARGUMENT], **options)

    assert not first.passed
    assert second.passed, str(second)
    assert options_in(second) == {}
    functions = [options.get("success"), *(each for each in options["refusals"] if not isinstance(each, type))]
    other_error = {"success": False, "message": "disk full"} if style == "dict" else "❌ Error booking: disk full"
    assert not any(function(Call({}).with_result(other_error)) for function in functions if function)


def test_refusals_that_match_any_error_are_pointed_out() -> None:
    report = report_of("catch-all", [InjectedFault.INVALID_ARGUMENT], refusals=[lambda call: "❌" in call.result])

    assert "Its refusals match any error" in str(report)


def test_a_probe_that_misses_its_effect_is_a_gap() -> None:
    assert "its probe misses the call's effect" in str(report_of("exception", [], probe=lambda _: None))


def test_an_approval_without_a_checkpointer_is_pointed_out() -> None:
    assert 'approval="never",' in report_of("exception", [], approval="always").tools[0].additions
