# pyright: basic
"""Parallel branches by ``Send``. One fails, and the others are undone."""

import operator
from typing import Annotated, TypedDict

import travel
from langchain_core.tools import ToolException
from langgraph.graph import START, StateGraph
from langgraph.types import Send

from countermand import Countermand, SagaRolledBack, compensable


@compensable(undo=lambda call: travel.cancel("u42", call.result["booking_id"]), refusals=[ToolException])
def book(kind: str) -> dict:
    """Book a flight, a hotel or a car."""
    return travel.book("u42", kind, "Oslo")


sagas = Countermand(book)


class Trip(TypedDict):
    """What to book, and what is booked."""

    kinds: list[str]
    bookings: Annotated[list, operator.add]


def arrange(state: Trip) -> dict:
    return {"bookings": [book(*state["kinds"])]}


builder = StateGraph(Trip).add_node(arrange)
builder.add_conditional_edges(START, lambda state: [Send("arrange", {"kinds": [kind]}) for kind in state["kinds"]])
graph = sagas.wrap(builder.compile())

if __name__ == "__main__":
    try:
        with sagas.transaction():  # without it, the run is undone too, but raises its own ToolException
            graph.invoke({"kinds": ["flight", "hotel", "car"], "bookings": []})
    except SagaRolledBack as rolled_back:
        print(f"{rolled_back.report.state}: {rolled_back.message}")
    travel.show()
