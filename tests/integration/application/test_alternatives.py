"""Which later call settles a refusal."""

from contextlib import suppress

import pytest
from langchain_core.tools import ToolException

from countermand import Countermand, SagaRolledBack, compensable
from countermand.tools import ToolDeclarationError
from tests.support.own_graphs import GO, Desk


@pytest.mark.parametrize("items", ["flight car hotel", "car flight hotel", "flight hotel car"])
def test_the_next_item_of_an_order_is_no_alternative(sagas: Countermand, desk: Desk, items: str) -> None:
    with pytest.raises(SagaRolledBack, match="no cars left"):
        sagas.wrap(desk.agent(*(f"book:{item}" for item in items.split()))).invoke(GO)

    assert (desk.made, desk.booked) == (["flight", "hotel"], [])


@pytest.mark.parametrize(
    ("calls", "alternatives", "booked"),
    [
        ("Rome:car Rome:van", None, ["van"]),
        ("Oslo:bike Rome:car Rome:van", None, []),
        ("Rome:car Oslo:bike Rome:van", ["what"], ["bike", "van"]),
        ("Oslo:bike Rome:car Bern:van", None, []),
        ("Rome:bike Rome:car Rome:van", None, []),
        ("Rome:bike Rome:car Rome:van", ["what"], ["bike", "van"]),
        ("Rome:car Oslo:van", ["what"], []),
        ("Rome:car Rome:van", [], []),
    ],
)
def test_an_alternative_is_the_sole_effect_or_is_declared(
    sagas: Countermand, desk: Desk, calls: str, alternatives: list[str] | None, booked: list[str]
) -> None:
    @compensable(undo=desk.cancel, alternatives=alternatives)
    def rent(city: str, what: str) -> object:
        return {**desk.reserve(what), "city": city}

    with suppress(SagaRolledBack), sagas.transaction():
        for call in calls.split():
            with suppress(ToolException):
                rent(*call.split(":"))

    assert desk.booked == booked


def test_a_commit_shows_what_was_refused(sagas: Countermand, desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    with sagas.transaction() as saga:
        sagas.wrap(desk.agent("book:car", "book:bike")).invoke(GO)

    (refusal,) = saga.refusals
    assert desk.booked == ["bike"]
    assert "no cars left" in refusal
    assert f"saga {saga.id} committed without a call that was refused: {refusal}" in caplog.messages


def test_alternatives_name_arguments(desk: Desk) -> None:
    with pytest.raises(ToolDeclarationError, match=r"'item'.*what"):
        compensable(undo=desk.cancel, alternatives=["item"])(desk.reserve)


@pytest.mark.parametrize(("last", "booked"), [("room", ["room", "seat"]), ("car", [])])
def test_an_inner_agent_or_block_excuses_only_its_own_refusals(
    sagas: Countermand, desk: Desk, last: str, booked: list[str]
) -> None:
    with suppress(SagaRolledBack), sagas.transaction():
        sagas.wrap(desk.agent("book:seat book:car"), on_refusal="continue").invoke(GO)
        with sagas.transaction(on_refusal="continue"):
            sagas.wrap(desk.agent("book:car")).invoke(GO)
        sagas.wrap(desk.agent(f"book:{last}")).invoke(GO)

    assert desk.booked == booked
