"""An undo is neither blind to a row of SQLAlchemy's open transaction, nor rolled back with a later one."""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from countermand import Call, Countermand, SagaReport, SagaRolledBack, StepContext, compensable
from countermand.operations import settled


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    item: Mapped[str] = mapped_column(primary_key=True)


class Shop:
    """Its undos ignore a missing row."""

    def __init__(self, file: Path) -> None:
        self.engine = create_engine(f"sqlite:///{file}")
        Base.metadata.create_all(self.engine)
        # Python's driver would otherwise commit at the release of a savepoint.
        event.listen(self.engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        self.session = scoped_session(sessionmaker(self.engine))
        self.undos = 0

    @property
    def orders(self) -> list[str]:
        with Session(self.engine) as session:
            return [*session.scalars(select(Order.item))]

    @contextmanager
    def request(self, end: str) -> Generator[None]:
        yield
        getattr(self.session, end)()
        self.session.remove()

    def add(self) -> None:
        """Leave the order in the session."""
        self.session.add(Order(item="lamp"))

    def flush(self) -> None:
        """Send the order to the database."""
        self.add()
        self.session.flush()

    def insert(self) -> None:
        """Write the order in plain SQL."""
        self.session.execute(text("insert into orders values ('lamp') returning item")).all()

    def commit(self) -> None:
        """Commit the order."""
        self.add()
        self.session.commit()

    def cancel_in_own_session(self, _call: Call) -> None:
        with Session(self.engine) as session, session.begin():
            self._cancel(session)

    def cancel_in_threads_session(self, _call: Call) -> None:
        is_in_request = self.session.registry.has()
        with nullcontext() if is_in_request else self.request("commit"):
            self._cancel(self.session)

    def _cancel(self, session: Any) -> None:
        for order in session.scalars(select(Order)).all():
            session.delete(order)
        self.undos += 1


@pytest.fixture
def shop(tmp_path: Path) -> Generator[Shop]:
    shop = Shop(tmp_path / "shop.db")
    yield shop
    shop.engine.dispose()


@compensable(undo=lambda _: None, idempotent=True, undo_by="fenced_key", max_attempts=1)
def pay_for_lamp(idempotency_key: str) -> None:
    """Fail so that the saga rolls back before the call returns."""
    raise TimeoutError(idempotency_key)


def check_out(sagas: Countermand, place: Any, around_payment: Any = nullcontext) -> SagaReport:
    with suppress(SagaRolledBack), sagas.transaction() as saga:
        place()
        with around_payment():
            pay_for_lamp()
    assert saga.report is not None
    return saga.report


async def ending(sagas: Countermand, report: SagaReport) -> str:
    return (await settled(await sagas.client(), report)).state


@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("undo", ["cancel_in_own_session", "cancel_in_threads_session"])
@pytest.mark.parametrize("write", ["add", "flush", "insert", "commit"])
def test_an_undo_lasts_however_the_request_ends(
    sagas: Countermand, shop: Shop, write: str, undo: str, end: str
) -> None:
    place = compensable(undo=getattr(shop, undo), undo_by="id")(getattr(shop, write))

    with shop.request(end):
        report = check_out(sagas, place)

    assert (asyncio.run(ending(sagas, report)), shop.orders) == ("compensated", [])
    # Only an undo in the call's own transaction, or after its commit, counts at once.
    counts_at_once = (undo == "cancel_in_own_session") == (write == "commit")
    assert report.state == ("compensated" if counts_at_once else "compensating")
    assert shop.undos == (2 if (write, undo) == ("commit", "cancel_in_threads_session") else 1)


def test_an_undo_that_swallows_its_errors_waits_too(sagas: Countermand, shop: Shop) -> None:
    def cancel(call: Call) -> None:
        with suppress(Exception):
            shop.cancel_in_own_session(call)

    place = compensable(undo=cancel, undo_by="id")(shop.flush)

    with shop.request("commit"):
        report = check_out(sagas, place)

    assert (asyncio.run(ending(sagas, report)), shop.orders) == ("compensated", [])


@pytest.mark.parametrize("around_call", ["nothing", "begin_nested"])
@pytest.mark.parametrize(("end", "state"), [("commit", "compensated"), ("rollback", "needs_attention")])
def test_a_write_that_was_rolled_back_is_not_reversed_again(
    sagas: Countermand, shop: Shop, around_call: str, end: str, state: str
) -> None:
    def put_back(_call: Call) -> None:
        with shop.engine.begin() as connection:
            connection.execute(text("update stock set lamps = lamps + 1"))

    @compensable(undo=put_back)
    def take_lamp() -> None:
        shop.session.execute(text("update stock set lamps = lamps - 1"))

    with shop.engine.begin() as connection:
        connection.execute(text("create table stock as select 5 as lamps"))
    with shop.request(end), suppress(SagaRolledBack), sagas.transaction() as saga:
        with getattr(shop.session, around_call, nullcontext)():
            take_lamp()
        pay_for_lamp()

    assert asyncio.run(ending(sagas, saga.report)) == state
    with shop.engine.begin() as connection:
        assert connection.scalar(text("select lamps from stock")) == 5


TAKE = "update stock set lamps = lamps - 1"
PUT_BACK = "update stock set lamps = lamps + 1"


@pytest.mark.parametrize(
    ("call", "undo", "state", "lamps"),
    [
        (f"-- take one\n{TAKE}", PUT_BACK, "needs_attention", 5),
        (f"with one as (select 1) {TAKE}", PUT_BACK, "needs_attention", 5),
        (TAKE, f"/* put it back */ {PUT_BACK}", "needs_attention", 5),
        (TAKE, f"with one as (select 1) {PUT_BACK}", "needs_attention", 5),
        (TAKE, "-- update nothing\nwith one as (select 1) select * from stock, one", "compensated", 5),
        ("-- update nothing\nwith one as (select 1) select * from stock, one", PUT_BACK, "compensated", 6),
        ("savepoint before_payment", PUT_BACK, "compensated", 6),
    ],
)
def test_after_a_rollback_only_writes_keep_an_undo_from_writing(
    sagas: Countermand, shop: Shop, *, call: str, undo: str, state: str, lamps: int
) -> None:
    def put_back(_call: Call) -> None:
        with shop.engine.begin() as connection:
            connection.execute(text(undo)).close()

    @compensable(undo=put_back)
    def take_lamp() -> None:
        shop.session.execute(text(call)).close()

    with shop.engine.begin() as connection:
        connection.execute(text("create table stock as select 5 as lamps"))
    with suppress(SagaRolledBack, LookupError), sagas.transaction() as saga:
        with shop.request("rollback"):
            take_lamp()
        raise LookupError

    assert asyncio.run(ending(sagas, saga.report)) == state
    with shop.engine.begin() as connection:
        assert connection.scalar(text("select lamps from stock")) == lamps


def test_an_undo_that_changes_no_row_still_runs_after_such_a_rollback(sagas: Countermand, shop: Shop) -> None:
    place = compensable(undo=shop.cancel_in_own_session)(shop.flush)

    with shop.request("rollback"):
        report = check_out(sagas, place)

    assert (asyncio.run(ending(sagas, report)), shop.undos, shop.orders) == ("compensated", 1, [])


def test_an_undo_is_not_lost_with_a_later_savepoint(sagas: Countermand, shop: Shop) -> None:
    place = compensable(undo=shop.cancel_in_threads_session, undo_by="id")(shop.flush)

    with shop.request("commit"):
        report = check_out(sagas, place, shop.session.begin_nested)

    assert (asyncio.run(ending(sagas, report)), shop.orders) == ("compensated", [])


def test_a_probe_that_cannot_see_the_write_proves_nothing(sagas: Countermand, shop: Shop) -> None:
    @compensable(
        undo=shop.cancel_in_own_session,
        probe=lambda _: bool(shop.orders),
        probe_by="key",
        lands_within=0,
        max_attempts=1,
    )
    def place(step: StepContext) -> None:
        shop.flush()
        raise KeyError(step.key)

    with shop.request("commit"):
        report = check_out(sagas, place)

    assert (asyncio.run(ending(sagas, report)), shop.orders) == ("compensated", [])


def test_a_connection_that_commits_at_once_holds_nothing_up(sagas: Countermand, shop: Shop) -> None:
    engine = create_engine(shop.engine.url, isolation_level="AUTOCOMMIT")
    with engine.connect() as of_call, engine.connect() as of_undo:

        @compensable(undo=lambda _: of_undo.execute(text("delete from orders")).close())
        def place() -> None:
            of_call.execute(text("insert into orders values ('lamp')"))

        report = check_out(sagas, place)
    engine.dispose()

    assert (report.state, shop.orders) == ("compensated", [])


async def test_an_async_request_is_awaited_too(sagas: Countermand, shop: Shop) -> None:
    engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(engine) as session, session.begin():

        @compensable(undo=shop.cancel_in_own_session, undo_by="id")
        async def place() -> None:
            await session.execute(text("insert into orders values ('lamp')"))

        with suppress(SagaRolledBack):
            async with sagas.transaction() as saga:
                await place()
                await pay_for_lamp.ainvoke({})
    await engine.dispose()

    assert (await ending(sagas, saga.report), shop.orders) == ("compensated", [])
