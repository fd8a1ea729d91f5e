"""The faults that a visitor of the demo can switch on, and what its providers hold."""

from collections import Counter
from collections.abc import Generator, Mapping
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, field
from ssl import SSLContext
from typing import NamedTuple, cast

import httpx2
from pydantic import BaseModel, TypeAdapter

from countermand import CountermandError, Money
from countermand.testing import FaultSwitch, SimulatorState
from countermand.tools import JsonObject


class _Fault(NamedTuple):
    label: str
    consequence: str
    request: JsonObject


_FAULTS = {
    "dns": _Fault(
        "DNS is down",
        "Servers, payment and stock are undone.",
        # It asks for a longer pause than the recovery deadline allows, so the order rolls back at once.
        {"operation": "dns.register", "kind": "http_503", "retry_after_s": 3600},
    ),
    "card": _Fault(
        "The charge is declined",
        "The finished environment is taken down.",
        {"operation": "payments.capture", "kind": "decline"},
    ),
    "cloud": _Fault(
        "The cloud times out",
        "The unconfirmed cluster is found and undone.",
        {"operation": "cloud.create_cluster", "kind": "http_504", "effect": "after", "retry_after_s": 3600},
    ),
    "undo": _Fault(
        "Clusters can't be deleted",
        "A rollback waits until you switch this off.",
        {"operation": "cloud.terminate_cluster", "kind": "http_503"},
    ),
    "lost": _Fault(
        "The charge's response is lost",
        "The order finishes, with one charge.",
        {"operation": "payments.capture", "kind": "lose", "effect": "after"},
    ),
    "kill": _Fault(
        "The worker is killed",
        "A new one finishes the order, with one charge.",
        {"operation": "payments.capture", "kind": "kill", "effect": "after"},
    ),
}
_KINDS = {
    "reservation": "Stock reservations",
    "cluster": "Clusters",
    "load_balancer": "Load balancers",
    "route": "DNS routes",
    "message": "E-mails sent",
}
_INJECTED = TypeAdapter(list[JsonObject])
_NAMES = TypeAdapter(list[str])


class _Effect(BaseModel):
    kind: str
    amount: int | None = None
    currency: str | None = None


class _State(BaseModel):
    """The relevant part of the world's ``State``, whose module loads the whole server."""

    standing: list[_Effect]


@dataclass(frozen=True)
class WorldSimulator:
    """A ``Simulator`` for the world at a URL.

    An open request holds each fault that it switches on, so the fault ends with this process, even if that is killed.
    """

    url: str = field(repr=False)
    examples: tuple[str, ...] = (
        "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers",
        "a small environment in us-east for grace@example.com at grace.example.dev",
    )
    replies: Mapping[str, str] = field(
        default_factory=lambda: {"quote_order": "Yes, place it", "preview_revocation": "Yes, cancel it"}
    )
    _tls: SSLContext = field(default_factory=httpx2.create_ssl_context)
    _held: dict[str, AsyncExitStack] = field(default_factory=dict[str, AsyncExitStack])

    async def read(self) -> SimulatorState:
        """The faults, and the effects that have not been undone."""
        injected = await self._injected()
        effects = _State.model_validate_json(await self._send("GET", "/state")).standing
        kinds, money = Counter(effect.kind for effect in effects), Counter[str]()
        for effect in effects:
            if effect.amount and effect.currency:
                money[effect.currency] += effect.amount
        return SimulatorState(
            faults=tuple(
                FaultSwitch(
                    name=name,
                    label=_FAULTS[name].label,
                    consequence=_FAULTS[name].consequence,
                    on=bool(hits),
                    hits=sum(hits.values()),
                )
                for name, hits in injected.items()
            ),
            held={"Money": ", ".join(str(Money(amount=amount, currency=name)) for name, amount in money.items())}
            | {label: f"{kinds[kind]:,}" if kinds[kind] else "" for kind, label in _KINDS.items()},
        )

    async def switch(self, fault: str, *, on: bool) -> None:
        """Inject a fault, or remove it."""
        available = await self._injected()
        if fault not in available:
            raise CountermandError(f"fault {fault!r} is not available: choose one of {', '.join(available)}")
        injected = available[fault]
        if not on:
            for fault_id in injected:
                await self._send("DELETE", f"/faults/{fault_id}")
            if held := self._held.pop(fault, None):
                await held.aclose()
        elif not (injected and fault in self._held):
            # Also if another chat has it on, since that may end first.
            await self._hold(fault)

    async def aclose(self) -> None:
        """End the faults that this object has switched on."""
        while self._held:
            await self._held.popitem()[1].aclose()

    async def _hold(self, fault: str) -> None:
        async with AsyncExitStack() as stack:
            with _reaching_the_world():
                http = await stack.enter_async_context(self._client())
                request = http.build_request("POST", "/faults/held", json=_FAULTS[fault].request)
                response = await http.send(request, stream=True)
                stack.push_async_callback(response.aclose)
                response.raise_for_status()
            earlier, self._held[fault] = self._held.get(fault), stack.pop_all()
        if earlier is not None:
            await earlier.aclose()

    async def _injected(self) -> dict[str, dict[str, int]]:
        """For each of our faults that the world supports: the ids under which it is on, and how often each has hit."""
        unavailable = _NAMES.validate_json(await self._send("GET", "/faults/unavailable"))
        listed = _INJECTED.validate_json(await self._send("GET", "/faults"))
        lasting = [fault for fault in listed if not (fault["times"] or fault["nth"] or fault["key"])]
        return {
            name: {
                str(fault["id"]): cast("int", fault["fired"])
                for fault in lasting
                if ours.request.items() <= fault.items()
            }
            for name, ours in _FAULTS.items()
            if ours.request["kind"] not in unavailable
        }

    async def _send(self, method: str, path: str) -> bytes:
        with _reaching_the_world():
            async with self._client() as http:
                return (await http.request(method, path)).raise_for_status().content

    def _client(self) -> httpx2.AsyncClient:
        return httpx2.AsyncClient(base_url=self.url, timeout=30, verify=self._tls)


@contextmanager
def _reaching_the_world() -> Generator[None]:
    try:
        yield
    except httpx2.HTTPError as error:
        # The error's own text may have the URL with its token.
        problem = f"the simulated providers are unavailable ({type(error).__name__}): run 'countermand doctor'"
        raise CountermandError(problem) from None
