"""When an undo has succeeded, is retried, or is left to a person, and in which context it runs."""

import sys
import uuid
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import httpx
import pytest

from countermand import Call, Countermand, SagaRolledBack, UndoResult, compensable
from tests.integration.tools.declarations.support import ShopError
from tests.support.declarations import RAISES
from tests.support.rollbacks import rolled_back_after


@pytest.mark.parametrize(
    ("response", "options", "reason"),
    [
        (ShopError("shipped"), {"refusals": [ShopError]}, "shipped"),
        (ShopError("shipped"), {"classify": lambda _: "refused"}, "shipped"),
        ("shipped", {"refusals": [lambda call: call.result == "shipped"]}, "shipped"),
        ([True, [False]], {}, "returned False"),
        (({"refund": 7}, False), {}, "return None for a success"),
        (KeyError("number"), {}, "ToolDeclarationError in undo="),
    ],
)
def test_an_undo_that_no_retry_would_help_is_left_to_a_person_at_once(
    sagas: Countermand, response: object, options: dict[str, Any], reason: str
) -> None:
    requests: list[str] = []

    def cancel(call: Call[str]) -> object:
        requests.append(call.result)
        if isinstance(response, Exception):
            raise response
        return response

    @compensable(undo=cancel, **RAISES | options)
    def order() -> str:
        return "A-1"

    report = rolled_back_after(sagas, order)

    assert requests == ["A-1"]
    assert report.state == "needs_attention"
    assert reason in report.model_dump_json()


@dataclass(slots=True)
class Slotted:
    ok: bool


class Named(NamedTuple):
    status: str


@pytest.mark.parametrize(
    "failure",
    [Slotted(ok=False), [[Named("failed")]], SimpleNamespace(error="busy"), {"1A": [httpx.Response(503)]}],
    ids=repr,
)
def test_an_undo_that_returns_an_error_in_any_container_is_retried(sagas: Countermand, failure: object) -> None:
    failures = [failure]
    seats: set[str] = set()

    @compensable(undo=lambda _: failures.pop() if failures else seats.clear(), undo_by="id")
    def book() -> None:
        seats.add("1A")

    rolled_back_after(sagas, book)

    assert not seats


NOTHING = UndoResult(effective=False)


@pytest.mark.parametrize(
    ("response", "status"),
    [
        (NOTHING, "noop"),
        ([NOTHING], "noop"),
        ({"1A": NOTHING}, "noop"),
        ([False, (False,)], "noop"),
        ([False, True], "done"),
        ({"active": False}, "unclear"),
        ({"last_payment": {"status": "failed"}, "job": SimpleNamespace(status_code=500)}, "unclear"),
    ],
    ids=repr,
)
def test_an_undo_has_had_an_effect_if_any_of_its_responses_has(
    sagas: Countermand, response: object, status: str
) -> None:
    @compensable(undo=lambda _: response, undo_by="fenced_key", max_attempts=1)
    def book(idempotency_key: str) -> None:
        raise TimeoutError(idempotency_key)

    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():
        book()

    assert [step.compensation for step in raised.value.report.steps] == [status]


def test_an_undo_by_values_is_not_repeated_for_what_its_data_looks_like(sagas: Countermand) -> None:
    cart = ["Errors of Youth", "Dune"]

    def remove(call: Call) -> list[str]:
        cart.remove(call.args["title"])
        return cart

    @compensable(undo=remove)
    def add(title: str) -> None:
        cart.append(title)

    report = rolled_back_after(sagas, lambda: add("Dune"))

    assert (report.state, cart) == ("needs_attention", ["Errors of Youth", "Dune"])


def test_an_undo_that_returns_coroutines_in_a_dict_has_not_succeeded(sagas: Countermand) -> None:
    booked: set[str] = set()

    async def cancel(flight: str) -> None:
        booked.discard(flight)

    @compensable(undo=lambda call: {call.result: cancel(call.result)}, refusals=())
    def book(flight: str) -> str:
        booked.add(flight)
        return flight

    assert (rolled_back_after(sagas, lambda: book("out")).state, booked) == ("needs_attention", {"out"})


def test_an_undo_that_raises_stop_iteration_is_retried(sagas: Countermand) -> None:
    seats: set[str] = set()
    listings = [["1A"], []]

    @compensable(undo=lambda _: seats.remove(next(iter(listings.pop()))))
    def book() -> None:
        seats.add("1A")

    rolled_back_after(sagas, book)

    assert not seats


@pytest.mark.parametrize("is_async", [False, True])
def test_an_undo_that_exits_is_retried_and_the_rollback_continues(sagas: Countermand, is_async: bool) -> None:
    servers: set[str] = set()
    exit_codes = [1]

    def destroy(call: Call) -> None:
        if exit_codes:
            sys.exit(exit_codes.pop())
        servers.discard(call.args["name"])

    async def adestroy(call: Call) -> None:
        destroy(call)

    @compensable(undo=adestroy if is_async else destroy)
    def create(name: str) -> None:
        servers.add(name)

    report = rolled_back_after(sagas, lambda: (create("a"), create("b")))

    assert (report.state, servers) == ("compensated", set())


async def test_an_undo_that_exits_does_not_end_the_applications_loop(sagas: Countermand) -> None:
    servers: set[str] = set()
    exit_codes = [1]

    async def destroy(_call: Call) -> None:
        if exit_codes:
            sys.exit(exit_codes.pop())
        servers.clear()

    @compensable(undo=destroy)
    async def create() -> None:
        servers.add("a")

    with pytest.raises(SagaRolledBack):  # noqa: PT012
        async with sagas.transaction():
            await create()
            raise RuntimeError("a later step fails")

    assert not servers


def test_another_object_of_the_application_keeps_its_undo_context(sagas: Countermand) -> None:
    tenant = ContextVar("tenant", default="main")
    rows = {"main": ["lamp"], "acme": []}
    name = uuid.uuid4().hex

    @compensable(undo=lambda _: rows[tenant.get()].clear())
    def add() -> None:
        rows[tenant.get()].append("lamp")

    with (
        Countermand(add, settings=sagas.settings, name=name, undo_context=[tenant]) as orders,
        Countermand(add, settings=sagas.settings, name=name),
    ):
        token = tenant.set("acme")
        with orders.transaction() as saga:
            add()
        tenant.reset(token)
        orders.revoke(saga.id, by="ada", reason="a mistake")

    assert rows == {"main": ["lamp"], "acme": []}
