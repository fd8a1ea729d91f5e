"""The limit for a call's arguments and result, in a transaction of the application."""

import asyncio

import pytest

from countermand import Countermand, SagaRolledBack, SagaState, ToolRefused, compensable
from countermand.saga.model.sizes import IN_FLIGHT_BYTES, MAX_BYTES
from tests.support.declarations import RAISES
from tests.support.own_graphs import Desk


@pytest.mark.real_temporal
async def test_concurrent_calls_of_the_largest_size_are_rolled_back(sagas: Countermand) -> None:
    """With results of 900 kB, Temporal would terminate the saga."""
    stored: set[int] = set()
    at_once = IN_FLIGHT_BYTES // MAX_BYTES
    all_return = asyncio.Barrier(at_once)
    text = "x" * (MAX_BYTES - 1_000)

    @compensable(undo=lambda call: stored.discard(call.args["number"]), **RAISES)
    async def store(number: int, body: str) -> dict[str, str]:
        stored.add(number)
        await all_return.wait()
        return {"body": body}

    async def run() -> None:
        async with sagas.transaction():
            await asyncio.gather(*(store.ainvoke({"number": number, "body": text}) for number in range(at_once)))
            raise LookupError("a later step fails")

    with pytest.raises(SagaRolledBack, match="a later step") as raised:
        await run()

    assert (raised.value.report.state, stored) == (SagaState.COMPENSATED, set())


def test_larger_arguments_are_refused_before_the_call(sagas: Countermand, desk: Desk) -> None:
    with pytest.raises(ToolRefused, match="may have 256,000"), sagas.transaction():
        desk.book("x" * MAX_BYTES)

    assert desk.made == []
