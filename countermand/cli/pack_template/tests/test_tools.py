"""Every tool keeps its contract, and a saga that fails anywhere leaves nothing behind."""

import sqlite3
from collections.abc import Generator
from pathlib import Path
from threading import Thread

import pytest

from countermand import Plan, PlannedStep, Policy, SagaState
from countermand.testing import DatabaseUnderTest, SagaEnv, check_tool, prove_rollback
from my_pack.books import LIBRARY, LendBook, lend_book
from my_pack.courier import SendCourier, send_courier

from .courier_service import CourierService

SAMPLE = Path(__file__).parents[1] / "books.sql"
LEND = PlannedStep(tool="lend_book", args={"book_id": 1, "borrower": "Ada"})
SEND = PlannedStep(tool="send_courier", args={"address": "27 Mill Street"})


@pytest.fixture
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DatabaseUnderTest:
    """The sample database."""
    with sqlite3.connect(tmp_path / "books.db") as connection:
        connection.executescript(SAMPLE.read_text("utf-8"))
    connection.close()
    monkeypatch.setenv(LIBRARY.variable, f"sqlite:///{tmp_path}/books.db")
    return DatabaseUnderTest(LIBRARY)


@pytest.fixture
def courier(monkeypatch: pytest.MonkeyPatch) -> Generator[CourierService]:
    """The courier service."""
    with CourierService() as service:
        thread = Thread(target=service.serve_forever)
        thread.start()
        monkeypatch.setenv("COURIER_URL", service.url)
        yield service
        service.shutdown()
        thread.join()


async def return_all_books() -> None:
    """Change the database as another program."""
    with sqlite3.connect(LIBRARY.url.removeprefix("sqlite:///")) as connection:
        connection.execute("UPDATE books SET borrower = NULL")
    connection.close()


async def test_lend_book_keeps_the_contract(library: DatabaseUnderTest) -> None:
    async def sample() -> LendBook:
        await return_all_books()
        return LendBook(book_id=1, borrower="Ada")

    assert await check_tool(lend_book, sample, library) == []


async def test_send_courier_keeps_the_contract(courier: CourierService) -> None:
    async def sample() -> SendCourier:
        return SendCourier(address="27 Mill Street")

    assert await check_tool(send_courier, sample, courier) == []


async def test_a_lent_book_is_refused(saga_env: SagaEnv, library: DatabaseUnderTest) -> None:
    before = await library.snapshot()

    report = await saga_env.run_plan(LEND, LEND)

    assert report.state is SagaState.COMPENSATED
    assert report.cause is not None
    assert "Dune is lent to Ada" in report.cause.message
    assert await library.snapshot() == before


async def test_a_fault_at_any_step_leaves_nothing(
    saga_env: SagaEnv, library: DatabaseUnderTest, courier: CourierService
) -> None:
    async def snapshot() -> dict[str, object]:
        return {**await library.snapshot(), **await courier.snapshot()}

    # The test names the book itself; an agent would have to look it up first.
    plan = Plan(steps=(LEND, SEND), policy=Policy(check_ownership=False))
    points = await prove_rollback(saga_env, plan, stage=return_all_books, snapshot=snapshot)

    assert len(points) == 8
