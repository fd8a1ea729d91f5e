"""An undo gets the arguments of its call, and a repeat is recognized by them."""

from datetime import datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt
from pydantic import BaseModel, Field, RootModel

from countermand import Countermand, compensable
from countermand.tools import ToolDeclarationError
from tests.integration.tools.declarations.support import revoked
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, chain
from tests.support.rollbacks import rolled_back_after

BEFORE_SUMMER_TIME = datetime(2027, 3, 15, 9, tzinfo=ZoneInfo("Europe/Oslo"))


class Series(BaseModel):
    starts: list[datetime]


def weekly(series: Series) -> set[float]:
    return {(start + timedelta(weeks=week)).timestamp() for start in series.starts for week in range(4)}


@pytest.mark.parametrize("is_revoked", [False, True])
async def test_a_date_keeps_its_time_zone(sagas: Countermand, is_revoked: bool) -> None:
    slots = {0.0}

    @compensable(undo=lambda call: slots.difference_update(weekly(call.args["series"])))
    def book(series: Series) -> None:
        slots.update(weekly(series))

    series = Series(starts=[BEFORE_SUMMER_TIME])
    if is_revoked:
        report = await revoked(sagas, book, series=series)
    else:
        report = rolled_back_after(sagas, lambda: book(series))

    assert (report.state, slots) == ("compensated", {0.0})


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("default", [0, 0.0, 0.1])
def test_a_default_of_another_type_than_its_annotation_is_undone(sagas: Countermand, default: float) -> None:
    charges = []

    @compensable(undo=lambda call: charges.remove(call.result), **RAISES)
    def charge(amount: Decimal, tip: Decimal = default) -> float:
        charges.append(total := float(amount) + float(tip))
        return total

    report = rolled_back_after(sagas, lambda: charge(Decimal("9.90")))

    assert (report.state, charges) == ("compensated", [])


class Party(BaseModel):
    seat_numbers: set[float] = Field(alias="seatNumbers")


SETS = {
    "plain": (set[float], set),
    "with an alias": (Party, lambda numbers: Party(seatNumbers=numbers)),
    "as a root model": (RootModel[set[float]], RootModel[set[float]]),
}


@pytest.mark.parametrize(("kind", "make"), SETS.values(), ids=SETS)
def test_a_resumed_call_is_recognized_whatever_the_order_of_its_set(sagas: Countermand, kind, make) -> None:
    booked = []
    # These collide in a set, so they stay in the order in which they were added. Texts have another in each process.
    orders = iter([[0.0, 8.0], [8.0, 0.0]])

    @compensable(undo=lambda call: booked.remove(call.args["seats"]))
    def book(seats: kind) -> None:
        booked.append(seats)

    def node(_state: object) -> None:
        book(make(next(orders)))
        interrupt("Add a meal?")

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()), on_interrupt="hold")
    graph.invoke(GO, THREAD)

    assert (graph.invoke(Command(resume="yes"), THREAD).report.state, booked) == ("committed", [make([0.0, 8.0])])


@pytest.mark.parametrize("as_tool", [tool, lambda function: function], ids=["tool", "function"])
def test_a_generator_is_rejected(as_tool) -> None:
    def reserve(items: list[str]):
        """Reserve each item."""
        yield from items

    with pytest.raises(ToolDeclarationError, match="is a generator"):
        compensable(undo=lambda _: None, refusals=())(as_tool(reserve))
