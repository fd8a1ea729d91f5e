"""Agents place and pay orders, the shop packs and ships them, and sagas are rolled back or revoked.

A shipped order stays paid. Of any other order, an undone saga's part is gone: it is cancelled, refunded, or both.
"""

import asyncio
import uuid
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from countermand import Countermand, Principal, SagaReport, SagaRolledBack, Selection, TenantScope
from countermand.operations import settled
from tests.integration.saga.revocation.shop import Order, Shop

_PICKS = st.integers(0, 9)
_STAGES = st.sampled_from([0, 0, 1, 2])
_FAILING_READS = st.sampled_from([0, 0, 1])


class Purchase(NamedTuple):
    """What a saga has done to an order."""

    number: str
    places: bool
    pays: bool


class OrderMachine(RuleBasedStateMachine):
    def __init__(self, sagas: Countermand, shop: Shop, figures: Counter[str]) -> None:
        super().__init__()
        self._sagas = sagas
        self._shop = shop
        self._figures = figures
        self._principal = Principal(user=uuid.uuid4().hex)
        self._expected: dict[str, Order] = {}
        self._lamps_before: dict[str, int] = {}
        self._committed: dict[str, Purchase] = {}

    @initialize(pays_later=st.booleans())
    def begin(self, *, pays_later: bool) -> None:
        """Each history has a packed order and a shipped one."""
        for stages in (1, 2):
            self.order(pays_later=pays_later, stages=stages, fails=False)

    @rule(pays_later=st.booleans(), stages=_STAGES, fails=st.booleans())
    def order(self, *, pays_later: bool, stages: int, fails: bool) -> None:
        """The order advances while the saga that pays for it is still open."""
        number = uuid.uuid4().hex
        self._expected[number] = Order(paid=1)
        if pays_later:
            with self._sagas.transaction(principal=self._principal) as saga:
                self._shop.place(number)
            self._committed[saga.id] = Purchase(number, places=True, pays=False)

        with suppress(SagaRolledBack), self._sagas.transaction(principal=self._principal) as saga:
            if pays_later:
                self._shop.pay_later(number)
            else:
                self._shop.place(number)
                self._shop.pay(number)
            self._advance(number, stages)
            if fails:
                raise LookupError
        purchase = Purchase(number, places=not pays_later, pays=True)
        if fails:
            self._expect_undo(purchase, self._sagas.report(saga.id).state, if_shipped="needs_attention")
        else:
            self._committed[saga.id] = purchase

    @rule(lamps=st.integers(0, 2), stages=_STAGES)
    def order_from_cart(self, lamps: int, stages: int) -> None:
        """The checkout empties the cart that an earlier step of its saga has changed."""
        number = uuid.uuid4().hex
        self._shop.lamps_in_carts[number] = self._lamps_before[number] = lamps
        self._expected[number] = Order(paid=1)
        with self._sagas.transaction(principal=self._principal) as saga:
            self._shop.fill(number)
            self._shop.check_out(number)
        self._committed[saga.id] = Purchase(number, places=True, pays=True)
        self._advance(number, stages)

    @rule()
    def check_out_late(self) -> None:
        """The checkout follows the payment, and lands after its rollback has begun."""
        number = uuid.uuid4().hex
        self._shop.orders[number] = Order("cart")
        self._expected[number] = Order("shipped", paid=1)
        with suppress(SagaRolledBack), self._sagas.transaction(principal=self._principal) as saga:
            self._shop.pay(number)
            self._shop.check_out_unanswered(number)
            raise LookupError

        async def after_watch() -> SagaReport:
            return await settled(await self._sagas.client(), await self._sagas.areport(saga.id))

        assert asyncio.run(after_watch()).state == "needs_attention"

    @rule(pick=_PICKS, stages=_STAGES)
    def advance(self, pick: int, stages: int) -> None:
        self._advance([*self._expected][pick % len(self._expected)], stages)

    @precondition(lambda self: self._committed)
    @rule(pick=_PICKS, takes_all=st.booleans(), stages=_STAGES, failing_reads=_FAILING_READS)
    def revoke(self, *, pick: int, takes_all: bool, stages: int, failing_reads: int) -> None:
        """An order advances between the preview and its confirmation."""
        saga_id = self._picked(pick)
        selected = {*self._committed} if takes_all else {saga_id}
        selection = Selection(user=self._principal.user) if takes_all else Selection(id=saga_id)
        result = self._sagas.preview_revoke(selection, by="operator", scope=TenantScope())
        self._advance(self._committed[saga_id].number, stages)
        self._shop.failing_reads = failing_reads
        if result.to_undo:
            result = self._sagas.confirm_revoke(result.id, by="operator", reason="a bad prompt", scope=TenantScope())

        assert {line.id for line in result.sagas} == selected
        for line in result.sagas:
            self._expect_undo(self._committed[line.id], line.outcome, if_shipped="conflict")
            if line.state is not None:
                del self._committed[line.id]

    @precondition(lambda self: self._committed)
    @rule(pick=_PICKS, failing_reads=_FAILING_READS)
    def revoke_despite_conflicts(self, pick: int, failing_reads: int) -> None:
        """No preview protects the order, as if it had shipped just after the last one."""
        saga_id = self._picked(pick)
        self._shop.failing_reads = failing_reads
        report = self._sagas.revoke(
            saga_id, by="operator", reason="a bad prompt", scope=TenantScope(), despite_conflicts=True
        )
        self._expect_undo(self._committed.pop(saga_id), report.state, if_shipped="needs_attention")

    @invariant()
    def shop_is_as_expected(self) -> None:
        assert {number: self._shop.orders[number] for number in self._expected} == self._expected
        for number, lamps in self._lamps_before.items():
            assert self._shop.lamps_in_carts[number] == (lamps if self._expected[number].status == "cancelled" else 0)

    def _picked(self, pick: int) -> str:
        return [*self._committed][pick % len(self._committed)]

    def _advance(self, number: str, stages: int) -> None:
        for _ in range(stages):
            self._shop.orders[number].advance()
            self._expected[number].advance()

    def _expect_undo(self, purchase: Purchase, outcome: str, *, if_shipped: str) -> None:
        """Check the reported outcome of a saga's undo, and apply that undo to the expected order."""
        self._figures[str(outcome)] += 1
        order = self._expected[purchase.number]
        if order.status == "shipped":
            assert self._shop.orders[purchase.number] == Order("shipped", paid=1), "a shipped order was undone"
            assert outcome == if_shipped
            return
        assert outcome == "compensated"
        if purchase.places:
            order.status = "cancelled"
        if purchase.pays:
            order.paid = 0
