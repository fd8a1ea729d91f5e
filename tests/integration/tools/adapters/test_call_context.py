"""An undo acts for the tenant of its call, or says that it can't."""

import asyncio
import logging
from contextvars import ContextVar
from datetime import timedelta
from typing import Annotated, Any

import pytest
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import InjectedToolArg, tool

from countermand import (
    Call,
    Countermand,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    SagaRolledBack,
    SagaState,
    TenantScope,
    compensable,
    irreversible,
    restorable,
)
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.toolset import bound
from countermand.tools import ToolDeclarationError, call_tool
from tests.support.own_graphs import GO, Desk

TENANT = ContextVar("tenant", default="public")
PROMPT = timedelta(milliseconds=100)

seats: set[tuple[str, str]] = set()


class Request:
    id = ContextVar("request_id", default="")


def _free(call: Call) -> None:
    logging.getLogger(__name__).warning("request %s frees a seat", Request.id.get())
    seats.discard((TENANT.get(), call.args["what"]))


@compensable(
    undo=_free,
    probe=lambda call: (TENANT.get(), call.args["what"]) in seats,
    lands_within=PROMPT,
    visible_within=PROMPT,
)
def seat_by_variable(what: str) -> None:
    seats.add((TENANT.get(), what))
    if what == "lost":
        raise TimeoutError


@tool(description="Free a seat.")
def free_by_config(what: str, config: RunnableConfig = {}) -> None:  # noqa: B006 - as in users' code
    seats.discard((config.get("configurable", {}).get("tenant", "public"), what))


@compensable(undo=lambda call: free_by_config.invoke({"what": call.args["what"]}))
def seat_by_config(what: str, config: RunnableConfig) -> None:
    seats.add((config.get("configurable", {})["tenant"], what))


@pytest.fixture(autouse=True)
def _another_tenants_seat() -> None:
    seats.clear()
    seats.add(("public", "1A"))


def _book(sagas: Countermand, tenant: str, *script: str) -> None:
    agent = sagas.wrap(Desk().agent(*script, tools=[seat_by_variable, seat_by_config]))
    with bound(TENANT, tenant), bound(Request.id, "r1"):
        agent.invoke(GO, {"configurable": {"tenant": tenant}})


@pytest.mark.real_temporal
@pytest.mark.parametrize("call", ["seat_by_variable:1A", "seat_by_config:1A", "seat_by_variable:lost"])
def test_each_undo_and_probe_sees_the_context_of_its_call(sagas: Countermand, call: str) -> None:
    with pytest.raises(SagaRolledBack), sagas.transaction():
        raise LookupError(_book(sagas, "acme", call), _book(sagas, "globex", call))

    assert seats == {("public", "1A")}


async def test_so_do_async_undos_and_queued_calls(sagas: Countermand) -> None:
    tenants: list[str] = []

    async def note() -> None:
        tenants.append(TENANT.get())

    with bound(TENANT, "acme"):
        async with sagas.transaction():
            await irreversible(outbox=True, approval="never")(note)()
        with pytest.raises(SagaRolledBack):
            async with sagas.transaction():
                raise LookupError(await compensable(undo=lambda _: note())(note)())

    assert tenants == ["acme"] * 3


async def test_async_owns_and_sets_run_on_the_applications_loop(sagas: Countermand) -> None:
    loops: dict[str, asyncio.AbstractEventLoop] = {}
    order = {"status": "open"}

    async def owns(call: Call) -> bool:
        loops["owns"] = asyncio.get_running_loop()
        return call.args["order_id"] == "A1"

    async def sets(_call: Call) -> dict[str, str]:
        loops["sets"] = asyncio.get_running_loop()
        return {"status": "closed"}

    def write(call: Call) -> None:
        order.update(call.value)

    @restorable(read=lambda _: {**order}, write=write, locks="order:{args.order_id}", sets=sets, owns=owns, refusals=())
    async def close_order(order_id: str) -> str:
        order["status"] = "closed"
        return order_id

    async with sagas.transaction():
        await close_order("A1")

    assert loops == dict.fromkeys(["owns", "sets"], asyncio.get_running_loop())


@pytest.mark.parametrize("name", ["seat_by_variable", "seat_by_config"])
def test_a_later_undo_gets_what_the_application_lists(sagas: Countermand, name: str) -> None:
    with Countermand(name="listing", undo_context=[TENANT, "tenant"], settings=sagas.settings) as listing:
        with listing.transaction() as saga:
            _book(listing, "acme", f"{name}:1A")

        listing.revoke(saga.id, by="grace", reason="booked twice")

    assert seats == {("public", "1A")}


@pytest.mark.parametrize("principal", [None, Principal(tenant="acme")])
async def test_a_later_undo_gets_the_principals_tenant_or_fails(sagas: Countermand, principal: Any) -> None:
    with sagas.transaction(principal=principal) as saga:
        _book(sagas, "acme", "seat_by_config:1A")

    report = await sagas.arevoke(
        saga.id, by="grace", reason="booked twice", scope=TenantScope(tenant=(principal or Principal()).tenant)
    )
    # The application's exit would wait for its retries.
    client = await sagas.client()
    async for running in client.list_workflows(f"TaskQueue = '{sagas.task_queue}' AND ExecutionStatus = 'Running'"):
        if saga.id in running.id:
            await if_found(client.get_workflow_handle(running.id).terminate())

    assert seats == {("public", "1A"), *([] if principal else [("acme", "1A")])}
    assert (report.state is SagaState.COMPENSATED) == bool(principal)
    assert all("'tenant'" in residual.message for residual in report.residuals)


def test_an_undo_tool_with_an_optional_config_gets_that_of_the_call(sagas: Countermand) -> None:
    declare = compensable(undo=lambda call: call_tool(free_by_config, **call.args))
    seat = declare(seat_by_config.wrapped.model_copy(update={"name": "seat"}))

    with pytest.raises(SagaRolledBack), sagas.transaction():
        raise LookupError(seat.invoke({"what": "1A"}, {"configurable": {"tenant": "acme"}}))

    assert seats == {("public", "1A")}


@pytest.mark.parametrize(
    "undo", [lambda what, tenant="public": (tenant, what), lambda booking_id=None: booking_id, lambda **given: given]
)
def test_an_undo_that_would_run_on_its_defaults_is_rejected(undo: Any) -> None:
    def seat(what: str, tenant: Annotated[str, InjectedToolArg]) -> None:
        seats.add((tenant, what))

    with pytest.raises(ToolDeclarationError, match="the one parameter 'call'"):
        compensable(undo=undo)(seat)


def test_owns_and_price_see_the_context_of_their_call(sagas: Countermand) -> None:
    prices = {"public": 5, "acme": 900}
    desk = Desk(
        owns=lambda call: (TENANT.get(), call.args["what"]) in {("public", "1A"), ("acme", "2B")},
        price=lambda _: Money(amount=prices[TENANT.get()], currency="usd"),
        alternatives=[],
    )
    policy = Policy(limits=Limits(saga=Limit(money=Money(amount=100, currency="usd"))))

    with bound(TENANT, "acme"):
        sagas.wrap(desk.agent("book:1A", "book:2B"), rollback="on_error", policy=policy).invoke(GO)
    assert desk.made == []

    sagas.wrap(desk.agent("book:1A"), policy=policy).invoke(GO)
    assert desk.booked == ["1A"]


def test_a_queued_call_may_not_lose_an_injected_argument_to_its_default() -> None:
    def send(to: str, account: Annotated[str, InjectedToolArg] = "company") -> str:
        return f"{account} to {to}"

    with pytest.raises(ToolDeclarationError, match="no graph can fill 'account'"):
        irreversible(outbox=True, refusals=())(send)
