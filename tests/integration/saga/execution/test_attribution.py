"""A call without a key has one effect, and owns no other call's. A shop with equal orders is the judge."""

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

from countermand import Call, Countermand, Matches, SagaRolledBack, StepContext, compensable, irreversible
from countermand.saga.model.errors import ToolDeclarationError
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, Scripted
from tests.support.sagas.probed_calls import PROMPT, SOON, run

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
        declared: dict[str, Any] = {"undo": self.cancel, "probe": self.all_matches, **PROMPT, **RAISES, **options}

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


def test_a_quantity_needs_a_lock() -> None:
    with pytest.raises(ToolDeclarationError, match="needs locks="):
        Shop().tool(probe_by="quantity")


def test_a_probe_by_locks_has_only_one() -> None:
    with pytest.raises(ToolDeclarationError, match="needs one lock"):
        Shop().tool(probe_by="locks", locks=["user:{principal.user}", "item:{args.what}"])


def test_once_per_does_not_take_a_later_equal_order_for_a_cancelled_one(sagas: Countermand) -> None:
    shop = Shop()
    order = shop.tool(once_per="{args.what}")

    with Countermand(order, name=shop.item, settings=sagas.settings) as own:
        run(own, order, shop.item)
        shop.orders = {99: 0.0}
        run(own, order, shop.item)

    assert list(shop.orders) == [99, 2]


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
