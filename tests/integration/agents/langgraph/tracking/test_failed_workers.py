"""An application starts its worker again after a fatal error, and an undo's broken process pool is not fatal."""

import asyncio
from concurrent.futures import BrokenExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from typing import override

import pytest
from langchain.agents import create_agent
from temporalio import activity
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput

from countermand import Call, Countermand, SagaReport, SagaRolledBack, compensable
from countermand.testing import ScriptedModel, until
from countermand.testing.harness import ToolInterceptor
from countermand.testing.servers import DEADLINE


class BreakOnce(ToolInterceptor):
    """Raises ``BrokenExecutor``, which Temporal's SDK treats as fatal for a worker, after the first ``rent``."""

    _has_broken = False

    @override
    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        result: object = await inner.execute_activity(given)
        if activity.info().activity_type == "rent" and not self._has_broken:
            self._has_broken = True
            raise BrokenExecutor
        return result


@pytest.mark.parametrize("way", ["chat", "block"])
async def test_the_waiting_call_ends_without_a_second_effect_and_the_next_one_commits(
    sagas: Countermand, caplog: pytest.LogCaptureFixture, way: str
) -> None:
    rented: list[str] = []

    def give_back(call: Call) -> None:
        rented.remove(call.args["car"])

    @compensable(undo=give_back, refusals=())
    async def rent(car: str) -> str:
        """Rent a car."""
        rented.append(car)
        return car

    async def run(car: str) -> SagaReport:
        if way == "chat":
            agent = create_agent(ScriptedModel.calling("rent", {"car": car}), [rent])
            return (await rental.chat(rental.serve(agent, name="clerk")).asay(f"A {car}, please")).saga
        block = rental.transaction()
        with suppress(SagaRolledBack):
            async with block:
                await rent(car)
        return await rental.areport(block.id)

    async def is_started_again() -> bool:
        return "has failed, and is started again" in caplog.text

    rental = Countermand(rent, name=f"rental-{way}", settings=sagas.settings)
    rental.interceptors.append(BreakOnce())
    async with rental:
        # The answer was lost, and the tool has declared no guarantee: the call is neither repeated nor undone.
        assert ((await asyncio.wait_for(run("van"), DEADLINE)).state, rented) == ("needs_attention", ["van"])
        await until(is_started_again)
        assert ((await run("cab")).state, rented) == ("committed", ["van", "cab"])


@pytest.mark.real_temporal
async def test_an_undo_whose_own_process_pool_is_broken_is_retried_and_stops_no_worker(
    sagas: Countermand, caplog: pytest.LogCaptureFixture
) -> None:
    films: list[str] = []
    errors = [BrokenProcessPool("a child process was killed")]

    def delete(call: Call) -> None:
        if errors:
            raise errors.pop()
        films.remove(call.args["film"])

    @compensable(undo=delete, refusals=())
    def render(film: str) -> str:
        """Render a film."""
        films.append(film)
        return film

    async with Countermand(render, name="studio", settings=sagas.settings) as studio:
        async with studio.transaction() as saga:
            await render.ainvoke({"film": "Dune"})
        undone = await studio.arevoke(saga.id, by="grace", reason="rendered twice")
    assert (undone.state, films, errors) == ("compensated", [], [])
    assert "Worker failed" not in caplog.text
