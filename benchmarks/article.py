"""The reference article's plan: the calls that both implementations share, and the tools that wrap them."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from time import perf_counter

import httpx2
from pydantic import JsonValue

from countermand import Call, StepContext, ToolRefused
from countermand.saga.model.types import FrozenModel, ProbeAnswer, ProbeResult, UndoResult
from countermand.tools.decorators import compensable
from tests.support.plans import Plan, PlannedStep

TAKEN = "taken.example.com"
"""A hostname with an existing record, so that the third step is refused permanently."""

_http: ContextVar[httpx2.AsyncClient] = ContextVar("world")

_answered: dict[str, float] = {}
"""When the provider last answered at each path."""


class Made(FrozenModel):
    """The resource that a step created."""

    id: str


@asynccontextmanager
async def world_at(url: str) -> AsyncGenerator[None]:
    """Connect the calls inside the context to this world, and register the taken hostname there."""
    limits = httpx2.Limits(max_connections=200, max_keepalive_connections=200)
    async with httpx2.AsyncClient(base_url=url, timeout=10, limits=limits) as http:
        (await http.post("/seed", json={"records": [{"name": TAKEN, "values": ["192.0.2.1"]}]})).raise_for_status()
        token = _http.set(http)
        try:
            yield
        finally:
            _http.reset(token)


# -- the calls, one request to the world each --------------------------------------------------------------------------


async def pay(key: str, order: str) -> Made:
    """Authorize the payment."""
    return Made(id=await _call("payments/authorize", key, amount=149_00, currency="usd", reference=order))


async def void(key: str, undo_key: str) -> None:
    """Void the authorization."""
    await _call("payments/void", undo_key, original_key=key)


async def provision(key: str, order: str) -> Made:
    """Create the server."""
    return Made(id=await _call("cloud/create_cluster", key, plan="small", region="eu-west", reference=order))


async def terminate(key: str, undo_key: str) -> None:
    """Terminate the server."""
    await _call("cloud/terminate_cluster", undo_key, original_key=key)


async def route(key: str, _order: str) -> Made:
    """Register the DNS record; always refused."""
    return Made(id=await _call("dns/register", key, name=TAKEN, values=["192.0.2.2"]))


async def unregister(key: str, undo_key: str) -> None:
    """Remove the DNS record."""
    await _call("dns/unregister", undo_key, original_key=key)


async def _call(path: str, key: str, **body: JsonValue) -> str:
    answer = await _http.get().post(f"/{path}", json=body, headers={"Idempotency-Key": key})
    _answered[path] = perf_counter()
    if answer.is_client_error:
        raise ToolRefused(answer.text)
    return str(answer.raise_for_status().json().get("id", ""))


def undo_ms() -> float:
    """The milliseconds from the refusal of the third step to the last undo, in a saga that has just run alone."""
    return 1000 * (_answered.pop("payments/void") - _answered.pop("dns/register"))


# -- the same as tools -------------------------------------------------------------------------------------------------


async def _no_probe(_call: Call) -> ProbeResult[Made]:
    """Never called, since no step ends as unknown."""
    return ProbeResult(ProbeAnswer.UNKNOWN)


async def _undo_pay(call: Call) -> UndoResult:
    await void(call.key, call.undo_key)
    return UndoResult(effective=True)


@compensable(
    undo=_undo_pay,
    undo_by="fenced_key",
    success=lambda _: True,
    probe=_no_probe,
    probe_by="key",
    idempotent=True,
    price="free",
)
async def bench_pay(call: StepContext, order: str) -> Made:
    """Authorize the payment."""
    return await pay(call.key, order)


async def _undo_provision(call: Call) -> UndoResult:
    await terminate(call.key, call.undo_key)
    return UndoResult(effective=True)


@compensable(
    undo=_undo_provision,
    undo_by="fenced_key",
    success=lambda _: True,
    probe=_no_probe,
    probe_by="key",
    idempotent=True,
    price="free",
)
async def bench_provision(call: StepContext, order: str) -> Made:
    """Create the server."""
    return await provision(call.key, order)


async def _undo_route(call: Call) -> UndoResult:
    await unregister(call.key, call.undo_key)
    return UndoResult(effective=True)


@compensable(
    undo=_undo_route,
    undo_by="fenced_key",
    success=lambda _: True,
    probe=_no_probe,
    probe_by="key",
    idempotent=True,
    price="free",
)
async def bench_route(call: StepContext, order: str) -> Made:
    """Register the DNS record; always refused."""
    return await route(call.key, order)


def plan(order: str) -> Plan:
    """The article's plan for one order."""
    tools = (bench_pay, bench_provision, bench_route)
    steps = tuple(PlannedStep(tool=step.name, args={"order": order}) for step in tools)
    return Plan(steps=steps)
