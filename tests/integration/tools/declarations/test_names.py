"""Locks, actions and ids are named by declarations, and never by what a tool or an argument is called."""

import keyword
import uuid
from contextlib import suppress
from threading import Thread
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from langchain_core.tools import StructuredTool
from pydantic import BaseModel, RootModel, create_model

from countermand import (
    Countermand,
    Principal,
    SagaRolledBack,
    ToolRefused,
    compensable,
    irreversible,
    read_only,
    restorable,
)
from countermand.tools import ToolDeclarationError
from tests.integration.tools.declarations.support import SOON, Order
from tests.support.declarations import RAISES
from tests.support.rollbacks import rolled_back_after

# LangChain and pydantic reserve these, and ``idempotency_key`` is a declaration.
RESERVED = {"args", "kwargs", "callbacks", "config", "run_manager", "self", *dir(BaseModel), *keyword.kwlist}
SUGGESTIVE = "reference result call call_key undo_key key principal value version url id order_id error status text"
NAMES = st.sampled_from(SUGGESTIVE.split()) | st.from_regex(r"[a-z]{2,8}(_id)?", fullmatch=True)
ORDINARY_NAMES = NAMES.filter(lambda name: name not in RESERVED)


def ending_of(sagas: Countermand, tool_name: str, argument: str, kind: str, fault: str) -> tuple[str, list[str]]:
    """Pay the rent although last month's is equal, or update it; then fail. Returns the outcome and what remains."""
    rows = {"old": "rent" if kind == "creation" else "unpaid"}
    faults = [fault]

    def write(**given: str) -> str:
        now = faults.pop() if faults else "none"
        row = "new" if kind == "creation" else "old"
        if now != "lost request":
            rows[row] = given[argument]
        if now != "none":
            raise TimeoutError(now)
        return row

    if kind == "creation":
        declare = compensable(
            undo=lambda call: rows.pop(call.result),
            probe=lambda call: next((row for row, text in rows.items() if text == call.args[argument]), None),
            lands_within=SOON,
            visible_within=SOON,
            refusals=(ToolRefused,),
        )
    else:
        declare = restorable(
            read=lambda _: {"text": rows["old"]},
            write=lambda call: rows.update(old=call.value["text"]),
            sets=lambda call: {"text": call.args[argument]},
            locks=f"{uuid.uuid4()}:{{args.{argument}}}",
            lands_within=SOON,
            visible_within=SOON,
            refusals=(ToolRefused,),
        )
    fields: dict[str, Any] = {argument: str}
    schema = create_model("Arguments", **fields)
    tool = declare(StructuredTool(name=tool_name, description="Write.", args_schema=schema, func=write))
    (step,) = rolled_back_after(sagas, lambda: tool.invoke({argument: "rent"})).steps
    return str(step.outcome), sorted(rows.values())


@settings(max_examples=12, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    tool=ORDINARY_NAMES,
    argument=ORDINARY_NAMES,
    kind=st.sampled_from(["creation", "update"]),
    fault=st.sampled_from(["none", "lost request", "lost response"]),
)
@example(tool="pay", argument="reference", kind="creation", fault="lost request")
@example(tool="get_rent", argument="text", kind="update", fault="lost response")
def test_renaming_changes_no_ending(sagas: Countermand, tool: str, argument: str, kind: str, fault: str) -> None:
    assert ending_of(sagas, tool, argument, kind, fault) == ending_of(sagas, "write_row", "memo", kind, fault)


def test_customers_do_not_wait_for_each_others_carts(sagas: Countermand) -> None:
    carts = {"ada": {"lamps": 0}, "bob": {"lamps": 0}}

    @restorable(
        read=lambda call: carts[str(call.principal.user)],
        write=lambda call: carts[str(call.principal.user)].update(call.value),
        sets=lambda _: {"lamps": 1},
        locks="cart:{principal.user}",
    )
    def add_lamp(user: str) -> None:
        carts[user]["lamps"] = 1

    def shop_as_bob() -> None:
        with sagas.transaction(principal=Principal(user="bob")):
            add_lamp("bob")

    bob = Thread(target=shop_as_bob)
    with sagas.transaction(principal=Principal(user="ada")):
        add_lamp("ada")
        bob.start()
        bob.join()

    assert carts == {"ada": {"lamps": 1}, "bob": {"lamps": 1}}


@pytest.mark.parametrize(
    ("once_per", "email", "booked"),
    [
        ("{args.email} {args.at}", None, ["ada", "bob", "ada"]),
        ("{args.email} {args.at}", "", ["ada", "bob", "ada"]),
        ("{args.email} {args.at}", "team@example.com", ["ada"]),
        ("{principal.user} {args.at}", None, ["ada", "bob"]),
    ],
)
def test_a_missing_value_names_no_action(
    sagas: Countermand, once_per: str, email: str | None, booked: list[str]
) -> None:
    tables: list[str] = []
    evening = uuid.uuid4().hex

    @compensable(undo=lambda call: tables.remove(call.args["guest"]), once_per=once_per, **RAISES)
    def book_table(guest: str, at: str, email: str | None = None) -> list[str | None]:
        tables.append(guest)
        return [at, email]

    for guest in ("ada", "bob", "ada"):
        # Another user's call for the same action is refused.
        with suppress(SagaRolledBack), sagas.transaction(principal=Principal(user=guest)):
            book_table(guest, evening, email)

    assert tables == booked


def test_a_lock_names_a_field_of_a_model() -> None:
    def pay(orders: list[Order], by_item: dict[str, Order], cart: RootModel[str]) -> object:
        return orders, by_item, cart

    irreversible(locks=["total:{args.orders.total}", "item:{args.by_item}", "cart:{args.cart}"], refusals=())(pay)
    with pytest.raises(ToolDeclarationError, match="has fields: name one"):
        irreversible(locks="order:{args.orders}", refusals=())(pay)


def test_the_default_of_a_json_schema_names_a_lock_and_an_action(sagas: Countermand) -> None:
    requests: list[dict[str, str]] = []
    default = uuid.uuid4().hex

    def pay(**given: str) -> None:
        requests.append(given)

    schema = {"type": "object", "properties": {"invoice": {"type": "string", "default": default}}}
    declare = compensable(
        undo=lambda _: None, locks="invoice:{args.invoice}", once_per="{args.invoice}", refusals=(ToolRefused,)
    )
    tool = declare(StructuredTool(name="pay", description="Pay.", args_schema=schema, func=pay))
    with sagas.transaction():
        tool.invoke({})
    with pytest.raises(SagaRolledBack, match="the same invoice was made before"), sagas.transaction():
        tool.invoke({"invoice": default})

    assert requests == [{}]
    assert tool.declaration.locks_of({}, Principal()) == (f"invoice:{default}",)


def test_the_id_of_an_orders_line_grants_no_order(sagas: Countermand) -> None:
    orders = {1, 7}

    @read_only(ids={"result.id": "order"})
    def my_orders() -> list[dict[str, object]]:
        return [{"id": 1, "lines": [{"id": 7}]}]

    @irreversible(approval="never", ids={"order": "order"})
    def delete(order: int) -> None:
        orders.remove(order)

    for order in (1, 7):
        with suppress(SagaRolledBack), sagas.transaction():
            my_orders()
            delete(order)

    assert orders == {7}
