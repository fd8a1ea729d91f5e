"""Applications whose runs the tests record and replay."""

import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from typing import Any

from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.tools import BaseTool, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph

from countermand import Call, Money, ToolRefused, compensable, irreversible, read_only
from countermand.testing import OfflineModel
from tests.support.declarations import RAISES

KEY = "sk-live_abcdefghijklmnop1234"


class SoldOut(Exception):
    def __init__(self, item: str, *, left: int) -> None:
        super().__init__(f"{left} of {item}")


@dataclass
class Shop:
    """Its log has every call of a model, a tool or an undo."""

    log: list[str] = field(default_factory=list[str])
    numbers: count[int] = field(default_factory=lambda: count(41))

    def tools(self, refusals: tuple[type[Exception], ...] = (SoldOut,)) -> list[BaseTool]:
        @tool
        def search(item: str) -> str:
            """Search."""
            self.log.append("search")
            return f"found {item}; api_key={KEY}; db_pass=letmein; cookie: session=letmein"

        @read_only
        async def quote(item: str) -> tuple[str, int]:
            self.log.append("quote")
            return item, 100

        def price(_call: Call) -> Money:
            self.log.append("price")
            return Money(amount=100, currency="eur")

        def cancel(call: Call[dict[str, int]]) -> None:
            self.log.append(f"undo {call.result['id']}")

        @compensable(undo=cancel, refusals=refusals, price=price, alternatives=[])
        def book(item: str) -> dict[str, int]:
            self.log.append(f"book {item}")
            if item == "car":
                raise SoldOut(item, left=0)
            return {"id": next(self.numbers)}

        @irreversible(outbox=True, price="free")
        def mail(item: str) -> None:
            self.log.append(f"mail {item}")

        return [search, quote, book, mail]


class Model(OfflineModel):
    """Makes the calls of the last message, as in ``book:flight+book:hotel mail:last``; ``last`` is the last result."""

    shop: Any

    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        self.shop.log.append("model")
        asked = max(place for place, message in enumerate(messages) if message.type == "human")
        done = sum(message.type == "ai" for message in messages[asked:])
        calls = [
            call.split(":") for group in messages[asked].text.split()[done : done + 1] for call in group.split("+")
        ]
        last = messages[-1].text if isinstance(messages[-1], ToolMessage) else ""
        made = [{"name": name, "args": {"item": item.replace("last", last)}} for name, item in calls]
        return AIMessage(
            "Done." * (not calls), tool_calls=[c | {"id": f"{len(messages)}-{n}"} for n, c in enumerate(made)]
        )


@dataclass
class Hotel:
    """Each of its bugs leaves the tools' results as they were."""

    bug: str = ""
    rooms: int = 9
    rows: dict[str, tuple[str, int, str]] = field(default_factory=dict[str, tuple[str, int, str]])
    made: list[str] = field(default_factory=list[str])

    def state(self) -> object:
        return {"rooms": self.rooms, "rows": self.rows}

    def booking(self, **declared: Any) -> Any:
        def cancel(call: Call[str]) -> None:
            keeps_suite = self.bug == "an early undo does nothing" and call.args["item"] == "suite"
            if not keeps_suite and self.rows.pop(call.result, None):
                self.rooms += 2 if self.bug == "takes two rooms" else 1

        @compensable(undo=cancel, **RAISES | declared)
        def book(item: str) -> str:
            if item == "attic":
                raise ToolRefused("sold out")
            self.made.append(item)
            reference = str(uuid.uuid4())
            if self.bug != "forgets to save":
                self.rooms -= 2 if self.bug == "takes two rooms" else 1
                price = 81 if self.bug == "saves another price" else 80
                self.rows[reference] = (item, price, datetime.now(UTC).isoformat())
            return reference

        return book

    def agent(self, *middleware: Any, **declared: Any) -> Any:
        def greet(item: str) -> str:
            """Greet."""
            return item

        tools = [greet] if self.bug == "loses its tool" else [greet, self.booking(**declared)]
        agent = create_agent(Model(shop=Shop()), tools, middleware=middleware)
        builder: Any = StateGraph(MessagesState)
        builder.add_node("desk", agent).add_node("complaints", agent)
        return builder.add_edge(START, "complaints" if self.bug == "routes wrongly" else "desk").compile(
            InMemorySaver()
        )
