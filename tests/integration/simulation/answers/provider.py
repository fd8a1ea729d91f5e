"""The warehouse. Like the shop's, its ledger knows who has made each row, which no lookup shows."""

import asyncio
from collections import Counter, defaultdict
from contextvars import ContextVar
from typing import NamedTuple

from tests.integration.simulation.answers.dialects import Meaning
from tests.integration.simulation.answers.scenario import DELAY, TIMEOUTS, Reaction, Scenario
from tests.integration.simulation.shop.provider import LATENCY, STRANGER, Caller, Row

LINES = (0, 1)
"""The rows of a whole order."""

_NOTE = 2
"""The row of an object that only strangers write."""


class Reply(NamedTuple):
    """What the warehouse says about a request, before a tool puts that into words."""

    meaning: Meaning
    order: str | None = None


class Warehouse:
    """Carries out requests as a scenario says.

    For a restorable tool, the order for an item is one object. A field has the value of its newest row in effect.

    Attributes:
        ledger: All rows that it has ever had.
        met: What has happened to each step's requests.
        log: What has happened, for whoever debugs a seed.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.ledger: list[Row] = []
        self.met = defaultdict[Caller, list[Reaction]](list)
        self.log: list[str] = []
        self._scenario = scenario
        self._is_update = scenario.declaration.lookup == "restorable"
        self._loop = asyncio.get_running_loop()
        self._undos = Counter[Caller]()
        self._by_key: dict[str, Reply] = {}
        self._orders = defaultdict[str, list[str]](list)
        self._numbers = 0
        if self._is_update:
            self.ledger += [
                _strangers_row(f"order-{each.item}", no, "water") for each in scenario.orders for no in LINES
            ]
        elif scenario.has_older_order:
            self.ledger += [_strangers_row("old-1", no, "tea") for no in LINES]

    async def place(self, caller: Caller, item: str, key: str) -> Reply:
        """Send an order. With keys, a repeated one gets the first reply and has no effect."""
        reactions = self._scenario.orders[caller.step - 1].reactions
        reaction = reactions[min(len(self.met[caller]), len(reactions) - 1)]
        self.met[caller].append(reaction)
        await asyncio.sleep(LATENCY)
        self.note(caller, f"orders {item}: {reaction}")
        if reaction == "late":
            self._loop.call_later(DELAY - 1, self._accept, caller, item, key, "accepts")
        elif reaction != "never arrives":
            reply = self._accept(caller, item, key, reaction)
        return Reply("timeout") if reaction in TIMEOUTS else reply

    def _accept(self, caller: Caller, item: str, key: str, reaction: Reaction) -> Reply:
        if key in self._by_key:
            return self._by_key[key]
        self._numbers += 1
        order = f"order-{item if self._is_update else self._numbers}"
        match reaction:
            case "refuses":
                reply = Reply("refused")
                lines = {}
            case "fills a part":
                reply = Reply("part", order)
                lines = {LINES[0]: item}
            case "changes a value":
                reply = Reply("changed", order)
                lines = dict.fromkeys(LINES, "coffee")
            case _:
                reply = Reply("placed", order)
                lines = dict.fromkeys(LINES, item)

        for no, value in lines.items():
            if self._is_update:
                # An update replaces the value that the call's earlier request has set.
                self._remove(caller, [row for row in self.rows_of(caller) if row.no == no])
            self.ledger.append(Row(order, no, value, "paid", caller, self._loop.time() + self._scenario.lag))
        if self._is_update and self._scenario.has_older_order:
            self.ledger.append(_strangers_row(order, _NOTE, f"note {self._numbers}"))
        self._orders[key].append(order)
        if self._scenario.declaration.key:
            self._by_key[key] = reply
        self.note(caller, f"lands {order}: {lines}" if lines else "lands nothing")
        return reply

    def rows_of(self, caller: Caller) -> list[Row]:
        """The rows of a call that are in effect."""
        return [row for row in self.ledger if row.made_by == caller and row.is_in_effect]

    async def look_up(self, caller: Caller, item: str, *, key: str | None) -> list[Reply]:
        """The orders that the index shows, the oldest first: those with a key, or else the whole ones for the item."""
        await asyncio.sleep(LATENCY)
        shown = defaultdict[str, list[str]](list)
        for row in self.ledger:
            if row.shown_at <= self._loop.time() < row.hidden_at:
                shown[row.order].append(row.item)
        replies = [Reply(_meaning_of(items, item), order) for order, items in shown.items()]
        found = [each for each in replies if (each.order in self._orders[key] if key else each.meaning == "placed")]
        self.note(caller, f"finds {[reply.order for reply in found]}")
        return found

    async def read(self, item: str) -> dict[str, str]:
        """The fields of an item's object."""
        await asyncio.sleep(LATENCY)
        return {f"field {row.no}": row.item for row in self._in_effect(f"order-{item}")}

    async def cancel(self, caller: Caller, order: str | None) -> Reply:
        """Cancel an order by its id."""
        return await self._undo(caller, self._in_effect(order))

    async def cancel_by_key(self, caller: Caller, key: str) -> Reply:
        """Cancel the orders that were placed with a key."""
        return await self._undo(caller, [row for order in self._orders[key] for row in self._in_effect(order)])

    async def cancel_by_values(self, caller: Caller, item: str) -> Reply:
        """Cancel the newest order for an item, whoever has placed it."""
        orders = [row.order for row in self.ledger if row.item == item and row.is_in_effect]
        return await self.cancel(caller, orders[-1] if orders else None)

    async def write(self, caller: Caller, item: str, fields: dict[str, str | None]) -> Reply:
        """Give fields of an item's object earlier values, which removes their other rows."""
        rows = self._in_effect(f"order-{item}")
        return await self._undo(caller, [row for row in rows if fields.get(f"field {row.no}", row.item) != row.item])

    async def _undo(self, caller: Caller, rows: list[Row]) -> Reply:
        reaction = self._scenario.orders[caller.step - 1].undo
        self._undos[caller] += 1
        if reaction in TIMEOUTS and self._undos[caller] > 1:
            reaction = "works"
        await asyncio.sleep(LATENCY)
        self.note(caller, f"cancels {len(rows)} rows: {reaction}")
        if reaction in {"works", "answer lost"}:
            self._remove(caller, rows)
        if reaction in TIMEOUTS:
            return Reply("timeout")
        if not rows:
            return Reply("not found")
        return Reply("too late" if reaction == "too late" else "cancelled")

    def _remove(self, caller: Caller, rows: list[Row]) -> None:
        for row in rows:
            row.removed_by = caller
            row.hidden_at = self._loop.time() + self._scenario.lag

    def _in_effect(self, order: str | None) -> list[Row]:
        return [row for row in self.ledger if row.order == order and row.is_in_effect]

    def note(self, caller: Caller, what: str) -> None:
        """Add a line to the log."""
        self.log.append(f"{self._loop.time():7.2f} step {caller.step} {what}")


def _strangers_row(order: str, no: int, item: str) -> Row:
    return Row(order, no, item, "paid", STRANGER, shown_at=0)


def _meaning_of(items: list[str], wanted: str) -> Meaning:
    if len(items) < len(LINES):
        return "part"
    return "placed" if set(items) == {wanted} else "changed"


warehouse: ContextVar[Warehouse] = ContextVar("warehouse")
"""The warehouse of the run that a tool is called in."""
