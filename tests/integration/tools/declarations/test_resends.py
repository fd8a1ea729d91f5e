"""When a call is sent again, and with which arguments."""

from countermand import Countermand, compensable, irreversible
from tests.integration.tools.declarations.support import Order, ShopError
from tests.support.declarations import RAISES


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


def test_a_resend_gets_the_arguments_as_they_were_passed(sagas: Countermand) -> None:
    charges: dict[str, int] = {}
    outages = [ConnectionRefusedError(), ConnectionRefusedError()]

    @compensable(undo=lambda _: charges.clear(), undo_by="key", **RAISES)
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
