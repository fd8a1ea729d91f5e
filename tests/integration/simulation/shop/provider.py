"""The shop, and the network in front of it. Its ledger knows who has made each row, which no lookup shows."""

import asyncio
import math
from collections import Counter, defaultdict
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from random import Random
from typing import NamedTuple, NoReturn

import httpx
from pydantic import BaseModel

from tests.integration.simulation.attempts import Disconnection, disconnection
from tests.integration.simulation.shop.scenario import DECLINES, Fault, Scenario

CLIENT_TIMEOUT = 5
"""Seconds after which the tool gives up a request."""

LATENCY = 0.02
"""Seconds that a request without a fault takes."""

_POST = httpx.Request("POST", "https://shop.test/orders")
_GET = httpx.Request("GET", "https://shop.test/orders")


class Caller(NamedTuple):
    """The step that sends a request; sagas count from 0, and steps from 1."""

    saga: int
    step: int


STRANGER = Caller(-1, 0)


class Receipt(BaseModel):
    """An order as the shop shows it."""

    id: str
    status: str
    rows: int


@dataclass
class Row:
    """A row of an order in the ledger. Lookups show it from ``shown_at`` until ``hidden_at``."""

    order: str
    no: int
    item: str
    status: str
    made_by: Caller
    shown_at: float
    hidden_at: float = math.inf
    removed_by: Caller | None = None

    @property
    def is_in_effect(self) -> bool:
        """Whether it is paid for, and not removed."""
        return self.status == "paid" and self.removed_by is None


class Shop:
    """Carries out requests with the faults of a scenario.

    Attributes:
        ledger: All rows that it has ever had.
        requests: How many times each step has tried to place its order.
        log: What has happened, for whoever debugs a seed.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.ledger = [
            Row(f"old-{order}", no, "tea", status, STRANGER, shown_at=0)
            for order, status in enumerate(scenario.older)
            for no in range(scenario.shop.rows)
        ]
        self.requests = Counter[Caller]()
        self.log: list[str] = []
        self._scenario = scenario
        self._behaviour = scenario.shop
        self._loop = asyncio.get_running_loop()
        self._undos = Counter[Caller]()
        self._by_key: dict[Caller, asyncio.Future[Receipt]] = {}
        self._latest_keys: dict[Caller, str] = {}
        self._spent_keys: set[str] = set()
        self._orders = 0

    async def place(self, caller: Caller, item: str, key: str) -> Receipt:
        """Send an order, and raise what httpx would."""
        faults = self._scenario.sagas[caller.saga].orders[caller.step - 1].faults[self.requests[caller] :]
        fault = faults[0] if faults else Fault("none", self._share(caller))
        self.requests[caller] += 1
        self._latest_keys[caller] = key
        self._note(caller, f"orders {item}: {fault.kind}")
        if fault.kind == "cut off":
            disconnection.get().set_result(Disconnection(seconds=600))
            await asyncio.sleep(fault.share * self._scenario.declaration.timeout)
        if fault.kind == "killed":
            disconnection.get().set_result(Disconnection(killed=True))
        with suppress(TimeoutError):
            async with asyncio.timeout(CLIENT_TIMEOUT):
                return await self._send(caller, item, fault)
        raise httpx.ReadTimeout("timed out", request=_POST)

    async def _send(self, caller: Caller, item: str, fault: Fault) -> Receipt:
        match fault.kind:
            case "429" | "503":
                _fail(int(fault.kind))
            case "no connection":
                raise httpx.ConnectError("refused", request=_POST)
            case "never arrives":
                pass
            case "retransmitted" | "killed":
                self._loop.call_later(fault.share * self._behaviour.retransmission, self._accept, caller, item, fault)
            case "forwarded" | "late" | "half" | "slow half":
                self._accept(caller, item, fault)
                await asyncio.sleep(LATENCY)
                _fail(503 if fault.kind == "forwarded" else 504)
            case "answer lost" | "decline lost":
                self._accept(caller, item, fault)
            case _:
                if caller in self._by_key and not self._by_key[caller].done():
                    _fail(409)
                return await asyncio.shield(self._accept(caller, item, fault))
        return await self._loop.create_future()

    def _accept(self, caller: Caller, item: str, fault: Fault) -> asyncio.Future[Receipt]:
        """Begin to work on a request that has arrived. A repeated key gets the first answer."""
        if caller in self._by_key:
            return self._by_key[caller]
        answer: asyncio.Future[Receipt] = self._loop.create_future()
        if self._scenario.declaration.key:
            self._by_key[caller] = answer
        self._orders += 1
        kept = [row for row in self.ledger if self._behaviour.resumes and row.made_by == caller and row.is_in_effect]
        receipt = Receipt(
            id=kept[0].order if kept else f"order-{self._orders}",
            status="declined" if fault.kind in DECLINES and not kept else "paid",
            rows=self._behaviour.rows,
        )

        def land(no: int) -> None:
            is_replayed = no == 0 and self._latest_keys[caller] in self._spent_keys
            if not is_replayed and all(row.no != no for row in kept):
                shown_at = self._loop.time() + fault.share * self._behaviour.lag
                self.ledger.append(Row(receipt.id, no, item, receipt.status, caller, shown_at))
                self._note(caller, f"lands row {no} of {receipt.id}, {receipt.status}, shown at {shown_at:.2f}")
            if no == receipt.rows - 1:
                answer.set_result(receipt)

        is_prompt = fault.kind in {"none", "answer lost", "half", *DECLINES}
        delay = LATENCY if is_prompt else fault.share * self._behaviour.delay
        for no in range(1 if fault.kind == "half" else receipt.rows):
            self._loop.call_later(LATENCY if (fault.kind, no) == ("slow half", 0) else delay, land, no)
        return answer

    async def look_up(self, caller: Caller, item: str, *, by_key: bool) -> list[Receipt]:
        """The orders for an item that the index shows, the oldest first."""
        begins, ends = self._scenario.lookup_fault_during
        fault = self._scenario.lookup_fault if begins <= self._loop.time() < ends else "none"
        if fault != "none":
            self._note(caller, f"looks up: {fault}")
        await asyncio.sleep({"slow": 7, "hangs": 100}.get(fault, LATENCY))
        if fault in {"503", "401"}:
            _fail(int(fault), _GET)
        shown = defaultdict[str, list[Row]](list)
        for row in self.ledger:
            is_match = row.made_by == caller if by_key else row.item == item
            if is_match and row.shown_at <= self._loop.time() < row.hidden_at:
                shown[row.order].append(row)
        self._note(caller, f"finds {[row.order for rows in shown.values() for row in rows]}")
        if fault == "stale":
            await asyncio.sleep(7)
        return [Receipt(id=order, status=rows[0].status, rows=len(rows)) for order, rows in shown.items()]

    async def cancel(self, caller: Caller, order: str | None) -> bool:
        """Remove the rows that an order has by now, or else those with the caller's key. Returns whether it had any."""
        self._undos[caller] += 1
        failing = self._undos[caller] if self._undos[caller] <= self._scenario.undo_faults else 0
        await asyncio.sleep(LATENCY)
        if failing == 1:
            if self._scenario.declaration.relies_on_locks:
                late = 0.97 * (self._behaviour.retransmission + self._behaviour.delay)
                self._loop.call_later(late, self._cancel_newer_rows, caller, len(self.ledger))
            _fail(503)
        named = [row for row in self.ledger if (row.order == order if order else row.made_by == caller)]
        removed = [row for row in named if row.is_in_effect]
        if removed and self._behaviour.keys_first_row:
            self._spent_keys.add(self._latest_keys[caller])
        for row in removed:
            row.removed_by = caller
            row.hidden_at = max(row.shown_at, self._loop.time() + self._share(caller) * self._behaviour.lag)
        self._note(caller, f"cancels {len(removed)} rows of {order}")
        if failing:
            _fail(504)
        return bool(removed)

    def _cancel_newer_rows(self, caller: Caller, first: int) -> None:
        """Let the late copy of an undo by values land. It hits the equal orders that were placed since it was sent."""
        item = self._scenario.sagas[caller.saga].orders[caller.step - 1].item
        for row in self.ledger[first:]:
            # The other steps of its saga are being undone anyway.
            is_wanted = row.made_by == caller or row.made_by.saga != caller.saga
            if row.item == item and row.is_in_effect and is_wanted:
                row.removed_by = caller
                row.hidden_at = self._loop.time()
                self._note(caller, f"cancels row {row.no} of {row.order} late")

    def _share(self, caller: Caller) -> float:
        """Which share of the longest lag a step's requests have, if they have no fault."""
        return Random(f"{self._scenario.seed} {caller}").choice((0, 0.4, 0.97))  # noqa: S311 - not a secret

    def _note(self, caller: Caller, what: str) -> None:
        self.log.append(f"{self._loop.time():7.2f} step {caller.saga}.{caller.step} {what}")


def _fail(status: int, request: httpx.Request = _POST) -> NoReturn:
    raise httpx.HTTPStatusError(f"HTTP {status}", request=request, response=httpx.Response(status, request=request))


shop: ContextVar[Shop] = ContextVar("shop")
"""The shop of the run that a tool is called in."""
