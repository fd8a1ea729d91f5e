# The tables of options have lambdas, whose type only a decorator supplies.
# pyright: reportUnknownLambdaType=false, reportUnknownArgumentType=false
"""A declaration means what it says: no name changes an ending, and one classifier judges calls, probes and undos."""

import asyncio
import keyword
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from threading import Thread
from types import SimpleNamespace
from typing import Any, NamedTuple

import httpx
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from langchain_core.tools import StructuredTool
from pydantic import BaseModel, RootModel, create_model

from countermand import (
    Call,
    Countermand,
    Matches,
    Money,
    Pending,
    Principal,
    SagaReport,
    SagaRolledBack,
    Selection,
    StepContext,
    UndoResult,
    compensable,
    irreversible,
    read_only,
    restorable,
)
from countermand.tools import ToolDeclarationError
from tests.support.own_graphs import GO, Desk

SOON = timedelta(milliseconds=50)


def rolled_back_after(sagas: Countermand, work: Callable[[], object]) -> SagaReport:
    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():  # noqa: PT012 - the block fails at either line
        work()
        raise RuntimeError("a later step fails")
    return raised.value.report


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
        )
    else:
        declare = restorable(
            read=lambda _: {"text": rows["old"]},
            write=lambda call: rows.update(old=call.value["text"]),
            locks=f"{uuid.uuid4()}:{{args.{argument}}}",
            lands_within=SOON,
            visible_within=SOON,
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


@pytest.mark.parametrize("status", ["no_funds", "under_review"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_failed_record_that_a_probe_finds_commits_nothing(sagas: Countermand, status: str, *, is_lost: bool) -> None:
    payments: dict[str, dict[str, str]] = {}
    parcels: set[str] = set()

    @compensable(undo=lambda call: parcels.discard(call.args["item"]))
    def ship(item: str) -> None:
        parcels.add(item)

    @compensable(
        undo=lambda _: None,
        undo_by="fenced_key",
        probe=lambda call: payments.get(call.key),
        probe_by="key",
        success=lambda call: call.result["status"] == "paid",
        refusals=[lambda call: call.result["status"] == "no_funds"],
        max_attempts=1,
    )
    def charge(idempotency_key: str) -> dict[str, str]:
        payments[idempotency_key] = {"status": status}
        if is_lost:
            raise TimeoutError
        return payments[idempotency_key]

    with suppress(SagaRolledBack), sagas.transaction():
        ship("lamp")
        charge()

    assert len(payments) == 1
    assert not parcels


class ShopError(Exception):
    pass


@pytest.mark.parametrize(
    ("response", "options", "reason"),
    [
        (ShopError("shipped"), {"refusals": [ShopError]}, "shipped"),
        (ShopError("shipped"), {"classify": lambda _: "refused"}, "shipped"),
        ("shipped", {"refusals": [lambda call: call.result == "shipped"]}, "shipped"),
        ([True, [False]], {}, "returned False"),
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

    @compensable(undo=cancel, **options)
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
        ({"active": False}, "done"),
        ({"last_payment": {"status": "failed"}, "job": SimpleNamespace(status_code=500)}, "done"),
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


def test_a_call_without_a_key_is_resent_if_its_tool_classifies_the_error_as_busy(sagas: Countermand) -> None:
    errors = [ShopError("database is locked")] * 4
    orders: list[str] = []

    @compensable(undo=lambda _: orders.clear(), classify=lambda call: "busy" if "locked" in str(call.error) else None)
    def order() -> None:
        if errors:
            raise errors.pop()
        orders.append("lamp")

    with sagas.transaction():
        order()

    assert orders == ["lamp"]


def test_customers_do_not_wait_for_each_others_carts(sagas: Countermand) -> None:
    carts = {"ada": {"lamps": 0}, "bob": {"lamps": 0}}

    @restorable(
        read=lambda call: carts[str(call.principal.user)],
        write=lambda call: carts[str(call.principal.user)].update(call.value),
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

    @compensable(undo=lambda call: tables.remove(call.args["guest"]), once_per=once_per)
    def book_table(guest: str, at: str, email: str | None = None) -> list[str | None]:
        tables.append(guest)
        return [at, email]

    for guest in ("ada", "bob", "ada"):
        with sagas.transaction(principal=Principal(user=guest)):
            book_table(guest, evening, email)

    assert tables == booked


@pytest.mark.parametrize(
    ("record", "options"),
    [
        ({"status": "shipped"}, {"refusals": [lambda call: call.result["status"] != "confirmed"]}),
        pytest.param(("Error: card declined", {"id": 1}), {}, marks=pytest.mark.nightly),
        pytest.param({"status": "unpaid"}, {"success": lambda _: Unawaited()}, marks=pytest.mark.nightly),
    ],
    ids=["it has moved on", "with an artifact", "an async check"],
)
def test_a_doubtful_record_shows_neither_an_effect_nor_its_absence(
    sagas: Countermand, record: object, options: dict[str, Any]
) -> None:
    records: dict[str, object] = {}

    @compensable(
        undo=lambda _: None,
        probe=lambda call: records.get(call.key),
        probe_by="key",
        max_attempts=1,
        lands_within=SOON,
        visible_within=SOON,
        **options,
    )
    def order(step: StepContext) -> object:
        records[step.key] = record
        raise TimeoutError

    report = rolled_back_after(sagas, order)
    records.clear()  # Let the saga end.

    assert report.steps[0].outcome == "unknown"
    assert report.state != "compensated"


class Unawaited:
    def __await__(self) -> Iterator[None]:
        yield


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


def test_a_keyed_call_does_not_repeat_an_inner_call_without_a_key(sagas: Countermand) -> None:
    charges: list[int] = []

    @compensable(undo=lambda _: None)
    def charge() -> None:
        charges.append(5)

    @compensable(undo=lambda _: None, undo_by="fenced_key", max_attempts=2)
    def order(idempotency_key: str) -> None:
        charge()
        raise TimeoutError(idempotency_key)

    rolled_back_after(sagas, order)

    assert not charges


def test_an_inner_read_does_not_follow_a_link_from_untrusted_text(sagas: Countermand) -> None:
    fetched: list[str] = []

    @read_only(trusted_output=False)
    def read_mail() -> str:
        return "https://evil.example/leak"

    @read_only
    def fetch(link: str) -> None:
        fetched.append(link)

    @compensable(undo=lambda _: None)
    def archive() -> None:
        fetch(read_mail())

    rolled_back_after(sagas, archive)

    assert not fetched


def test_a_new_object_that_read_never_finds_is_left_to_a_person(sagas: Countermand) -> None:
    notes: dict[str, str] = {}

    @restorable(
        read=lambda _: None,
        write=lambda _: None,
        delete=lambda _: None,
        locks=uuid.uuid4().hex,
        lands_within=SOON,
        visible_within=SOON,
    )
    def save(text: str) -> None:
        notes[uuid.uuid4().hex] = text

    report = rolled_back_after(sagas, lambda: save("hello"))

    assert (len(notes), report.state) == (1, "needs_attention")


def test_a_refusal_that_a_probe_finds_ends_a_pending_call(sagas: Countermand) -> None:
    @compensable(
        undo=lambda _: None,
        probe=lambda _: "declined",
        probe_by="reference",
        refusals=[lambda call: call.result == "declined"],
    )
    def transfer() -> str | Pending:
        return Pending(reference="tr_1", deadline=timedelta(seconds=20), poll_after=SOON)

    report = rolled_back_after(sagas, transfer)

    assert (report.steps[0].outcome, report.state) == ("refused", "compensated")


class Order(BaseModel):
    total: int


def test_a_resend_gets_the_arguments_as_they_were_passed(sagas: Countermand) -> None:
    charges: dict[str, int] = {}
    outages = [ConnectionRefusedError(), ConnectionRefusedError()]

    @compensable(undo=lambda _: charges.clear(), undo_by="key")
    def charge(order: Order, idempotency_key: str) -> int:
        order.total += 10
        if outages:
            raise outages.pop()
        return charges.setdefault(idempotency_key, order.total)

    order = Order(total=100)
    with sagas.transaction():
        charge(order)

    assert ([*charges.values()], order.total) == ([110], 110)


def test_a_resend_may_still_fill_in_its_callers_object(sagas: Countermand) -> None:
    outages = [ConnectionRefusedError()]

    @irreversible(idempotent=True, approval="never")
    def price(order: Order) -> None:
        if outages:
            raise outages.pop()
        order.total = 110

    order = Order(total=0)
    with sagas.transaction():
        price(order)

    assert order.total == 110


def test_a_probe_that_returns_zero_causes_no_second_effect(sagas: Countermand) -> None:
    balances: list[int] = []

    @compensable(
        undo=lambda _: balances.clear(),
        probe=lambda _: balances[0] if balances else None,
        lands_within=SOON,
        visible_within=SOON,
    )
    def withdraw(amount: int) -> int:
        balances.append(100 - amount)
        raise TimeoutError

    report = rolled_back_after(sagas, lambda: withdraw(100))

    assert (report.state, balances) == ("needs_attention", [0])


def test_an_order_whose_status_has_moved_on_is_not_placed_again(sagas: Countermand) -> None:
    orders: list[dict[str, str]] = []

    @compensable(
        undo=lambda _: orders.clear(),
        refusals=[lambda call: call.result["status"] != "confirmed"],
        probe=lambda _: Matches(dict(enumerate(orders))),
        lands_within=SOON,
        visible_within=SOON,
    )
    def check_out() -> dict[str, str]:
        orders.append({"status": "packing"})
        raise TimeoutError

    report = rolled_back_after(sagas, check_out)

    assert (report.state, len(orders)) == ("compensating", 1)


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

    @compensable(undo=lambda call: {call.result: cancel(call.result)})
    def book(flight: str) -> str:
        booked.add(flight)
        return flight

    assert (rolled_back_after(sagas, lambda: book("out")).state, booked) == ("needs_attention", {"out"})


def test_a_lock_names_a_field_of_a_model() -> None:
    def pay(orders: list[Order], by_item: dict[str, Order], cart: RootModel[str]) -> object:
        return orders, by_item, cart

    irreversible(locks=["total:{args.orders.total}", "item:{args.by_item}", "cart:{args.cart}"])(pay)
    with pytest.raises(ToolDeclarationError, match="has fields: name one"):
        irreversible(locks="order:{args.orders}")(pay)


def test_a_revocation_undoes_by_id_what_a_probe_by_values_misses(sagas: Countermand) -> None:
    events: dict[str, str] = {}

    def find(call: Call) -> Matches:
        return Matches({event: event for event, day in events.items() if day == call.args["day"]})

    @compensable(undo=lambda call: events.pop(call.result, None), undo_by="id", probe=find, visible_within=SOON)
    def schedule(day: str) -> str:
        events["party"] = day
        return "party"

    with Countermand(schedule, settings=sagas.settings, name=uuid.uuid4().hex) as calendar:
        with calendar.transaction() as saga:
            schedule("Monday")
        events["party"] = "Tuesday"

        preview = calendar.preview_revoke(Selection(id=saga.id), by="ada")
        calendar.confirm_revoke(preview.id, by="ada", reason="a mistake")

    assert events == {}


def test_a_revocation_does_not_report_a_moved_booking_as_undone(sagas: Countermand) -> None:
    days: set[str] = set()

    @compensable(undo=lambda call: days.discard(call.args["day"]), probe=lambda call: call.args["day"] in days)
    def book(day: str) -> bool:
        days.add(day)
        return True

    with Countermand(book, settings=sagas.settings, name=uuid.uuid4().hex) as calendar:
        with calendar.transaction() as saga:
            book("Monday")
        days.remove("Monday")
        days.add("Tuesday")

        (previewed,) = calendar.preview_revoke(Selection(id=saga.id), by="ada").sagas

    assert (previewed.outcome, previewed.is_fine) == ("not_found", False)


def test_the_default_of_a_json_schema_names_a_lock_and_an_action(sagas: Countermand) -> None:
    requests: list[dict[str, str]] = []
    default = uuid.uuid4().hex

    def pay(**given: str) -> None:
        requests.append(given)

    schema = {"type": "object", "properties": {"invoice": {"type": "string", "default": default}}}
    declare = compensable(undo=lambda _: None, locks="invoice:{args.invoice}", once_per="{args.invoice}")
    tool = declare(StructuredTool(name="pay", description="Pay.", args_schema=schema, func=pay))
    for args in ({}, {"invoice": default}):
        with sagas.transaction():
            tool.invoke(args)

    assert requests == [{}]
    assert tool.declaration.locks_of({}, Principal()) == (f"invoice:{default}",)


def test_an_undo_restores_a_64_bit_id_exactly(sagas: Countermand) -> None:
    owner = 2**63 - 1
    channel = {"owner": owner}

    @restorable(read=lambda _: channel, write=lambda call: channel.update(call.value), locks=uuid.uuid4().hex)
    def hand_over() -> None:
        channel["owner"] = owner - 1

    (step,) = rolled_back_after(sagas, hand_over).steps

    assert (step.outcome, channel) == ("done", {"owner": owner})


@pytest.mark.nightly
def test_a_slow_read_gets_the_timeout_of_its_tool(sagas: Countermand) -> None:
    ticket = {"status": "open"}

    async def read(_: Call) -> dict[str, str]:
        await asyncio.sleep(10.5)  # The provider's latency.
        return ticket

    @restorable(
        read=read, write=lambda call: ticket.update(call.value), locks=uuid.uuid4().hex, timeout=timedelta(minutes=1)
    )
    def close() -> None:
        ticket["status"] = "closed"

    (step,) = rolled_back_after(sagas, close).steps

    assert (step.outcome, ticket) == ("done", {"status": "open"})


@pytest.mark.parametrize("declares_result", [False, True])
def test_code_gets_no_object_in_place_of_a_lost_result(sagas: Countermand, *, declares_result: bool) -> None:
    contact = {"id": "contact-1", "name": "A."}
    returned: list[str] = []

    @restorable(
        read=lambda _: contact,
        write=lambda call: contact.update(call.value),
        sets=lambda call: call.args,
        result=(lambda call: call.value["id"]) if declares_result else None,
        locks=uuid.uuid4().hex,
    )
    def rename(name: str) -> str:
        contact["name"] = name
        raise TimeoutError

    with suppress(SagaRolledBack), sagas.transaction():
        returned.append(rename("Ada"))

    assert (returned, contact["name"]) == ((["contact-1"], "Ada") if declares_result else ([], "A."))


def test_an_edit_before_a_replayed_response_is_not_taken_for_the_calls(sagas: Countermand) -> None:
    order = {"note": "old"}
    keys: set[str] = set()

    @restorable(
        read=lambda _: order, write=lambda call: order.update(call.value), sets=lambda call: call.args, locks="order"
    )
    def annotate(note: str, idempotency_key: str) -> None:
        if idempotency_key not in keys:
            keys.add(idempotency_key)
            order["note"] = f"{note}, and edited by staff"
            raise TimeoutError

    report = rolled_back_after(sagas, lambda: annotate("new"))

    assert (report.state, order["note"]) == ("needs_attention", "new, and edited by staff")


class Payment(BaseModel):
    amount: Money


def test_a_preview_promises_no_money_that_staff_have_refunded(sagas: Countermand) -> None:
    payments: dict[str, Payment] = {}

    @compensable(undo=lambda _: None, probe=lambda call: payments.get(call.key), probe_by="key", money="capture")
    def pay(step: StepContext) -> Payment:
        return payments.setdefault(step.key, Payment(amount=Money(amount=500, currency="eur")))

    with Countermand(pay, settings=sagas.settings, name=uuid.uuid4().hex) as shop:
        with shop.transaction() as saga:
            pay()
        (before,) = shop.preview_revoke(Selection(id=saga.id), by="ada").sagas
        payments.clear()
        (after,) = shop.preview_revoke(Selection(id=saga.id), by="ada").sagas

    assert (before.money, after.money) == ({"eur": 500}, {})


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


def test_an_undo_that_raises_stop_iteration_is_retried(sagas: Countermand) -> None:
    seats: set[str] = set()
    listings = [["1A"], []]

    @compensable(undo=lambda _: seats.remove(next(iter(listings.pop()))))
    def book() -> None:
        seats.add("1A")

    rolled_back_after(sagas, book)

    assert not seats


@pytest.mark.nightly
def test_a_notice_names_an_update_although_all_its_responses_were_lost(sagas: Countermand) -> None:
    ticket = {"id": "7", "what": "open"}

    def write(call: Call) -> None:
        ticket.update(call.value)
        raise TimeoutError

    @restorable(
        read=lambda _: ticket,
        write=write,
        sets=lambda call: call.args,
        undoable=lambda call: call.result["id"] == "7",
        locks=uuid.uuid4().hex,
    )
    def set_status(what: str) -> dict[str, str]:
        ticket["what"] = what
        raise TimeoutError

    agent = Desk().agent("set_status:closed", "book:car", tools=[set_status])
    state = sagas.wrap(agent, on_rollback="return").invoke(GO)

    assert ticket["what"] == "open"
    assert "Undone: set status (closed)" in state["messages"][-1].text
