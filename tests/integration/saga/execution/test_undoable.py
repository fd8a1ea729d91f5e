"""An undo looks ahead, and hits no later effect. A shop whose orders advance by themselves is the judge."""

import uuid
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, Literal

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Call, Countermand, SagaReport, SagaRolledBack, TenantScope, ToolRefused, UndoResult, compensable
from countermand.operations import ResidualAction, ResidualDecision, decide, settled
from countermand.saga.model.default_timeouts import UNDO_ATTEMPTS
from countermand.saga.model.errors import ToolDeclarationError, ToolUnavailable
from countermand.saga.recovery.revoking import NotRevocable
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, asks, chain, says

SOON = timedelta(seconds=0.3)
OUTAGE = ToolUnavailable("the shop is down", retry_after=timedelta(milliseconds=10))


class Shop:
    """Has one order. Each of ``events`` happens at one request of its kind, in turn."""

    def __init__(self, **events: list[Callable[[Shop], None]]) -> None:
        self.status = "none"
        self.is_paid = False
        self._events = events

    def ship(self) -> None:
        self.status = "shipped"

    def fail(self) -> None:
        raise OUTAGE

    def ship_and_fail(self) -> None:
        self.ship()
        self.fail()

    def _request(self, kind: str) -> None:
        if events := self._events.get(kind):
            events.pop(0)(self)

    def _is_new(self, _call: Call) -> bool:
        self._request("ask")
        return self.status == "new"

    def _cancel(self, _call: Call) -> None:
        self.status = "cancelled"
        self._request("cancel")

    def _refund(self, _call: Call) -> None:
        self._request("refund")
        self.is_paid = False

    def tools(self, *, is_hold: bool = False, **options: Any) -> list[Any]:
        declared: dict[str, Any] = {"undo": self._cancel, "undoable": self._is_new, "visible_within": SOON, **options}

        @compensable(**RAISES | declared)
        def order(what: str) -> str:
            """Place an order."""
            self.status = "new"
            return what

        @compensable(undo=self._refund, independent_undo=is_hold, refusals=())
        def pay(what: str) -> str:
            """Pay for it."""
            self.is_paid = True
            self._request("pay")
            return what

        return [order, pay]


@compensable(undo=lambda _: None)
def gift_wrap(what: str) -> None:
    """Wrap an order."""
    raise ToolRefused(f"no paper for {what}")


@contextmanager
def ran(sagas: Countermand, *tools: Any) -> Generator[tuple[Countermand, SagaReport]]:
    """Let an agent of a new application call each tool in turn."""
    name = uuid.uuid4().hex
    agent: Any = create_agent(says(*(asks(tool.name, what=name) for tool in tools), "Done."), tools)
    with Countermand(*tools, name=name, settings=sagas.settings) as own:
        try:
            report = own.wrap(agent).invoke(GO).report
        except SagaRolledBack as rolled_back:
            report = rolled_back.report
        yield own, report


@pytest.mark.parametrize(
    ("shop", "ending"),
    [
        pytest.param(Shop(), ("compensated", "cancelled", False), id="not shipped"),
        pytest.param(Shop(pay=[Shop.ship]), ("needs_attention", "shipped", True), id="shipped"),
        pytest.param(Shop(ask=[Shop.fail] * UNDO_ATTEMPTS), ("compensated", "cancelled", False), id="a late yes"),
        pytest.param(
            Shop(ask=[Shop.ship_and_fail] * UNDO_ATTEMPTS), ("needs_attention", "shipped", True), id="a late no"
        ),
        pytest.param(
            Shop(refund=[Shop.ship_and_fail] * UNDO_ATTEMPTS),
            ("needs_attention", "shipped", True),
            id="shipped while refunds are down",
        ),
        pytest.param(Shop(refund=[Shop.ship]), ("needs_attention", "shipped", False), id="shipped during the refund"),
    ],
)
async def test_a_rollback_looks_ahead(sagas: Countermand, shop: Shop, ending: tuple[str, str, bool]) -> None:
    with ran(sagas, *shop.tools(), gift_wrap) as (own, report):
        ended = await settled(await own.client(), report)

    assert (ended.state, shop.status, shop.is_paid) == ending


def test_the_report_says_why_a_saga_stays_whole(sagas: Countermand) -> None:
    with ran(sagas, *Shop(pay=[Shop.ship]).tools(), gift_wrap) as (_, report):
        assert [residual.message for residual in report.residuals] == [
            "order stays in effect: it can no longer be undone",
            "pay._refund was not run, because step 1 (order) stays in effect",
        ]


def test_the_report_does_not_hide_that_an_undo_without_a_response_may_be_the_obstacle(sagas: Countermand) -> None:
    shop = Shop(cancel=[Shop.fail])

    with ran(sagas, *shop.tools(), gift_wrap) as (_, report):
        assert (report.state, shop.status) == ("needs_attention", "cancelled")
        assert report.residuals[0].message.endswith("or an earlier attempt has undone it")


@pytest.mark.parametrize(
    ("options", "is_paid"),
    [({"is_hold": True}, False), ({"independent_undo": True}, True), ({"undoable": lambda _: "shipped"}, True)],
    ids=["an independent undo runs", "its own no still counts", "only True is a yes"],
)
def test_what_a_no_holds_up(sagas: Countermand, options: dict[str, Any], *, is_paid: bool) -> None:
    shop = Shop(pay=[Shop.ship])

    with ran(sagas, *shop.tools(**options), gift_wrap) as (_, report):
        assert (report.state, shop.status, shop.is_paid) == ("needs_attention", "shipped", is_paid)


@pytest.mark.parametrize(
    ("choice", "status", "ending"),
    [
        (ResidualAction.ACCEPT, "shipped", ("committed", "shipped", True)),
        (ResidualAction.KEEP, "shipped", ("partly_compensated", "shipped", False)),
        (ResidualAction.OVERWRITE, "shipped", ("compensated", "cancelled", False)),
        (ResidualAction.RETRY, "shipped", ("needs_attention", "shipped", True)),
        (ResidualAction.RETRY, "new", ("compensated", "cancelled", False)),
    ],
)
async def test_an_operator_decides(
    sagas: Countermand, choice: ResidualAction, status: str, ending: tuple[str, str, bool]
) -> None:
    shop = Shop(pay=[Shop.ship])
    with ran(sagas, *shop.tools(), gift_wrap) as (own, report):
        shop.status = status

        await decide(
            await own.client(), report.id, ResidualDecision(step_no=1, choice=choice, by="ada", reason="I have checked")
        )

        assert (own.report(report.id).state, shop.status, shop.is_paid) == ending


async def test_an_independent_step_is_asked_until_it_answers(sagas: Countermand) -> None:
    shop = Shop(ask=[Shop.ship_and_fail] * UNDO_ATTEMPTS)
    order, pay = shop.tools(independent_undo=True)

    with ran(sagas, pay, order, gift_wrap) as (own, report):
        ended = await settled(await own.client(), report)

    assert (ended.state, shop.status, shop.is_paid) == ("needs_attention", "shipped", True)


async def test_a_refund_waits_for_the_probe_of_an_undo_by_values(sagas: Countermand) -> None:
    """The undo misses the order, and its timeout is too short to wait for the probe's lag."""
    shop = Shop()
    order, pay = shop.tools(
        undo=lambda _: None, probe=lambda _: shop.status == "new", timeout=10 * SOON, visible_within=3 * SOON
    )

    with ran(sagas, pay, order, gift_wrap) as (own, report):
        ended = await settled(await own.client(), report)

    assert (ended.state, shop.status, shop.is_paid) == ("needs_attention", "new", True)


@pytest.mark.parametrize(
    ("lands", "ending"), [(True, ("needs_attention", "shipped", True)), (False, ("compensated", "none", False))]
)
@pytest.mark.parametrize("undo_by", ["id", "key"])
async def test_a_refund_waits_for_a_checkout_that_may_still_land(
    sagas: Countermand, undo_by: Literal["id", "key"], ending: tuple[str, str, bool], *, lands: bool
) -> None:
    shop = Shop()
    _, pay = shop.tools()

    @compensable(
        undo=lambda _: None,
        undo_by=undo_by,
        undoable=lambda _: shop.status == "new",
        probe=lambda _: shop.status != "none",
        max_attempts=1,
        lands_within=10 * SOON,
        visible_within=SOON,
    )
    def check_out(what: str, idempotency_key: str) -> None:
        """Place an order."""
        raise TimeoutError(what, idempotency_key)

    with ran(sagas, pay, check_out) as (own, report):
        if lands:
            shop.ship()
        ended = await settled(await own.client(), report)

    assert (ended.state, shop.status, shop.is_paid) == ending


def test_an_order_that_ships_during_its_undo_does_not_lock_its_customer_out(sagas: Countermand) -> None:
    shop = Shop()

    def cancel(_call: Call) -> None:
        shop.ship()
        raise ToolRefused("it has shipped")

    order, pay = shop.tools(undo=cancel, locks=f"cart:{uuid.uuid4().hex}")
    with ran(sagas, pay, order, gift_wrap) as (own, report), own.transaction():
        order("the next lamp")

    assert "may be partly undone" in report.residuals[-1].message
    assert (shop.status, shop.is_paid) == ("new", True)


def test_a_shipped_order_is_not_revoked(sagas: Countermand) -> None:
    shop = Shop(pay=[Shop.ship])

    with ran(sagas, *shop.tools()) as (own, report), pytest.raises(NotRevocable, match="can no longer be undone"):
        own.revoke(report.id, by="ada", reason="not wanted")

    assert (shop.status, shop.is_paid) == ("shipped", True)


async def test_our_own_cancellation_is_no_obstacle(sagas: Countermand) -> None:
    shop = Shop(cancel=[Shop.fail])

    with ran(sagas, *shop.tools(probe=lambda _: shop.status in {"new", "shipped"}), gift_wrap) as (own, report):
        ended = await settled(await own.client(), report)

    assert (ended.state, shop.status, shop.is_paid) == ("compensated", "cancelled", False)


def test_an_undo_without_a_result_needs_a_probe_to_ask_about() -> None:
    with pytest.raises(ToolDeclarationError, match="undoable= needs probe="):
        Shop().tools(undo_by="reference")


@pytest.mark.parametrize(
    ("undo_by", "has_probe", "lag", "ending"),
    [
        # Its undo is believed once the lag is over, so it has to come earlier on a slow machine too.
        ("values", False, timedelta(seconds=8), ("compensated", 0)),
        ("values", True, SOON, ("needs_attention", 1)),
        ("id", False, SOON, ("compensated", 0)),
    ],
)
async def test_an_undo_that_has_found_nothing_is_not_believed(
    sagas: Countermand, undo_by: Any, lag: timedelta, ending: tuple[str, int], *, has_probe: bool
) -> None:
    """The item shows just after the undo has missed it. What a probe by values finds may be the customer's next one."""
    cart: list[str] = []

    def remove(call: Call) -> UndoResult:
        if cart:
            cart.clear()
            return UndoResult(effective=True)
        cart.append(call.args["what"])
        return UndoResult(effective=False)

    @compensable(
        undo=remove,
        undo_by=undo_by,
        probe=(lambda _: bool(cart)) if has_probe else None,
        visible_within=lag,
        refusals=(),
    )
    def add(what: str) -> str:
        """Add an item."""
        return what

    with ran(sagas, add, gift_wrap) as (own, report):
        ended = await settled(await own.client(), report)

    assert (ended.state, len(cart)) == ending


class SlowSearch:
    """A provider whose search misses a booking the first time. Its undo cancels all that the search finds."""

    def __init__(self, visible_within: timedelta = SOON) -> None:
        self.booked: list[str] = []
        self.searches = 0

        @compensable(undo=self._cancel, visible_within=visible_within, refusals=())
        def reserve(what: str) -> str:
            """Book something."""
            self.booked.append(what)
            return what

        self.reserve = reserve

    def _cancel(self, _call: Call) -> UndoResult:
        self.searches += 1
        is_found = self.searches > 1 and bool(self.booked)
        if is_found:
            self.booked.clear()
        return UndoResult(effective=is_found)


async def test_earlier_undos_wait_for_the_repeat_of_one_that_has_found_nothing(sagas: Countermand) -> None:
    shop, provider = Shop(), SlowSearch(10 * SOON)

    with ran(sagas, shop.tools()[1], provider.reserve, gift_wrap) as (own, report):
        assert (report.state, shop.is_paid) == ("compensating", True)
        ended = await settled(await own.client(), report)

    assert (ended.state, provider.booked, provider.searches, shop.is_paid) == ("compensated", [], 2, False)


async def test_a_revocation_repeats_an_undo_that_has_found_nothing(sagas: Countermand) -> None:
    # The revocation has to begin while the booking may still be hidden, also on a busy machine.
    provider = SlowSearch(timedelta(seconds=8))

    with ran(sagas, provider.reserve) as (own, report):
        ended = await settled(
            await own.client(),
            await own.arevoke(report.id, by="grace", reason="a mistake", scope=TenantScope(tenant="default")),
        )

    assert (ended.state, provider.booked) == ("compensated", [])


def test_a_thread_refuses_the_call_that_such_a_repeat_could_hit(sagas: Countermand) -> None:
    provider = SlowSearch(10 * SOON)

    def book_and_fail(_state: object) -> None:
        provider.reserve("a")
        raise LookupError

    graph = chain(book_and_fail, checkpointer=InMemorySaver())

    with Countermand(provider.reserve, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        for _ in range(2):
            with suppress(SagaRolledBack, LookupError, ToolRefused):
                own.wrap(graph).invoke(GO, {"configurable": {"thread_id": "1"}})

        assert len(provider.booked) <= 1
