"""Tools that use a connection of their thread, within a request's open database transaction."""

import sqlite3
import threading
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from countermand import Call, Countermand, SagaRolledBack, compensable, restorable
from tests.support.own_graphs import GO, chain


class Shop:
    """A database with a connection for each thread, as in a web framework."""

    def __init__(self, file: Path, connections: ExitStack) -> None:
        self._file = file
        self._connections = connections
        self._local = threading.local()
        self.connection.execute("CREATE TABLE orders (item TEXT, amount INTEGER DEFAULT 1)")

    @property
    def connection(self) -> sqlite3.Connection:
        if not hasattr(self._local, "connection"):
            opened = sqlite3.connect(self._file, isolation_level=None, check_same_thread=False)
            self._local.connection = self._connections.enter_context(closing(opened))
        return self._local.connection

    @property
    def orders(self) -> dict[str, int]:
        return dict(self.connection.execute("SELECT * FROM orders").fetchall())

    @contextmanager
    def request(self, end: str = "COMMIT") -> Generator[None]:
        self.connection.execute("BEGIN")
        yield
        self.connection.execute(end)

    def order(self, item: str) -> str:
        """Place an order."""
        self.connection.execute("INSERT INTO orders (item) VALUES (?)", [item])
        return item

    def set_amount(self, item: str, amount: int) -> None:
        """Change an order."""
        self.connection.execute("UPDATE orders SET amount = ? WHERE item = ?", [amount, item])

    def cancel(self, call: Call) -> None:
        if call.args["item"] in self.orders:
            self.connection.execute("DELETE FROM orders WHERE item = ?", [call.args["item"]])


@pytest.fixture
def shop(tmp_path: Path) -> Generator[Shop]:
    with ExitStack() as connections:
        yield Shop(tmp_path / "shop.db", connections)


def _decline(_state: object = None) -> None:
    raise ConnectionResetError("the payment has failed")


def _roll_back(sagas: Countermand, *calls: Any) -> str:
    """Make calls in a block that then fails, and return the saga's state."""

    def run() -> None:
        with sagas.transaction():
            for call in (*calls, _decline):
                call()

    with pytest.raises(SagaRolledBack) as rolled_back:
        run()
    return rolled_back.value.report.state


def test_the_undos_of_a_block_see_its_open_transaction(sagas: Countermand, shop: Shop) -> None:
    order = compensable(undo=shop.cancel, undoable=lambda call: call.result in shop.orders, refusals=())(shop.order)

    with shop.request():
        state = _roll_back(sagas, lambda: order("lamp"), lambda: order("rug"))

    assert (state, shop.orders) == ("compensated", {})


def test_the_undo_of_a_graph_sees_its_open_transaction(sagas: Countermand, shop: Shop) -> None:
    order = compensable(undo=shop.cancel, refusals=())(shop.order)

    def buy(_state: object) -> None:
        order("lamp")

    with shop.request(), pytest.raises(ConnectionResetError):
        sagas.wrap(chain(buy, _decline)).invoke(GO)

    assert shop.orders == {}


def test_an_update_is_read_and_restored_in_the_open_transaction(sagas: Countermand, shop: Shop) -> None:
    set_amount = restorable(
        read=lambda call: {"amount": shop.orders[call.args["item"]]},
        write=lambda call: shop.set_amount(call.args["item"], call.value["amount"]),
        sets=lambda call: {"amount": call.args["amount"]},
        locks="order:{args.item}",
        refusals=(),
    )(shop.set_amount)

    with shop.request():
        shop.order("lamp")
        state = _roll_back(sagas, lambda: set_amount("lamp", 5))

    assert (state, shop.orders) == ("compensated", {"lamp": 1})


def test_a_probe_finds_an_effect_in_the_open_transaction(sagas: Countermand, shop: Shop) -> None:
    @compensable(undo=shop.cancel, probe=lambda _: "lamp" if "lamp" in shop.orders else None, refusals=())
    def order(item: str) -> str:
        shop.order(item)
        raise TimeoutError

    with shop.request(), sagas.transaction():
        order("lamp")

    assert shop.orders == {"lamp": 1}


def test_the_resend_for_an_undo_sees_the_open_transaction(sagas: Countermand, shop: Shop) -> None:
    @compensable(undo=shop.cancel, idempotent=True, refusals=())
    def order(item: str, idempotency_key: str) -> str:
        if item not in shop.orders:
            shop.order(item)
            raise KeyboardInterrupt
        return idempotency_key

    with shop.request(), pytest.raises(KeyboardInterrupt):
        _roll_back(sagas, lambda: order("lamp"))

    assert shop.orders == {}


def test_the_undo_of_another_threads_call_is_not_lost_with_the_request(sagas: Countermand, shop: Shop) -> None:
    order = compensable(undo=shop.cancel, refusals=())(shop.order)

    with shop.request(end="ROLLBACK"):
        # Like ``ToolNode``, this makes its calls in a pool.
        state = _roll_back(sagas, lambda: order.batch([{"item": "lamp"}, {"item": "rug"}]))

    assert (state, shop.orders) == ("compensated", {})


def test_the_reason_for_a_rollback_is_no_part_of_an_undos_error(sagas: Countermand, shop: Shop) -> None:
    error = ConnectionRefusedError()
    errors = [error]

    def cancel(call: Call) -> None:
        if errors:
            raise errors.pop()
        shop.cancel(call)

    order = compensable(undo=cancel, refusals=())(shop.order)
    with shop.request():
        state = _roll_back(sagas, lambda: order("lamp"))

    assert (state, shop.orders, error.__context__) == ("compensated", {}, None)


def test_an_undo_that_hangs_in_its_caller_is_retried_in_the_background(sagas: Countermand, shop: Shop) -> None:
    caller, undone = threading.current_thread(), threading.Event()

    def cancel(call: Call) -> None:
        if threading.current_thread() is caller:
            undone.wait()
        else:
            shop.cancel(call)
            undone.set()

    order = compensable(undo=cancel, timeout=timedelta(seconds=1), refusals=())(shop.order)

    assert (_roll_back(sagas, lambda: order("lamp")), shop.orders) == ("compensated", {})


async def test_a_background_undo_does_not_inherit_a_broken_connection(sagas: Countermand, shop: Shop) -> None:
    def cancel(call: Call) -> None:
        shop.cancel(call)
        shop.connection.close()

    order = compensable(undo=cancel, refusals=())(shop.order)

    async def buy() -> None:
        async with sagas.transaction():
            for item in ("lamp", "rug", "vase"):
                await order.ainvoke({"item": item})
            _decline()

    with pytest.raises(SagaRolledBack) as rolled_back:
        await buy()

    assert (rolled_back.value.report.state, shop.orders) == ("compensated", {})
