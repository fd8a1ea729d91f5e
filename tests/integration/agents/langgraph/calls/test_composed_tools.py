"""Declared tools as parts of other tools: as their undo, their probe, or their code."""

from collections.abc import Callable
from typing import Any

import pytest
from langchain_core.messages import ToolMessage
from langchain_core.tools import ToolException, tool

from countermand import Call, Countermand, Failed, SagaState, ToolRefused, compensable, read_only
from tests.support.composed_undos import UNDOS
from tests.support.own_graphs import GO, Desk
from tests.support.rollbacks import rolled_back_after


def raise_refusal() -> object:
    raise ToolException("That slot is taken.")


REFUSALS: dict[str, Callable[[], object]] = {
    "text": lambda: "That slot is taken.",
    "handled exception": raise_refusal,
    "message": lambda: ToolMessage("That slot is taken.", tool_call_id="1", status="error"),
    "failed": lambda: Failed(reason="That slot is taken."),
}


class Calendar:
    """One slot, which Ada holds. Booking it again is the undo of cancelling it."""

    def __init__(self, undo_with: Callable[[Any], Any], refuse: Callable[[], object] = raise_refusal) -> None:
        self.holder: str | None = "ada"

        @tool
        def book(who: str) -> object:
            """Book the slot."""
            if self.holder:
                return refuse()
            self.holder = who
            return "Done."

        book.handle_tool_error = book.handle_validation_error = True
        declared = compensable(undo=lambda _: None, refusals=[ToolException, lambda call: call.result != "Done."])(book)

        @compensable(undo=undo_with(declared), refusals=(ToolRefused,))
        def cancel(who: str) -> str:
            self.holder = None
            return f"Cancelled for {who}."

        self.cancel = cancel


@pytest.mark.parametrize("undo", UNDOS)
def test_a_declared_tool_undoes_another(sagas: Countermand, undo: str) -> None:
    calendar = Calendar(UNDOS[undo])

    state = rolled_back_after(sagas, lambda: calendar.cancel("ada")).state

    assert (calendar.holder, state) == ("ada", SagaState.COMPENSATED)


@pytest.mark.parametrize("refusal", REFUSALS)
@pytest.mark.parametrize("undo", UNDOS)
def test_the_refusal_of_that_tool_fails_the_undo(sagas: Countermand, undo: str, refusal: str) -> None:
    calendar = Calendar(UNDOS[undo], REFUSALS[refusal])

    state = rolled_back_after(sagas, lambda: calendar.cancel("ada"), lambda: setattr(calendar, "holder", "eve")).state

    assert (calendar.holder, state) == ("eve", SagaState.NEEDS_ATTENTION)


def test_invalid_arguments_for_that_tool_fail_the_undo(sagas: Countermand) -> None:
    calendar = Calendar(lambda book: lambda call: book.invoke({"name": call.args["who"]}))

    state = rolled_back_after(sagas, lambda: calendar.cancel("ada")).state

    assert (calendar.holder, state) == (None, SagaState.NEEDS_ATTENTION)


def test_each_call_within_an_undo_has_its_own_key_which_a_retry_repeats(sagas: Countermand) -> None:
    postings: dict[str, int] = {}
    faults = [ConnectionResetError()]

    @compensable(undo=lambda _: None)
    def credit(amount: int, idempotency_key: str) -> None:
        postings.setdefault(idempotency_key, amount)

    def refund_in_halves(call: Call) -> None:
        credit(call.args["amount"] // 2)
        credit(call.args["amount"] // 2)
        if faults:
            raise faults.pop()

    @compensable(undo=refund_in_halves)
    def debit(amount: int, idempotency_key: str) -> None:
        postings.setdefault(idempotency_key, -amount)

    rolled_back_after(sagas, lambda: debit(10))

    assert (faults, [*postings.values()]) == ([], [-10, 5, 5])


def test_a_declared_read_is_a_probe(sagas: Countermand) -> None:
    seats: list[str] = []

    @read_only
    def find_seat(seat: str) -> str | None:
        return seat if seat in seats else None

    @compensable(
        undo=lambda call: seats.remove(call.args["seat"]),
        probe=lambda call: find_seat(call.args["seat"]),
        refusals=(ToolRefused,),
    )
    def take_seat(seat: str) -> str:
        seats.append(seat)
        raise TimeoutError

    with sagas.transaction():
        assert take_seat("12A") == "12A"

    assert seats == ["12A"]


def test_a_tool_reuses_the_code_of_another_and_only_its_own_undo_runs(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))
    def book_flight() -> object:
        return desk.book.func("flight")

    rolled_back_after(sagas, book_flight)

    assert (desk.made, desk.cancelled) == (["flight"], [0])


def test_an_undo_cannot_begin_a_saga_whose_outcome_it_would_hide(sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(desk.agent("book:car"))
    calendar = Calendar(lambda _: lambda _: agent.invoke(GO))

    state = rolled_back_after(sagas, lambda: calendar.cancel("ada")).state

    assert (calendar.holder, state) == (None, SagaState.NEEDS_ATTENTION)
