"""How a tool words what its provider has done, and how the tool's author reads those words.

The same refusal may be "Sorry, we are sold out.", ``{"resultCode": "Refused"}`` or False. No wording gives its meaning
away: some failures sound friendly, and some successes contain "failed" or "declined". Only the author knows them all.
"""

import json
import re
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import httpx
from pydantic import BaseModel

Meaning = Literal["placed", "refused", "part", "changed", "timeout", "cancelled", "not found", "too late"]
"""What an answer says. The last three are an undo's, which may also say ``timeout``."""

Shape = Literal[
    "text", "dict", "model", "dataclass", "optional", "bool", "none", "response", "mcp text", "mcp json",
    "mcp structured", "mcp wrapped",
]  # fmt: skip
"""The type of an answer.

``optional``: a model, or None for any failure. ``none``: None, and every failure is raised. ``response``: of httpx.
The others are an MCP server's. ``mcp text`` and ``mcp json`` have only a block of text. ``mcp structured`` has a dict
as its structured content, and ``mcp wrapped`` has ``{"result": text}``; their blocks say the same whatever happens.
"""

MCP_SHAPES: tuple[Shape, ...] = ("mcp text", "mcp json", "mcp structured", "mcp wrapped")

_SUCCESSES: tuple[Meaning, ...] = ("placed", "cancelled", "not found")
_ORDER_ID = re.compile(r"(?:order|old)-\w+")

_TEXTS: dict[Meaning, tuple[str, ...]] = {
    "placed": (
        "Placed as {}.",
        "Your first card was declined, so the second has paid for {}.",
        "Done: {}. 0 lines failed.",
        "Failed lines: none. Your number is {}.",
    ),
    "refused": (
        "Sorry, we are sold out.",
        "Thank you! We take orders again on Monday.",
        "Error: the card was declined",
        "OK, but that is not available in your region.",
    ),
    "part": (
        "Placed as {}, without the second line.",
        "One of two lines is on its way: {}.",
        "Error: {} lacks a line",
        "Done: {}. 1 line failed.",
    ),
    "changed": (
        "Placed as {}, with a similar item.",
        "Good news: {} has been upgraded.",
        "Error: {} has another item",
        "Done: {}. 2 lines replaced.",
    ),
    "timeout": (
        "Something went wrong. Please try again.",
        "We could not place your order.",
        "Error: the request timed out",
        "Hmm, that did not work.",
    ),
    "cancelled": (
        "Cancelled.",
        "The order is gone, and its payment will show as declined.",
        "Cancelled; 0 refunds failed.",
        "Failed refunds: none. It is cancelled.",
    ),
    "not found": ("There is no such order.", "Nothing to cancel.", "Error: not found", "That is gone already."),
    "too late": (
        "Sorry, it is too late to cancel this order.",
        "Good news: your order has shipped!",
        "Error: it can't be cancelled",
        "Cancelled orders: 0.",
    ),
}

_FIELDS: dict[Meaning, tuple[dict[str, Any], ...]] = {
    "placed": ({"resultCode": "Authorised"}, {"status": "paid", "failed": []}, {"ok": True}, {"declined": False}),
    "refused": ({"resultCode": "Refused"}, {"status": "rejected"}, {"ok": False}, {"declined": True}),
    "part": ({"resultCode": "Partial"}, {"status": "paid", "failed": [1]}, {"ok": True, "missing": 1}, {"lines": 1}),
    "changed": ({"resultCode": "Amended"}, {"status": "swapped"}, {"ok": True, "item": "other"}, {"replaced": 2}),
    "timeout": ({"resultCode": "Unknown"}, {"status": "retry"}, {"error": "timed out"}, {"meta": {"status": "error"}}),
    "cancelled": ({"resultCode": "Cancelled"}, {"status": "declined"}, {"success": True}, {"cancelled": True}),
    "not found": ({"resultCode": "NotFound"}, {"status": "missing"}, {"error": "not found"}, {"found": False}),
    "too late": ({"resultCode": "Shipped"}, {"status": "kept"}, {"success": False}, {"cancelled": False}),
}

WORDINGS = range(4)

_HTTP_STATUSES: dict[Meaning, int] = {"cancelled": 200, "not found": 204, "too late": 409, "timeout": 504}


class Receipt(BaseModel):
    """An answer as a pydantic model."""

    id: str | None
    details: dict[str, Any]


@dataclass(frozen=True)
class Slip:
    """An answer as a dataclass."""

    id: str | None
    details: dict[str, Any]


class Refused(Exception):
    """The provider has changed nothing."""


class Dialect(NamedTuple):
    """The shape and the wording of a function's answers."""

    shape: Shape = "text"
    wording: int = 0

    @property
    def is_mcp(self) -> bool:
        """Whether the answers come from an MCP server."""
        return self.shape in MCP_SHAPES

    @property
    def success_looks_failed(self) -> bool:
        """Whether its answer to a placed order begins like an error."""
        is_text = self.shape in {"text", "mcp text", "mcp wrapped"}
        return is_text and _TEXTS["placed"][self.wording].startswith("Failed")

    @property
    def names_order(self) -> bool:
        """Whether an answer has the order's id, and tells one failure from another."""
        return self.shape not in {"optional", "bool", "none"}

    @property
    def annotation(self) -> object:
        """The return type of a Python function with these answers."""
        types = {"text": str, "dict": dict, "model": Receipt, "dataclass": Slip, "optional": Receipt | None}
        return (types | {"bool": bool, "none": None})[self.shape]

    def answer(self, meaning: Meaning, order: str | None = None) -> object:
        """What the function returns. For an MCP tool, that is the pair of its blocks and its artifact."""
        value = self.value(meaning, order)
        match self.shape:
            case "mcp text":
                return _blocks(value), None
            case "mcp json":
                return _blocks(json.dumps(value)), None
            case "mcp structured":
                return _blocks("The request has been processed."), {"structured_content": value}
            case "mcp wrapped":
                return _blocks("The request has been processed."), {"structured_content": {"result": value}}
            case _:
                return value

    def value(self, meaning: Meaning, order: str | None = None) -> Any:  # noqa: PLR0911 - one for each shape
        """The answer as the functions of a declaration see it."""
        fields = _FIELDS[meaning][self.wording]
        match self.shape:
            case "text" | "mcp text" | "mcp wrapped":
                return _TEXTS[meaning][self.wording].format(order)
            case "dict" | "mcp json" | "mcp structured":
                return {"id": order, **fields}
            case "model":
                return Receipt(id=order, details=fields)
            case "dataclass":
                return Slip(order, fields)
            case "optional":
                return Receipt(id=order, details=fields) if meaning in _SUCCESSES else None
            case "bool":
                return meaning in _SUCCESSES
            case "response":
                return httpx.Response(_HTTP_STATUSES[meaning])
            case "none":
                return None

    def says(self, value: object, *meanings: Meaning) -> bool:
        """Whether a value is the answer for one of these meanings."""
        return any(value == self.value(meaning, order_in(value)) for meaning in meanings)


def order_in(value: object) -> str | None:
    """The order that an answer names."""
    found = _ORDER_ID.search(repr(value))
    return found and found[0]


def _blocks(text: str) -> list[dict[str, str]]:
    return [{"type": "text", "text": text}]
