"""A call whose probe shows only a sum changes it once, and owns no other change."""

import threading
import uuid
from datetime import timedelta
from typing import Any

import pytest
from langgraph.func import entrypoint, task

from countermand import Countermand, Quantity, SagaRolledBack, StepContext, TenantScope, compensable, irreversible
from countermand.operations import settled
from countermand.saga.model.changed_values import short_digest
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO
from tests.support.sagas.probed_calls import PROMPT, SOON, run


def cart_of(items: set[str], *faults: str, **options: Any) -> Any:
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
def test_a_quantity_is_added_to_a_cart_once(sagas: Countermand, fault: str) -> None:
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
