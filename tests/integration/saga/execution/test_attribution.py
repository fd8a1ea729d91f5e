"""A call without a key has one effect, and owns no other call's. A shop with equal orders is the judge."""

import asyncio
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count
from typing import Any, Literal

import httpx
import pytest
from langchain.agents import create_agent
from langgraph.func import entrypoint, task

from countermand import (
    Call,
    Countermand,
    CountermandError,
    Matches,
    Pending,
    Principal,
    ProbeResult,
    Quantity,
    SagaReport,
    SagaRolledBack,
    StepContext,
    TenantScope,
    ToolRefused,
    ToolUnavailable,
    compensable,
    irreversible,
)
from countermand.operations import (
    ResidualAction,
    ResidualDecision,
    StepCompletion,
    complete,
    decide,
    settled,
)
from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.idempotency_keys import original_key
from countermand.saga.model.ids import LATE
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing import until
from countermand.tools import ProbeAnswer
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, Scripted, asks, says

SOON = timedelta(seconds=0.3)
PROMPT: dict[str, Any] = {"lands_within": SOON, "visible_within": SOON}

Fault = Literal["none", "429", "request lost", "response lost", "lands with its resend"]


def respond(status: int) -> None:
    httpx.Response(status, request=httpx.Request("POST", "http://shop.test")).raise_for_status()


class Shop:
    """Sells one item. ``orders`` has the time from which a search shows each order, by its number."""

    def __init__(self, *faults: Fault, older: int = 0, lag: float = 0) -> None:
        self.item = uuid.uuid4().hex
        self.orders = dict.fromkeys(range(1, older + 1), 0.0)
        self.failing_searches = 0
        self._numbers = count(older + 1)
        self._faults = list(faults)
        self._lag = lag

    def _add(self) -> dict[str, int]:
        number = next(self._numbers)
        self.orders[number] = time.monotonic() + self._lag
        return {"number": number}

    def search(self) -> dict[int, dict[str, int]]:
        if self.failing_searches:
            self.failing_searches -= 1
            respond(403)
        return {number: {"number": number} for number, shown in self.orders.copy().items() if shown <= time.monotonic()}

    def all_matches(self, _call: Call) -> Matches:
        return Matches(self.search())

    def first_match(self, _call: Call) -> dict[str, int] | None:
        return next(iter(self.search().values()), None)

    def cancel(self, call: Call) -> None:
        self.orders.pop(call.result["number"], None)

    def tool(self, **options: Any) -> Any:
        declared: dict[str, Any] = {"undo": self.cancel, "probe": self.all_matches, **PROMPT, **options}

        @compensable(**declared)
        def order(what: str) -> dict[str, int]:
            """Order an item."""
            fault = self._faults.pop(0) if self._faults else "none"
            if fault == "429":
                respond(429)
            if fault in {"response lost", "lands with its resend"}:
                self._add()
            if fault in {"response lost", "request lost"}:
                raise TimeoutError(what)
            return self._add()

        return order


def run(sagas: Countermand, tool: Any, what: str, user: str = "ada") -> SagaReport:
    agent: Any = create_agent(says(asks(tool.name, what=what), "Done."), [tool])
    try:
        return sagas.wrap(agent, principal=Principal(user=user)).invoke(GO).report
    except SagaRolledBack as rolled_back:
        return rolled_back.report


@pytest.mark.parametrize(("fault", "resends"), [("429", 1), ("request lost", 1), ("response lost", 0)])
def test_a_repeat_customers_order_recovers(sagas: Countermand, fault: Fault, resends: int) -> None:
    shop = Shop(fault, older=2)

    report = run(sagas, shop.tool(), shop.item)

    assert (report.state, list(shop.orders), report.steps[0].resends) == ("committed", [1, 2, 3], resends)


def test_a_rollback_cancels_only_the_order_that_was_recovered(sagas: Countermand) -> None:
    shop = Shop("response lost", older=2)

    with pytest.raises(SagaRolledBack, match="a later step") as raised, sagas.transaction():  # noqa: PT012
        shop.tool()(shop.item)
        raise LookupError("a later step fails")

    assert (raised.value.report.state, list(shop.orders)) == ("compensated", [1, 2])


@pytest.mark.parametrize("locks", [[], ["budget:{principal.user}"]])
def test_concurrent_equal_orders_each_have_their_own_effect(sagas: Countermand, locks: list[str]) -> None:
    shop = Shop("429", "none", "request lost", "response lost")
    order = shop.tool(locks=locks)

    with ThreadPoolExecutor(3) as threads:
        states = list(threads.map(lambda user: run(sagas, order, shop.item, user).state, ["ada", "bob", "cy"]))

    assert (states, len(shop.orders)) == (["committed"] * 3, 3)


def test_an_order_that_the_search_does_not_show_yet_is_not_taken_by_the_next(sagas: Countermand) -> None:
    shop = Shop("none", "request lost", lag=1.5)
    order = shop.tool(visible_within=timedelta(seconds=1.5))

    first = run(sagas, order, shop.item)
    second = run(sagas, order, shop.item)

    assert (first.state, second.state, len(shop.orders)) == ("committed", "committed", 2)


@pytest.mark.parametrize("probe", ["first_match", "all_matches"])
def test_an_open_saga_neither_blocks_an_equal_order_nor_undoes_it(sagas: Countermand, probe: str) -> None:
    shop = Shop()
    order = shop.tool(probe=getattr(shop, probe))

    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():  # noqa: PT012
        order(shop.item)
        other = threading.Thread(target=run, args=(sagas, order, shop.item))
        other.start()
        other.join()
        raise LookupError("a later step fails")

    assert (raised.value.report.state, list(shop.orders)) == ("compensated", [2])


@pytest.mark.parametrize(("fault", "state"), [("none", "committed"), ("request lost", "needs_attention")])
def test_a_failed_baseline_claims_nothing_and_breaks_nothing(sagas: Countermand, fault: Fault, state: str) -> None:
    shop = Shop(fault, older=1)
    shop.failing_searches = 3

    assert run(sagas, shop.tool(), shop.item).state == state
    assert list(shop.orders) == ([1, 2] if state == "committed" else [1])


def test_a_single_record_that_was_there_before_allows_no_resend(sagas: Countermand) -> None:
    shop = Shop("response lost", older=1)

    report = run(sagas, shop.tool(probe=shop.first_match), shop.item)

    assert (report.state, list(shop.orders)) == ("needs_attention", [1, 2])


@pytest.mark.parametrize("probe", ["first_match", "all_matches"])
async def test_a_second_effect_after_a_resend_is_reported(sagas: Countermand, probe: str) -> None:
    shop = Shop("request lost", "lands with its resend")
    order = shop.tool(probe=getattr(shop, probe))

    async with Countermand(order, name=shop.item, settings=sagas.settings) as own:
        result: Any = await own.wrap(create_agent(Scripted(script=[f"order:{shop.item}"]), [order])).ainvoke(GO)

        async def is_reported() -> bool:
            report = await own.areport(result.report.id)
            return report is not None and report.state == "needs_attention"

        await until(is_reported)

    assert list(shop.orders) == [1, 2]


def cart_of(items: set[str], *faults: Fault, **options: Any) -> Any:
    """A tool that adds one to a cart, whose lookup shows only the sum."""
    left = list(faults)

    @compensable(
        undo=lambda call: items.discard(f"{call.key} 1"),
        probe=lambda _: Quantity(len(items), "added", change=1),
        probe_by="quantity",
        locks="cart:{args.what}",
        **RAISES | PROMPT,
        **options,
    )
    def add_one(what: str, step: StepContext) -> str:
        """Add an item to the cart."""
        met = left.pop(0) if left else "none"
        if met != "request lost":
            items.add(f"{step.key} {step.attempt}")
        if met != "none":
            raise TimeoutError(what)
        return "added"

    return add_one


@pytest.mark.parametrize("fault", ["request lost", "response lost"])
def test_a_quantity_is_added_to_a_cart_once(sagas: Countermand, fault: Fault) -> None:
    items = {"a", "b"}

    report = run(sagas, cart_of(items, fault), uuid.uuid4().hex)

    assert (report.state, len(items)) == ("committed", 3)


@pytest.mark.parametrize(
    ("before", "change", "after", "state"),
    [
        (0.3, -0.2, 0.1, "committed"),
        (0.1 + 0.2, -0.2, 0.1, "committed"),
        (1 + 1e-10, -1e-10, 1.0, "committed"),
        (0.3, -0.2, 10.3, "needs_attention"),
    ],
)
def test_only_a_calls_own_change_of_a_quantity_is_its_effect(
    sagas: Countermand, before: float, change: float, after: float, state: str
) -> None:
    stock = [before]

    @irreversible(
        approval="never",
        probe=lambda _: Quantity(stock[-1], None, change=change),
        probe_by="quantity",
        locks="stock:{args.what}",
        **PROMPT,
    )
    def take(what: str) -> None:
        """Take from the stock."""
        stock.append(after)
        raise TimeoutError(what)

    assert (run(sagas, take, uuid.uuid4().hex).state, stock) == (state, [before, after])


@pytest.mark.parametrize(("before", "after", "effects"), [(0.1 + 0.2, 0.1 + 0.2, 0), (0.3, 0.1, 1)])
def test_a_baseline_with_only_the_exact_quantity_still_counts(before: float, after: float, effects: int) -> None:
    earlier = (short_digest(str(before)),)

    assert len(Quantity(after, None, change=-0.2).as_matches(earlier).besides(earlier)) == effects


def test_a_quantity_needs_a_lock() -> None:
    with pytest.raises(ToolDeclarationError, match="needs locks="):
        Shop().tool(probe_by="quantity")


def test_a_probe_by_locks_has_only_one() -> None:
    with pytest.raises(ToolDeclarationError, match="needs one lock"):
        Shop().tool(probe_by="locks", locks=["user:{principal.user}", "item:{args.what}"])


def test_a_siblings_change_of_a_quantity_is_not_taken_for_a_lost_payout(sagas: Countermand) -> None:
    moves: list[int] = []
    is_sent = threading.Event()
    lock = uuid.uuid4().hex

    @irreversible(
        approval="never",
        probe=lambda _: Quantity(sum(moves), "paid", change=-5),
        probe_by="quantity",
        locks=lock,
        lands_within=timedelta(seconds=2),
        visible_within=SOON,
        refusals=(),
    )
    def pay_out() -> str:
        if not is_sent.is_set():
            is_sent.set()
            raise TimeoutError
        moves.append(-5)
        return "paid"

    @compensable(undo=lambda _: moves.remove(1), locks=lock)
    def top_up() -> None:
        moves.append(1)

    @entrypoint()
    def both(_request: object) -> None:
        payout = task(lambda: pay_out.invoke({}))()
        is_sent.wait()
        top_up()
        payout.result()

    sagas.wrap(both).invoke(GO)

    assert moves == [-5, 1]


async def test_the_undo_of_an_addition_does_not_pass_for_a_late_one(sagas: Countermand) -> None:
    items: set[str] = set()
    cart = uuid.uuid4().hex
    add_one = cart_of(items, "none", "request lost", max_attempts=1)

    with pytest.raises(SagaRolledBack) as raised:  # noqa: PT012
        async with sagas.transaction():
            await add_one.ainvoke({"what": cart})
            await add_one.ainvoke({"what": cart})

    assert ((await settled(await sagas.client(), raised.value.report)).state, items) == ("compensated", set())


def test_once_per_does_not_take_a_later_equal_order_for_a_cancelled_one(sagas: Countermand) -> None:
    shop = Shop()
    order = shop.tool(once_per="{args.what}")

    with Countermand(order, name=shop.item, settings=sagas.settings) as own:
        run(own, order, shop.item)
        shop.orders = {99: 0.0}
        run(own, order, shop.item)

    assert list(shop.orders) == [99, 2]


async def test_a_part_that_was_undone_is_booked_again_with_a_new_key(sagas: Countermand) -> None:
    flights: dict[str, str] = {}
    hotels: list[str] = []

    @compensable(undo=lambda _: None)
    def book(idempotency_key: str) -> None:
        """Book a flight."""
        flights.setdefault(idempotency_key, "booked")

    @compensable(
        undo=lambda _: flights.update(dict.fromkeys(flights, "cancelled")),
        probe=lambda _: "booked" in flights.values() and (hotels or ProbeResult(ProbeAnswer.INCOMPLETE)),
        **PROMPT,
    )
    def trip(what: str, step: StepContext) -> None:
        """Book a flight, and then a hotel."""
        book.func(idempotency_key=step.key)
        if step.attempt == 1:
            raise TimeoutError(what)
        hotels.append(what)

    report = run(sagas, trip, uuid.uuid4().hex)

    assert (report.state, [*flights.values()]) == ("committed", ["cancelled", "booked"])
    # The call returns nothing, so the probe's record is no second effect, which a child workflow would report.
    history = await (await sagas.client()).get_workflow_handle(report.id).fetch_history()
    children = [event.start_child_workflow_execution_initiated_event_attributes for event in history.events]
    assert not any(child.workflow_id.startswith(LATE) for child in children)


def test_additions_to_a_cart_are_revoked_in_any_order(sagas: Countermand) -> None:
    items: set[str] = set()
    cart = uuid.uuid4().hex
    add_one = cart_of(items, "none", undo_by="id")

    with Countermand(add_one, name=cart, settings=sagas.settings) as own:
        first, second, third = (run(own, add_one, cart) for _ in range(3))
        states = [
            own.revoke(report.id, by="ada", reason="not needed", scope=TenantScope()).state
            for report in (first, third, second)
        ]

    assert (states, items) == (["compensated"] * 3, set())


@pytest.mark.parametrize(("fault", "state", "orders"), [("response lost", "committed", 1), ("429", "compensated", 0)])
def test_a_call_is_given_up_only_once_its_effect_would_show(
    sagas: Countermand, fault: Fault, state: str, orders: int
) -> None:
    shop = Shop(fault, lag=1)

    report = run(sagas, shop.tool(max_attempts=1, visible_within=timedelta(seconds=1)), shop.item)

    assert (report.state, len(shop.orders)) == (state, orders)


def test_a_throttled_irreversible_call_is_resent(sagas: Countermand) -> None:
    mails: list[str] = []

    @irreversible(approval="never", probe=lambda _: bool(mails), visible_within=SOON)
    def send_receipt(what: str, step: StepContext) -> None:
        """Send a receipt."""
        respond(429 if step.attempt == 1 else 200)
        mails.append(what)

    assert (run(sagas, send_receipt, uuid.uuid4().hex).state, len(mails)) == ("committed", 1)


@pytest.mark.parametrize("refusals", [[], [httpx.HTTPStatusError]])
def test_a_key_is_resent_while_it_is_in_progress(sagas: Countermand, refusals: list[type[Exception]]) -> None:
    statuses = [504, 409, 409, 409, 200]
    charges: set[str] = set()

    @compensable(undo=lambda _: charges.clear(), refusals=refusals)
    def charge(what: str, idempotency_key: str) -> str:
        """Charge a card."""
        charges.add(idempotency_key)
        respond(statuses.pop(0))
        return what

    assert (run(sagas, charge, "card").state, len(charges)) == ("committed", 1)


def guest_list(rows: list[str], **options: Any) -> Any:
    """A tool that adds a row for each letter. Its first attempt stores only one."""

    def find(call: Call) -> object:
        return bool(rows) and (set(rows) == set(call.args["what"]) or ProbeResult(ProbeAnswer.INCOMPLETE))

    @compensable(undo=lambda _: rows.clear(), probe=find, probe_by="key", **options)
    def add_guests(what: str, step: StepContext) -> None:
        """Add guests to the list."""
        if step.attempt == 1:
            rows.append(what[0])
            raise TimeoutError
        rows.extend(what[1:] if options.get("resumes") else what)

    return add_guests


@pytest.mark.parametrize("resumes", [False, True])
def test_a_half_landed_bulk_write_has_each_row_once(sagas: Countermand, resumes: bool) -> None:
    rows: list[str] = []

    report = run(sagas, guest_list(rows, resumes=resumes, **PROMPT), "abc")

    assert (report.state, rows) == ("committed", ["a", "b", "c"])


async def test_a_resend_that_is_still_incomplete_is_undone(sagas: Countermand) -> None:
    booked: set[str] = set()

    @compensable(
        undo=lambda _: booked.clear(), probe=lambda _: bool(booked) and ProbeResult(ProbeAnswer.INCOMPLETE), **PROMPT
    )
    def trip(what: str, step: StepContext) -> None:
        """Book a flight, whose airline ignores a resend, and then a hotel."""
        if step.attempt == 1:
            booked.add("flight")
            raise TimeoutError(what)
        booked.add("hotel")

    report = await settled(await sagas.client(), run(sagas, trip, uuid.uuid4().hex))

    assert (report.state, booked) == ("compensated", set())


def test_a_part_whose_undo_fails_halfway_is_refunded_once(sagas: Countermand) -> None:
    booked: set[str] = set()
    refunds: list[str] = []

    def refund_and_cancel(call: Call) -> None:
        refunds.append(call.undo_key)
        if len(refunds) == 1:
            raise ToolRefused("the airline is closed")
        booked.clear()

    @compensable(undo=refund_and_cancel, probe=lambda _: bool(booked) and ProbeResult(ProbeAnswer.INCOMPLETE), **PROMPT)
    def trip(what: str) -> None:
        """Book a flight, and then a hotel."""
        booked.add("flight")
        raise TimeoutError(what)

    run(sagas, trip, uuid.uuid4().hex)

    assert (booked, len(set(refunds))) == (set(), 1)


@pytest.mark.parametrize("has_key", [False, True])
def test_each_charge_of_a_part_is_refunded_once(sagas: Countermand, *, has_key: bool) -> None:
    charges: set[str] = set()
    refunds: set[str] = set()
    rooms: set[str] = set()

    def find(call: Call) -> object:
        parts = [len(charges) > len(refunds), call.key in rooms]
        return all(parts) or (any(parts) and ProbeResult(ProbeAnswer.INCOMPLETE))

    @compensable(undo=lambda call: refunds.add(call.undo_key), probe=find, **PROMPT)
    def trip(what: str, step: StepContext) -> None:
        """Pay, and then book a room."""
        charges.add(step.key if has_key else uuid.uuid4().hex)
        if step.attempt < 3:
            raise TimeoutError(what)
        rooms.add(step.step_key)

    report = run(sagas, trip, uuid.uuid4().hex)

    assert (report.state, len(charges), len(refunds)) == ("committed", 3, 2)
    assert [original_key(key) for key in rooms] == [report.steps[0].key]


async def test_a_webhook_for_an_undone_part_does_not_end_the_resend(sagas: Countermand) -> None:
    keys: list[str] = []
    flights: set[str] = set()
    pending = Pending(reference="trip", deadline=timedelta(seconds=30))

    def find(call: Call) -> object:
        return call.key in flights and (ProbeResult(ProbeAnswer.INCOMPLETE) if call.key == keys[0] else pending)

    @compensable(undo=lambda call: flights.discard(call.key), probe=find, probe_by="key", **PROMPT)
    def trip(step: StepContext) -> dict[str, str] | Pending:
        """Book a flight, and then ask for a hotel."""
        keys.append(step.key)
        flights.add(step.key)
        if step.attempt == 1:
            raise TimeoutError
        return pending

    async def was_resent() -> bool:
        return len(keys) == 2

    async def send_webhooks(own: Countermand) -> None:
        await until(was_resent)
        await complete(await own.client(), StepCompletion(key=keys[0], status="failed"))
        await complete(await own.client(), StepCompletion(key=keys[1], status="done", result={"hotel": "Ritz"}))

    async with Countermand(trip, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        webhooks = asyncio.create_task(send_webhooks(own))
        async with own.transaction():
            await trip.ainvoke({})
        await webhooks

    assert flights == {keys[1]}


class TravelAgency:
    """The first attempt at each trip pays and fails. ``charges`` says of each open charge if its trip is booked."""

    def __init__(self) -> None:
        self.charges: dict[str, bool] = {}
        self.refunds: list[str] = []

    def refund(self, call: Call) -> None:
        self.refunds.append(call.undo_key)
        del self.charges[call.key]

    def find(self, call: Call) -> object:
        return call.key in self.charges and (self.charges[call.key] or ProbeResult(ProbeAnswer.INCOMPLETE))

    def book(self, step: StepContext) -> None:
        """Pay, and then book."""
        self.charges[step.key] = step.attempt > 1
        if step.attempt == 1:
            raise TimeoutError


async def test_each_part_whose_refund_is_taken_back_after_its_resend_is_reported(sagas: Countermand) -> None:
    agency = TravelAgency()
    book = compensable(undo=agency.refund, probe=agency.find, probe_by="key", **PROMPT)(agency.book)

    async with Countermand(book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        client = await own.client()
        async with own.transaction() as saga:
            await book.ainvoke({})
            await book.ainvoke({})
        for key in agency.refunds:
            await complete(client, StepCompletion(key=key, status="failed"))

        async def lists_both() -> bool:
            return len((await read_saga(client, saga.id)).residuals) == 2

        await until(lists_both)
        detail = await read_saga(client, saga.id)
        retry = ResidualDecision(step_no=detail.residuals[0].step_no, choice=ResidualAction.RETRY, by="ada")
        with pytest.raises(CountermandError, match="--done-by-hand"):
            await decide(client, saga.id, retry)
        with pytest.raises(CountermandError, match="needs_attention"):
            await own.arevoke(saga.id, by="ada", reason="cancelled")
        for part in detail.residuals:
            by_hand = ResidualDecision(
                step_no=part.step_no, choice=ResidualAction.DONE_BY_HAND, by="ada", reason="wire"
            )
            await decide(client, saga.id, by_hand)
        await complete(client, StepCompletion(key=agency.refunds[0], status="failed", reason="in other words"))
        resolved = await read_saga(client, saga.id)

    assert (detail.state, resolved.state) == ("needs_attention", "committed")
    assert [step.in_effect for step in resolved.steps] == [True, True, False, False]
    assert (list(agency.charges.values()), len(agency.refunds)) == ([True, True], 2)


async def test_the_failed_refund_of_a_part_is_made_again_with_a_new_key(sagas: Countermand) -> None:
    agency = TravelAgency()
    keys: list[str] = []

    def refund(call: Call) -> Pending | None:
        keys.append(call.undo_key)
        if call.undo_key == keys[0]:
            return Pending(reference="refund", deadline=timedelta(minutes=10))
        return agency.refund(call)

    async def is_refunding() -> bool:
        return bool(keys)

    async def send_webhook(own: Countermand) -> None:
        await until(is_refunding)
        await complete(await own.client(), StepCompletion(key=keys[0], status="failed"))

    book = compensable(undo=refund, probe=agency.find, probe_by="key", **PROMPT)(agency.book)
    async with Countermand(book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        webhook = asyncio.create_task(send_webhook(own))
        with pytest.raises(SagaRolledBack):
            async with own.transaction():
                await book.ainvoke({})
        await webhook

    assert (agency.charges, len(agency.refunds)) == ({}, 1)


@pytest.mark.nightly
async def test_a_refund_that_is_taken_back_before_the_resend_gets_a_new_key(sagas: Countermand) -> None:
    agency = TravelAgency()
    taken_back: list[str] = []

    def refund(call: Call) -> None:
        if call.undo_key not in agency.refunds:
            agency.refund(call)

    def find(call: Call) -> object:
        found = agency.find(call)
        if agency.refunds and not taken_back:
            taken_back.append(agency.refunds[0])
            agency.charges[call.key] = False
        return found

    book = compensable(undo=refund, probe=find, probe_by="key", **PROMPT)(agency.book)
    settings = sagas.settings.model_copy(update={"recovery_seconds": 8})
    async with Countermand(book, name=uuid.uuid4().hex, settings=settings) as own:
        client = await own.client()
        with pytest.raises(SagaRolledBack) as rolled_back:
            async with own.transaction():
                await book.ainvoke({})
        saga_id = rolled_back.value.report.id
        await complete(client, StepCompletion(key=taken_back[0], status="failed", reason="the card is closed"))

        async def needs_attention() -> bool:
            return (await read_saga(client, saga_id)).state == "needs_attention"

        await until(needs_attention)
        [residual] = (await read_saga(client, saga_id)).residuals
        refunds_before_decision = len(agency.refunds)
        await decide(client, saga_id, ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="ada"))

    assert "the card is closed" in residual.message
    assert (refunds_before_decision, len(agency.refunds), agency.charges) == (1, 2, {})


@pytest.mark.parametrize("error", [ToolUnavailable("no response", retry_after=timedelta(hours=1)), ToolRefused("no")])
async def test_a_failed_undo_whose_provider_confirms_the_failure_gets_a_new_key(
    sagas: Countermand, error: Exception
) -> None:
    keys: list[str] = []

    def refund(call: Call) -> None:
        keys.append(call.undo_key)
        if call.undo_key == keys[0]:
            raise error

    @compensable(undo=refund)
    def pay() -> None:
        """Pay."""

    async with Countermand(pay, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        client = await own.client()
        async with own.transaction() as saga:
            await pay.ainvoke({})
        await own.arevoke(saga.id, by="ada", reason="cancelled")
        delivery = await complete(client, StepCompletion(key=keys[0], status="failed", reason="the card is closed"))
        reported = await read_saga(client, saga.id)
        retry = await decide(client, saga.id, ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="ada"))

    assert (delivery, reported.state) == ("applied", "needs_attention")
    assert (retry.detail, len(set(keys))) == ("undone", 2)


def test_the_rest_of_a_bulk_write_is_watched_for(sagas: Countermand) -> None:
    rows: list[str] = []

    report = run(sagas, guest_list(rows, max_attempts=1), "abc")

    assert ([residual.status for residual in report.residuals], rows) == (["watching"], [])
