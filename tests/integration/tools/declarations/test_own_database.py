"""With ``lands_within=0``, a saga waits for no late write once the tool's code has ended."""

import asyncio
import threading
import uuid
from datetime import timedelta
from typing import Any

import pytest

from countermand import Countermand, SagaRolledBack, compensable, restorable
from countermand.operations import settled
from tests.support.rollbacks import rolled_back_after


@pytest.mark.parametrize("kind", ["restorable", "probed"])
def test_a_bug_rolls_back_at_once_and_frees_its_lock(sagas: Countermand, kind: str) -> None:
    order = {"dish": "soup"}
    options: dict[str, Any] = {"locks": f"order:{id(order)}", "lands_within": 0}
    declare = {
        "restorable": restorable(
            read=lambda _: order, write=lambda call: order.update(call.value), sets=lambda call: call.args, **options
        ),
        "probed": compensable(undo=lambda _: None, probe=lambda _: None, **options),
    }[kind]

    @declare
    def change(dish: str) -> None:
        order["dish"] = {"rice": "rice"}[dish]

    report = rolled_back_after(sagas, lambda: change("stew"))
    with sagas.transaction():
        change("rice")

    assert (report.state, report.residuals) == ("compensated", ())
    assert order == {"dish": "rice"}


@pytest.mark.nightly
@pytest.mark.timeout(600)  # A thread that nothing can follow is watched for three minutes.
@pytest.mark.parametrize(
    # A coroutine's own thread returns no result, so nothing shows that the row is the call's.
    ("form", "ending"),
    [("sync", ("compensated", [])), ("in a thread", ("needs_attention", ["soup"]))],
)
async def test_code_that_outlives_its_timeout_is_watched(sagas: Countermand, form: str, ending: object) -> None:
    rows: list[str] = []
    may_write = threading.Event()

    def insert(dish: str) -> None:
        may_write.wait(60)
        rows.append(dish)

    async def insert_in_thread(dish: str) -> None:
        await asyncio.to_thread(insert, dish)

    declare = compensable(
        undo=lambda call: rows.remove(call.args["dish"]),
        probe=lambda call: call.args["dish"] in rows,
        lands_within=0,
        timeout=timedelta(seconds=0.5),
        max_attempts=1,
    )
    tool: Any = declare(insert if form == "sync" else insert_in_thread)

    settings = sagas.settings.model_copy(update={"retransmission_seconds": 10})
    async with Countermand(tool, name=uuid.uuid4().hex, settings=settings) as own:
        with pytest.raises(SagaRolledBack) as raised:
            async with own.transaction():
                await tool.ainvoke({"dish": "soup"})
        may_write.set()
        ended = await settled(await own.client(), raised.value.report)

    assert raised.value.report.state == "compensating"
    assert (ended.state, rows) == ending
