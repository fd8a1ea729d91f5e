"""The words in which a customer reads of calls and causes."""

import re
from dataclasses import replace
from datetime import timedelta

import pytest

from countermand.agents.plain_words import reason_of, reason_of_refusal
from countermand.saga.model.errors import ToolBusy, ToolUnavailable
from countermand.saga.model.ids import short_reference
from countermand.saga.model.reports import CauseKind, RollbackCause
from countermand.saga.model.tool_descriptor import ToolDescriptor, describe
from countermand.saga.records.call_names import name_of_call

BOOK = ToolDescriptor(options={"name": "book_hotel", "effect": "compensable"}, functions=("undo",), undo="").as_tool()


@pytest.mark.parametrize(
    ("description", "named"),
    [
        ("Reserve a room.", "reserve a room (Ritz)"),
        ("Reserve a room. Pass the hotel_id.", "reserve a room (Ritz)"),
        ("Reserve a\n    guest's room\n\nArgs:\n    hotel: Its name.", "reserve a guest's room (Ritz)"),
        ("SNCF-Hotel für Gäste buchen.", "SNCF-Hotel für Gäste buchen (Ritz)"),
        ("Reserve the room of a hotel_id.", "book hotel (Ritz)"),
        ("Reserve a room, a table or a car.", "book hotel (Ritz)"),
        ("POST /v1/bookings", "book hotel (Ritz)"),
        ("Reserve " + "a very " * 20 + "long room.", "book hotel (Ritz)"),
        ("book_hotel", "book hotel (Ritz)"),
    ],
)
def test_a_call_is_named_by_a_plain_first_sentence_in_any_process(description: str, named: str) -> None:
    tool = replace(BOOK, description=description, dynamic=False)

    assert name_of_call(tool.name, tool, {"hotel": "Ritz"}) == named
    assert name_of_call(tool.name, describe(tool).as_tool(), {"hotel": "Ritz"}) == named


@pytest.mark.parametrize(
    ("refusal", "reason"),
    [
        ("It is full.", "It is full"),
        ('{"message": "It is full"}', "It is full"),
        ('{"code": 409}', "it was declined"),
        ("hotel_id must be a number", "it was declined"),
        (str(ToolBusy.timed_out("room:7", timedelta())), "we are busy with another request for it"),
        (ToolUnavailable("HTTP 503").for_model("book").removeprefix("book: "), "we had a technical problem"),
    ],
)
def test_a_refusal_is_passed_on_only_if_it_is_for_people(refusal: str, reason: str) -> None:
    assert reason_of_refusal(refusal, BOOK, {"hotel_id": "Ritz"}, was_sent=True).startswith(reason)


@pytest.mark.parametrize("kind", sorted({*CauseKind} - {CauseKind.REVOKED}))
def test_every_failure_has_a_reason_without_its_developers_text(kind: CauseKind) -> None:
    reason = reason_of(RollbackCause(kind=kind, step_no=1, message="KeyError at node tools", advice="declare it"))

    assert re.fullmatch("[a-z ]+", reason)
    assert "node" not in reason


def test_a_short_reference_has_ten_digits_and_never_changes() -> None:
    references = {short_reference(f"chat/t{turn}") for turn in range(1000)}

    assert len(references) == 1000
    assert all(re.fullmatch(r"\d{4}-\d{4}-\d{2}", reference) for reference in references)
    # Customers have written it down, and records are indexed by it.
    assert short_reference("run-0582ff35d0eb49aab750cb6efaa03060") == "6435-2314-07"
