"""What the examples share: a provider that has no cars, and a model that follows a script."""

from typing import Any, Self, override

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import ToolException

TRIP = [(f"book_{kind}", {"city": "Oslo"}) for kind in ("flight", "hotel", "car")]

_bookings: dict[tuple[str, str], str] = {}


def book(user: str, kind: str, city: str) -> dict[str, str]:
    if kind == "car":
        raise ToolException(f"no cars left in {city}")
    _bookings[user, f"{kind}-{city}"] = "booked"
    return {"booking_id": f"{kind}-{city}"}


def cancel(user: str, booking_id: str) -> None:
    _bookings[user, booking_id] = "cancelled"


def show() -> None:
    for (_, booking_id), status in sorted(_bookings.items()):
        print(booking_id, status)


class Scripted(BaseChatModel):
    """Makes the calls of its script, one in each answer."""

    script: list[tuple[str, Any]]

    @property
    @override
    def _llm_type(self) -> str:
        return "scripted"

    @override
    def bind_tools(self, *args: object, **kwargs: object) -> Self:
        return self

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        turn = sum(isinstance(message, AIMessage) for message in messages)
        calls = [{"name": name, "args": given, "id": f"call{turn}"} for name, given in self.script[turn : turn + 1]]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "No car.", tool_calls=calls))])
