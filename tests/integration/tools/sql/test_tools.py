"""Tools over a database keep the contract, restore rows exactly, and never overwrite what others changed."""

import asyncio
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest
from pydantic import BaseModel
from sqlalchemy import create_engine

from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.saga.model.types import ProbeAnswer, StepContext
from countermand.tools.sql import Rows, sql_tool
from tests.support.contract import check_tool
from tests.support.databases_under_test import DatabaseUnderTest
from tests.support.keys import step_context
from tests.support.sql import calls as sql_calls
from tests.support.sql.shop import DATABASE, Nothing, Rework, Sell, Sold, fill, list_stock, rework, sell

CALLS = count(1)


def new_call() -> StepContext:
    number = next(CALLS)
    return step_context(f"s{number}")


async def undo(tool: DeclaredTool, call: StepContext, args: BaseModel) -> bool:
    assert tool.declaration.undo is not None
    undone = await tool.declaration.undo(call.model_copy(update={"key": undo_key_of(call.key)}), args, None)
    return undone.effective


def write(shop: DatabaseUnderTest, statement: str) -> None:
    """Change the database as another program."""
    engine = create_engine(shop.database.url)
    with engine.begin() as connection:
        connection.exec_driver_sql(statement)
    engine.dispose()


@pytest.mark.parametrize(
    ("tool", "args"),
    [(sell, Sell(order_no=7, item="lamp")), (rework, Rework(id=1)), (list_stock, Nothing())],
    ids=["sell", "rework", "list_stock"],
)
async def test_a_tool_keeps_the_contract(tool: DeclaredTool, args: BaseModel, shop: DatabaseUnderTest) -> None:
    async def sample() -> BaseModel:
        fill(shop.database.url)
        return args

    assert await check_tool(tool, sample, shop) == []


async def test_a_committed_row_that_looks_like_an_error_is_a_success(shop: DatabaseUnderTest) -> None:
    class Job(BaseModel):
        status: str

    @sql_tool(DATABASE)
    def give_up(rows: Rows, args: Rework) -> Job:
        rows.update("items", args.id, stock=0)
        return Job(status="failed")

    before = await shop.snapshot()

    assert await give_up.declaration.forward(new_call(), Rework(id=1)) == Job(status="failed")
    assert await shop.snapshot() != before


async def test_an_undo_restores_values_of_every_type(shop: DatabaseUnderTest) -> None:
    before, call = await shop.snapshot(), new_call()
    await rework.declaration.forward(call, Rework(id=1))
    assert await shop.snapshot() != before

    assert await undo(rework, call, Rework(id=1))

    assert await shop.snapshot() == before


@pytest.mark.smoke
async def test_a_row_that_another_program_changed_since_is_not_overwritten(shop: DatabaseUnderTest) -> None:
    call, args = new_call(), Sell(order_no=7, item="lamp")
    await sell.declaration.forward(call, args)
    write(shop, "UPDATE items SET stock = 7 WHERE id = 1")
    before = await shop.snapshot()

    with pytest.raises(ToolRefused, match=r"items 1 was changed since by another program.*; nothing was restored"):
        await undo(sell, call, args)

    assert await shop.snapshot() == before


async def test_calls_on_one_row_are_undone_latest_first(shop: DatabaseUnderTest) -> None:
    start = await shop.snapshot()
    calls = {new_call(): Sell(order_no=no, item="lamp") for no in (7, 8)}
    for call, args in calls.items():
        await sell.declaration.forward(call, args)
    (first, second), (one, other) = calls, calls.values()

    with pytest.raises(ToolRefused, match=f"items 1 was changed since by {second.step_id}"):
        await undo(sell, first, one)
    assert await undo(sell, second, other)
    assert await undo(sell, first, one)

    assert await shop.snapshot() == start


async def test_what_another_program_wrote_before_a_call_is_what_its_undo_restores(shop: DatabaseUnderTest) -> None:
    first, second, args = new_call(), new_call(), Sell(order_no=7, item="lamp")
    await sell.declaration.forward(first, args)
    write(shop, "UPDATE items SET stock = 50 WHERE id = 1")
    before = await shop.snapshot()
    await sell.declaration.forward(second, Sell(order_no=8, item="lamp"))

    assert await undo(sell, second, args)

    assert await shop.snapshot() == before
    with pytest.raises(ToolRefused, match="another program"):
        await undo(sell, first, args)


@pytest.mark.nightly
async def test_concurrent_calls_lose_no_change_and_are_all_undone(shop: DatabaseUnderTest) -> None:
    start = await shop.snapshot()
    calls = {new_call(): Sell(order_no=10 + no, item="lamp") for no in range(16)}

    # Each call arrives twice.
    sold = await asyncio.gather(*(sell.declaration.forward(call, args) for call, args in [*calls.items()] * 2))

    assert sorted(one.stock for one in sold) == sorted([*range(84, 100)] * 2)
    # The calls finished in any order, and only the latest one can be undone.
    remaining = dict(calls)
    while undone := [call for call, args in remaining.items() if await _undone(call, args)]:
        remaining = {call: args for call, args in remaining.items() if call not in undone}
    assert await shop.snapshot() == start


async def _undone(call: StepContext, args: Sell) -> bool:
    try:
        return await undo(sell, call, args)
    except ToolRefused:
        return False


async def test_a_call_concurrent_with_its_undo_leaves_nothing(shop: DatabaseUnderTest) -> None:
    start = await shop.snapshot()
    for no in range(10):
        call, args = new_call(), Sell(order_no=20 + no, item="lamp")

        await asyncio.gather(sell.declaration.forward(call, args), undo(sell, call, args), return_exceptions=True)

        assert await shop.snapshot() == start
        assert sell.declaration.probe is not None
        assert (await sell.declaration.probe(call, args)).answer is ProbeAnswer.NOT_LANDED


WRONG: dict[str, tuple[Callable[[Rows], object], str]] = {
    "table": (lambda rows: rows.insert("boxes", id=1), "has no table 'boxes'; its tables: .*items, order_lines"),
    "row": (lambda rows: rows.update("items", 9, stock=1), "items 9 does not exist"),
    "key": (lambda rows: rows.get("order_lines", 1), "its primary key: order_no, item_id"),
    "new key": (lambda rows: rows.update("items", 2, id=5), "items.id is the primary key"),
    "unique": (
        lambda rows: rows.insert("items", name="mug", stock=1),
        "the database rejects it: .*(?i:unique|duplicate)",
    ),
    "check": (lambda rows: rows.update("items", 1, stock=-1), "the database rejects it"),
    "column": (lambda rows: rows.update("items", 1, size=1), "items has no column 'size'"),
    "counter": (lambda rows: rows.add("items", 2, price=1), "both must be numbers"),
}


@pytest.mark.parametrize("kind", WRONG)
async def test_a_write_that_fails_is_refused_and_changes_nothing(kind: str, shop: DatabaseUnderTest) -> None:
    before = await shop.snapshot()

    def work(rows: Rows) -> object:
        rows.update("items", 2, stock=0)
        return WRONG[kind][0](rows)

    with pytest.raises(ToolRefused, match=WRONG[kind][1]):
        await sql_calls.call(work)

    assert await shop.snapshot() == before


async def test_a_column_that_was_added_while_the_worker_runs_is_restored(shop: DatabaseUnderTest) -> None:
    await sql_calls.call(lambda rows: rows.delete("items", 2))
    write(shop, "ALTER TABLE items ADD credit int DEFAULT 0")
    write(shop, "UPDATE items SET credit = 500")

    await (await sql_calls.call(lambda rows: rows.delete("items", 1)))()

    assert await shop.database.run(lambda rows: rows.get("items", 1)["credit"]) == 500


@pytest.mark.usefixtures("shop")
async def test_a_later_write_of_the_same_value_is_not_undone() -> None:
    undo_first, _ = [await sql_calls.call(lambda rows: rows.update("items", 1, visible=False)) for _ in range(2)]

    with pytest.raises(ToolRefused, match="items 1 was changed since"):
        await undo_first()


async def test_a_read_cannot_write(shop: DatabaseUnderTest) -> None:
    with pytest.raises(ToolRefused, match='effect="read"'):
        await shop.database.run(lambda rows: rows.update("items", 1, stock=1))


@pytest.mark.parametrize(
    ("url", "error"),
    [
        ("", "SQL_SHOP_DATABASE is not set"),
        ("shop.db", "the database's URL can't be used"),
        ("nosuch://host/shop", "the database's URL can't be used"),
    ],
)
async def test_a_wrong_url_is_reported(url: str, error: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DATABASE.variable, url)
    with pytest.raises(ToolRefused, match=error):
        await list_stock.declaration.forward(new_call(), Nothing())


async def test_a_missing_file_is_reported_and_not_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DATABASE.variable, f"sqlite:///{tmp_path}/typo.db")
    with pytest.raises(ToolUnavailable, match=r"typo.db does not exist"):
        await list_stock.declaration.forward(new_call(), Nothing())


def test_a_function_without_rows_is_rejected() -> None:
    with pytest.raises(ToolDeclarationError, match="'no_rows' must be a function"):

        @sql_tool(DATABASE, cost="free")  # pyright: ignore[reportArgumentType]
        async def no_rows(_rows: Rows, _args: Nothing) -> Sold:  # pyright: ignore[reportUnusedFunction]
            return Sold(stock=1)
