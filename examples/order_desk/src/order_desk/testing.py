"""The simulated providers (the world) in a test: their ledger, by which tests judge, and injected faults."""

import ssl
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import httpx2
from pydantic import JsonValue, TypeAdapter

from order_desk.world.control import State
from order_desk.world.faults import Fault
from order_desk.world.ledger import ActiveEffect, LedgerEntry
from order_desk.world.simulation import OPERATIONS


@dataclass(frozen=True)
class WorldUnderTest:
    """A running world.

    Args:
        url: Its base URL.
    """

    url: str

    async def state(self) -> State:
        """The full state: each provider's tables, the active effects and the ledger."""
        return State.model_validate_json(await self._call("GET", "/state"))

    async def active_effects(self) -> list[ActiveEffect]:
        """The effects that have not been undone."""
        return (await self.state()).standing

    async def ledger(self) -> list[LedgerEntry]:
        """Every effect since the last reset, in order."""
        return (await self.state()).ledger

    async def operations(self) -> list[str]:
        """The operations that took effect, in order."""
        return [entry.operation for entry in await self.ledger()]

    async def fault(self, operation: str, kind: str, **how: JsonValue) -> Fault:
        """Inject a fault; ``how`` takes key, effect, nth, times, probability, seed, delay_s and retry_after_s."""
        return Fault.model_validate_json(
            await self._call("POST", "/faults", {"operation": operation, "kind": kind, **how})
        )

    async def fired(self, fault: Fault) -> int:
        """How often a fault fired."""
        return sum(injected.fired for injected in await self.faults() if injected.id == fault.id)

    async def faults(self) -> list[Fault]:
        """All injected faults, with how often each fired."""
        return _FAULTS.validate_json(await self._call("GET", "/faults"))

    async def clear_faults(self) -> None:
        """Remove all faults."""
        await self._call("DELETE", "/faults")

    async def call(self, operation: str, key: str, **body: JsonValue) -> dict[str, JsonValue]:
        """Call an operation as a tool would, with any key; returns the response."""
        async with httpx2.AsyncClient(base_url=self.url, timeout=30, verify=_NO_TLS) as client:
            path = f"/{operation.replace('.', '/')}"
            response = await client.post(path, json=body, headers={"Idempotency-Key": key})
        if response.is_error:
            raise AssertionError(f"{operation}: {response.text}")
        return _ANSWER.validate_json(response.content)

    async def seed(self, **stage: JsonValue) -> None:
        """Set delays, quotas, stock, records and mails before a test."""
        await self._call("POST", "/seed", stage)

    async def advance_clock(self, seconds: float) -> None:
        """Advance the providers' clock: refunds settle, authorizations expire."""
        await self._call("POST", "/clock", {"seconds": seconds})

    async def reset(self) -> None:
        """Empty the world."""
        await self._call("POST", "/reset", {})

    async def effects(self) -> list[tuple[str | None, str]]:
        """The key and the direction of each entry of the ledger."""
        return [(entry.key, entry.direction) for entry in await self.ledger()]

    async def snapshot(self) -> dict[str, object]:
        """The state, as ``check`` compares it.

        Only captured money counts: a capture uses up its authorization, and a refund does not restore that.
        """
        state = await self.state()
        taken: Counter[str] = Counter()
        for payment in state.payments.payments:
            taken[payment.currency] += payment.amount_captured - payment.amount_refunded
        return {
            "taken": {currency: amount for currency, amount in taken.items() if amount},
            "stock": {plan.plan: plan.stock for plan in state.inventory.plans},
            "records": state.dns.records,
            "standing": [effect for effect in state.standing if effect.provider != "payments"],
        }

    @asynccontextmanager
    async def outage(self) -> AsyncGenerator[None]:
        """Make every operation of every provider return 503 inside the context."""
        for operation in OPERATIONS:
            await self.fault(operation, "http_503")
        try:
            yield
        finally:
            await self.clear_faults()

    async def _call(self, method: str, path: str, body: dict[str, JsonValue] | None = None) -> bytes:
        async with httpx2.AsyncClient(base_url=self.url, timeout=30, verify=_NO_TLS) as client:
            response = await client.request(method, path, json=body)
        if response.is_error:
            raise AssertionError(f"{method} {path}: {response.text}")
        return response.content


_ANSWER = TypeAdapter(dict[str, JsonValue])
_FAULTS = TypeAdapter(list[Fault])
_NO_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""Skips loading the CA certificates, 40 ms per client: the world uses plain HTTP."""
