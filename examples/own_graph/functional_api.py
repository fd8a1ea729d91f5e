# pyright: basic
"""LangGraph's functional API, with a plain function as the tool."""

import travel
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task

from countermand import Countermand, SagaRolledBack, compensable


@compensable(undo=lambda call: travel.cancel("u42", call.result["booking_id"]), refusals=[ToolException])
def book(kind: str) -> dict:
    """Book a flight, a hotel or a car."""
    return travel.book("u42", kind, "Oslo")


sagas = Countermand(book)


@task
def arrange(kind: str) -> dict:
    return book(kind)


@sagas.wrap
@entrypoint(checkpointer=InMemorySaver())
def trip(kinds: list[str]) -> list[dict]:
    return [arrange(kind).result() for kind in kinds]


if __name__ == "__main__":
    try:
        with sagas.transaction():  # without it, the run is undone too, but raises its own ToolException
            trip.invoke(["flight", "hotel", "car"], {"configurable": {"thread_id": "1"}})
    except SagaRolledBack as rolled_back:
        print(f"{rolled_back.report.state}: {rolled_back.message}")
    travel.show()
