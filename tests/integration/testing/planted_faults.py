"""A small travel agency, and tools for it that each have one wrong declaration, or its repair."""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import count
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.tools import BaseTool, tool

from countermand import Call, ToolRefused, compensable, irreversible, read_only
from countermand.testing import InjectedFault, OfflineModel
from tests.support.declarations import RAISES

SOON = timedelta(milliseconds=1)
REGION = ContextVar("region", default="none")


@dataclass
class Agency:
    """Rows get numbers that are never used again. A request with a known key has no effect."""

    rows: dict[int, str] = field(default_factory=dict[int, str])
    keys: dict[str, int | None] = field(default_factory=dict[str, int | None])
    seats: int = 99
    numbers: count[int] = field(default_factory=lambda: count(41))
    asked: int = 0

    def book(self, item: str, key: str | None = None) -> int | None:
        if key in self.keys:
            return self.keys[key]
        self.rows[number := next(self.numbers)] = item
        self.keys |= {key: number} if key else {}
        return number

    def cancel(self, call: Call) -> None:
        self.rows.pop(self.keys.get(call.key) or 0, None)
        self.keys[call.key] = None

    def state(self) -> object:
        return {"rows": self.rows, "seats": self.seats}


class Model(OfflineModel):
    """Calls each offered tool once, and gives it the last result as its item."""

    agency: Any

    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        self.agency.asked += 1
        results = [message.text for message in messages if isinstance(message, ToolMessage)]
        names = [offer["function"]["name"] for offer in self.offered][len(results) :]
        args = {"item": f"for {results[-1]}" if results else "flight"}
        return AIMessage("", tool_calls=[{"name": name, "args": args, "id": name} for name in names[:1]])


def booking(agency: Agency, *, sends_key: bool = True, name: str = "book", **declared: Any) -> BaseTool:
    @tool(name)
    def book(item: str, idempotency_key: str) -> int | None:
        """Book an item."""
        return agency.book(item, idempotency_key if sends_key else None)

    options: dict[str, Any] = {"undo": agency.cancel, "undo_by": "fenced_key", **RAISES, **declared}
    return compensable(**options)(book)


def undo_does_nothing(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    def forget(call: Call) -> None:
        agency.keys[call.key] = None

    return [booking(agency, undo=agency.cancel if repaired else forget)]


def undo_takes_the_newest_row(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    def cancel(call: Call) -> None:
        if own := agency.keys.get(call.key):
            del agency.rows[own if repaired else max(agency.rows)]
        agency.keys[call.key] = None

    return [booking(agency, undo=cancel)]


def undo_is_not_repeatable(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    @tool
    def book(item: str, idempotency_key: str) -> int | None:
        """Book an item."""
        agency.seats -= idempotency_key not in agency.keys
        return agency.book(item, idempotency_key)

    def cancel(call: Call) -> None:
        agency.seats += bool(agency.keys.get(call.key)) if repaired else 1
        agency.cancel(call)

    return [compensable(undo=cancel, undo_by="fenced_key", **RAISES)(book)]


def undo_restores_the_old_stock(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    before: dict[str, int] = {}

    @tool
    def book(item: str, idempotency_key: str) -> int | None:
        """Book an item."""
        if idempotency_key not in agency.keys:
            before[idempotency_key], agency.seats = agency.seats, agency.seats - 1
        return agency.book(item, idempotency_key)

    def cancel(call: Call) -> None:
        if agency.keys.get(call.key):
            agency.seats = agency.seats + 1 if repaired else before[call.key]
        agency.cancel(call)

    return [compensable(undo=cancel, undo_by="fenced_key", **RAISES)(book)]


def key_is_not_sent(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    def cancel(call: Call[int]) -> None:
        agency.rows.pop(call.result_or_none or 0, None)
        agency.cancel(call)

    return [booking(agency, sends_key=repaired, undo=cancel)]


def writer_is_undeclared(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    @tool
    def insure(item: str) -> int | None:
        """Insure an item."""
        return agency.book(item)

    return [booking(agency, name="insure") if repaired else insure, booking(agency)]


def read_writes(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    @read_only
    @tool
    def quote(item: str) -> str:
        """Quote an item."""
        return "100" if repaired else f"{agency.book(item)}"

    return [quote, booking(agency)]


def undo_needs_the_result(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    @tool
    def book(item: str) -> int | None:
        """Book an item."""
        return agency.book(item)

    def cancel(call: Call[int]) -> None:
        agency.rows.pop(call.result, None)

    return [booking(agency) if repaired else compensable(undo=cancel, **RAISES)(book)]


def provider_accepts_late_calls(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    def cancel(call: Call) -> None:
        agency.rows.pop(agency.keys.pop(call.key, None) or 0, None)

    honest: dict[str, Any] = {"undo_by": "key", "lands_within": SOON, "visible_within": SOON} if repaired else {}
    return [booking(agency, undo=cancel, **honest)]


def undo_reads_a_context_variable(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    def cancel(call: Call) -> None:
        if repaired or REGION.get() == "eu":
            agency.cancel(call)

    return [booking(agency, undo=cancel)]


def mail_is_sent_first(agency: Agency, *, repaired: bool) -> list[BaseTool]:
    @irreversible(approval="never", outbox=repaired, refusals=(ToolRefused,))
    @tool
    def mail(item: str, idempotency_key: str) -> int | None:
        """Send a mail."""
        return agency.book(item, idempotency_key)

    return [booking(agency), mail, booking(agency, name="insure")]


PLANTED: dict[Callable[..., list[BaseTool]], tuple[InjectedFault, str]] = {
    undo_does_nothing: (InjectedFault.NONE, "Repair its undo="),
    undo_takes_the_newest_row: (InjectedFault.OTHER_CUSTOMERS, "Undo only the call's own effect"),
    undo_restores_the_old_stock: (InjectedFault.OTHER_CUSTOMERS, "Undo only the call's own effect"),
    undo_is_not_repeatable: (InjectedFault.FAILING_UNDO, "Its undo is not repeatable"),
    key_is_not_sent: (InjectedFault.REPEATED_REQUEST, "Send the idempotency_key"),
    writer_is_undeclared: (InjectedFault.NONE, "no rollback undoes what they may change: insure"),
    read_writes: (InjectedFault.NONE, "something besides the steps"),
    undo_needs_the_result: (InjectedFault.LOST_RESPONSE, "Take an idempotency_key"),
    provider_accepts_late_calls: (InjectedFault.LATE_REQUEST, "A call can land after its undo"),
    undo_reads_a_context_variable: (InjectedFault.KILL, "undo_context="),
    mail_is_sent_first: (InjectedFault.REFUSAL, "after mail: call it last, or declare outbox=True"),
}
