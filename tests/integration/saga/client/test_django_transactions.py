"""An undo is neither blind to a row of Django's open transaction, nor rolled back with a later one."""

import asyncio
import uuid
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from typing import Any

import django
import pytest
from django.conf import settings
from django.db import connection
from django.db.transaction import atomic

from countermand import Call, Countermand, SagaReport, SagaRolledBack, compensable
from countermand.operations import settled
from countermand.saga.model.errors import ToolUnavailable
from countermand.testing import until


@contextmanager
def cursor() -> Generator[Any]:
    with connection.cursor() as opened:
        yield opened
    if not connection.in_atomic_block:
        connection.close()


@pytest.fixture(scope="module", autouse=True)
def database(tmp_path_factory: pytest.TempPathFactory) -> None:
    file = tmp_path_factory.mktemp("django") / "shop.db"
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file}}, LOGGING_CONFIG=None
    )
    django.setup()
    with cursor() as sql:
        sql.execute("CREATE TABLE orders (id TEXT)")
        sql.execute("CREATE TABLE stock AS SELECT 5 AS lamps")


class Order:
    """One order, whose undo ignores a missing row, as ``filter(...).delete()`` does."""

    def __init__(self) -> None:
        self._id = uuid.uuid4().hex
        self.is_busy = False
        self.place = compensable(undo=self.cancel, undo_by="id")(self.insert)

    @property
    def exists(self) -> bool:
        with cursor() as sql:
            return bool(sql.execute("SELECT * FROM orders WHERE id = %s", [self._id]).fetchall())

    def insert(self) -> None:
        """Place the order."""
        with cursor() as sql:
            sql.execute("INSERT INTO orders VALUES (%s)", [self._id])

    def cancel(self, _call: Call) -> None:
        if self.is_busy:
            raise ToolUnavailable("the shop is busy", retry_after=timedelta(milliseconds=10))
        if self.exists:
            with cursor() as sql:
                sql.execute("DELETE FROM orders WHERE id = %s", [self._id])


@compensable(undo=lambda _: None, idempotent=True, undo_by="fenced_key", max_attempts=1)
def pay_for_order(idempotency_key: str) -> None:
    """Fail so that the saga rolls back before the call returns."""
    raise TimeoutError(idempotency_key)


def check_out(sagas: Countermand, order: Order, around_payment: Any = nullcontext) -> SagaReport:
    with suppress(SagaRolledBack), sagas.transaction() as saga:
        order.place()
        with around_payment():
            pay_for_order()
    assert saga.report is not None
    return saga.report


def wait_for(coroutine: Any) -> Any:
    """Django refuses queries on a thread with an event loop, and gives each task a connection of its own."""
    with ThreadPoolExecutor() as pool:
        return pool.submit(asyncio.run, coroutine).result()


def ending(sagas: Countermand, report: SagaReport) -> str:
    async def wait() -> SagaReport:
        return await settled(await sagas.client(), report)

    return wait_for(wait()).state


@pytest.mark.parametrize("around_request", [nullcontext, atomic])
@pytest.mark.parametrize("around_payment", [nullcontext, atomic])
def test_an_undo_lasts_whichever_transaction_is_rolled_back(
    sagas: Countermand, around_request: Any, around_payment: Any
) -> None:
    order = Order()

    with around_request():
        report = check_out(sagas, order, around_payment)

    assert (ending(sagas, report), order.exists) == ("compensated", False)


@pytest.mark.parametrize("beginning", ["", "-- lamps\n", "/* lamps */", "WITH one AS (SELECT 1)"])
def test_a_write_that_was_rolled_back_is_not_reversed_again(sagas: Countermand, beginning: str) -> None:
    def add(amount: int) -> None:
        with atomic(), cursor() as sql:
            sql.execute(f"{beginning} UPDATE stock SET lamps = lamps + %s", [amount])  # noqa: S608 - a constant

    @compensable(undo=lambda _: add(1))
    def take_lamp() -> None:
        add(-1)

    with suppress(SagaRolledBack), sagas.transaction() as saga, atomic():
        take_lamp()
        raise LookupError

    with cursor() as sql:
        assert sql.execute("SELECT lamps FROM stock").fetchall() == [(5,)]
    assert ending(sagas, saga.report) == "needs_attention"


def test_an_undo_that_changes_no_row_still_runs_after_such_a_rollback(sagas: Countermand) -> None:
    order, payments = Order(), []

    def refund(_call: Call) -> None:
        payments.clear()
        with cursor() as sql:
            sql.execute("DELETE FROM orders WHERE id = %s", [order._id])

    @compensable(undo=refund)
    def charge() -> None:
        payments.append(order.insert())

    with suppress(SagaRolledBack, LookupError), sagas.transaction() as saga, atomic():
        charge()
        raise LookupError

    assert (ending(sagas, saga.report), payments, order.exists) == ("compensated", [], False)


def test_an_async_undo_waits_for_the_end_of_the_request(sagas: Countermand) -> None:
    order = Order()
    order.place = compensable(undo=lambda call: asyncio.to_thread(order.cancel, call), undo_by="id")(order.insert)

    with atomic():
        report = check_out(sagas, order)

    assert (ending(sagas, report), order.exists) == ("compensated", False)


def test_a_late_retry_waits_for_the_end_of_the_request(sagas: Countermand) -> None:
    order = Order()
    order.is_busy = True

    async def was_retried() -> bool:
        return "the shop is busy" not in str((await sagas.areport(report.id)).residuals)

    with atomic():
        report = check_out(sagas, order)
        order.is_busy = False
        wait_for(until(was_retried))

    assert (ending(sagas, report), order.exists) == ("compensated", False)
