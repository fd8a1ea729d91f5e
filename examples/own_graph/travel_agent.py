# pyright: basic
"""``create_agent``, with the signed-in user in the runtime's context. Without a car, the trip is undone."""

from dataclasses import dataclass

import travel
from langchain.agents import create_agent
from langchain.tools import ToolRuntime, tool
from langchain_core.messages import HumanMessage
from langchain_core.tools import ToolException

from countermand import Countermand, Principal, SagaRolledBack, compensable

sagas = Countermand()
cancellable = compensable(
    undo=lambda call: travel.cancel(str(call.principal.user), call.result["booking_id"]), refusals=[ToolException]
)


@dataclass
class Context:
    """Who is signed in."""

    user_id: str


@cancellable
@tool
def book_flight(city: str, runtime: ToolRuntime[Context]) -> dict:
    """Book a flight."""
    return travel.book(runtime.context.user_id, "flight", city)


@cancellable
@tool
def book_hotel(city: str, runtime: ToolRuntime[Context]) -> dict:
    """Book a hotel."""
    return travel.book(runtime.context.user_id, "hotel", city)


@cancellable
@tool
def book_car(city: str, runtime: ToolRuntime[Context]) -> dict:
    """Book a car."""
    return travel.book(runtime.context.user_id, "car", city)


agent = sagas.wrap(
    create_agent(travel.Scripted(script=travel.TRIP), [book_flight, book_hotel, book_car], context_schema=Context),
    principal=lambda runtime: Principal(user=runtime.context.user_id),
)

if __name__ == "__main__":
    try:
        agent.invoke({"messages": [HumanMessage("Flight, hotel and car in Oslo")]}, context=Context("u42"))
    except SagaRolledBack as rolled_back:
        print(f"{rolled_back.report.state}: {rolled_back.message}")
    travel.show()
