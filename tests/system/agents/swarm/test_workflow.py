"""Swarms under faults, crashes and operators' commands, checked against the simulated providers' ledger."""

import asyncio
import uuid
from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass, replace
from datetime import timedelta

import pytest
from temporalio.client import Client, Interceptor, OutboundInterceptor, QueryWorkflowInput
from temporalio.service import RPCError, RPCStatusCode
from typing_extensions import override

from countermand import SagaState
from countermand.agents.chat.ending import Ending
from countermand.agents.chat.turn import GraphTurn
from countermand.agents.chat.turn_messages import TurnResult
from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.batch_file import MAX_LINES
from countermand.agents.swarm.client import NoSuchSwarm, SwarmConflict
from countermand.agents.swarm.lines import BatchRef, Line, PageRef, saga_id, split_into_pages, store_pages
from countermand.agents.swarm.state import (
    FAILED,
    MAX_ATTEMPTS,
    EndedAttempt,
    EndedAttempts,
    StopAfter,
    SwarmSettings,
    SwarmState,
    SwarmStatus,
    status_of,
)
from countermand.agents.swarm.workflow import Swarm
from countermand.runtime.worker import build_worker
from countermand.saga.model.ids import SWARM
from countermand.saga.model.keys import saga_digest
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.keys import parsed
from tests.support.models.desks import PARTIAL_ORDERS
from tests.support.sagas.env import DemoEnv


def orders(count: int, *, declined: tuple[int, ...] = ()) -> list[Line]:
    """Orders, numbered from 1; the card of those in ``declined`` is declined."""
    return [
        Line(
            number=number,
            id=f"l{number}",
            text=f"a small environment in eu-west for ada@example.com at h{number}.example.dev"
            + (", card tok_decline" if number in declined else ""),
        )
        for number in range(1, count + 1)
    ]


@dataclass(frozen=True)
class Batch:
    """A batch under test."""

    env: DemoEnv
    id: str
    lines: list[Line]
    settings: SwarmSettings

    async def start(self) -> bool:
        return await swarms.start(self.env.client, self.id, self.lines, self.settings, task_queue=self.env.task_queue)

    async def resume(self, *, retry: bool = False) -> bool:
        return await swarms.resume(self.env.client, self.id, retry=FAILED if retry else ())

    async def status(self) -> SwarmStatus:
        return await swarms.status(self.env.client, self.id)

    async def until_ended(self, count: int) -> None:
        """Wait until ``count`` lines have ended."""

        async def ended() -> bool:
            return (await self.status()).ended >= count

        await until(ended)

    async def watch_to_end(self) -> tuple[SwarmStatus, list[EndedAttempt]]:
        """Watch the swarm until it ends or pauses itself."""
        seen: list[EndedAttempt] = []
        status: SwarmStatus | None = None
        async with aclosing(swarms.watch(self.env.client, self.id)) as news:
            async for now, ended in news:
                status = now
                seen.extend(ended)
        assert status is not None
        return status, seen

    async def result(self, place: int, attempt: int = 1) -> TurnResult:
        saga = saga_id(self.id, self.lines[place], attempt)
        return await self.env.client.get_workflow_handle_for(GraphTurn.run, saga).result()


def batch(env: DemoEnv, lines: list[Line], **settings: object) -> Batch:
    name = f"batch-{uuid.uuid4().hex[:12]}"
    graph = env.serve(PARTIAL_ORDERS)
    defaults: dict[str, object] = {"model": "cashier", "graph": graph, "options": env.options}
    return Batch(env, name, lines, SwarmSettings.model_validate(defaults | settings))


async def captured_by_saga(world: WorldUnderTest) -> Counter[str]:
    """The money that was captured and not refunded, by the digest of the saga that captured it."""
    money: Counter[str] = Counter()
    for payment in (await world.state()).payments.payments:
        if payment.capture_key is not None:
            money[parsed(payment.capture_key).saga_digest] += payment.amount_captured - payment.amount_refunded
    return money


async def check_against_world(swarm: Batch, status: SwarmStatus, ended: list[EndedAttempt]) -> None:
    """Check that each line ended once, only committed sagas and residuals have effects, and the sums match."""
    assert sorted(one.place for one in ended) == list(range(len(swarm.lines)))
    assert status.ended == len(swarm.lines)
    assert dict(Counter(one.state for one in ended)) == status.states
    committed: set[str] = set()
    residual: set[str] = set()
    for one in ended:
        saga = (await swarm.result(one.place)).saga
        assert saga.state == one.state
        if saga.state is SagaState.COMMITTED:
            committed.add(saga_digest(saga.id))
        residual.update(left.key for left in saga.residuals)
    world = await swarm.env.world.state()
    orphans = [effect for effect in world.standing if parsed(effect.key).saga_digest not in committed]
    assert {effect.key for effect in orphans} <= residual
    stands = await captured_by_saga(swarm.env.world)
    net = Counter(status.taken)
    net.subtract(status.returned)
    assert net["usd"] == sum(stands.values())
    assert {saga for saga, amount in stands.items() if amount} >= committed


async def test_a_batch_with_faults_matches_the_ledger(saga_env: DemoEnv, full: bool) -> None:
    world = saga_env.world
    every: list[tuple[str, str, dict[str, object]]] = [
        ("inventory.reserve", "decline", {}),
        ("payments.authorize", "decline", {}),
        ("payments.capture", "drop", {"effect": "after"}),
        ("cloud.create_cluster", "http_503", {"effect": "before"}),
        ("cloud.create_cluster", "reset", {"effect": "after"}),
        ("cloud.create_load_balancer", "http_429", {"retry_after_s": 0}),
        ("dns.register", "http_500", {"effect": "after"}),
        ("dns.register", "decline", {}),
        ("mail.send", "decline", {}),
        ("payments.refund", "http_503", {"effect": "before"}),
    ]
    for seed, (operation, kind, how) in enumerate(every, start=1664):
        how.update({"probability": 0.1, "seed": seed} if full else {"times": 1})
        await world.fault(operation, kind, **how)  # pyright: ignore[reportArgumentType]
    # The world repeats a 500 for as long as it remembers its key, so such a line waits until its deadline.
    env = replace(saga_env, recovery_timeout=timedelta(seconds=3))
    swarm = batch(env, orders(2_000 if full else 8), model="stub", concurrency=8 if full else 4, lines_per_run=5)
    await swarm.start()
    status, ended = await swarm.watch_to_end()
    assert all(one.fired for one in await world.faults() if one.operation != "payments.refund")
    assert status.states[Ending.COMMITTED] > len(swarm.lines) / 3
    assert status.states[Ending.COMPENSATED] > len(swarm.lines) / 10
    await world.clear_faults()
    await check_against_world(swarm, status, ended)


async def test_losing_the_client_and_the_worker_changes_no_result(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    queue = f"test-{uuid.uuid4().hex[:12]}"
    env = DemoEnv(client=temporal_local, task_queue=queue, world=world)
    swarm = batch(env, orders(7, declined=(2, 6)), concurrency=2, lines_per_run=3)
    async with providers_at(world.url):
        async with build_worker(temporal_local, task_queue=queue):
            await swarm.start()
            async with aclosing(swarms.watch(env.client, swarm.id)) as news:
                async for status, _ in news:
                    if status.ended >= 1:
                        break
            await swarm.until_ended(2)
        async with build_worker(temporal_local, task_queue=queue):
            assert await swarm.start()
            status, ended = await swarm.watch_to_end()
            await check_against_world(swarm, status, ended)
    assert status.states == {SagaState.COMMITTED: 5, SagaState.COMPENSATED: 2}


async def test_a_terminated_swarm_continues_when_its_file_is_run_again(saga_env: DemoEnv) -> None:
    swarm = batch(saga_env, orders(4, declined=(2,)), concurrency=1)
    slow = await saga_env.world.fault("payments.authorize", "slow", nth=3, delay_s=2)
    await swarm.start()
    await until(lambda: saga_env.world.fired(slow))
    await swarms.handle_of(saga_env.client, swarm.id).terminate(reason="an operator's mistake")
    assert (await swarm.status()).paused == "an operator's mistake"
    assert await swarm.start()
    status, ended = await swarm.watch_to_end()
    await check_against_world(swarm, status, ended)
    assert status.states == {SagaState.COMMITTED: 3, SagaState.COMPENSATED: 1}


async def test_a_batch_that_is_run_twice_places_its_orders_once(saga_env: DemoEnv) -> None:
    swarm = batch(saga_env, orders(2))
    assert await swarm.start()
    first, _ = await swarm.watch_to_end()
    assert not await swarm.start()
    assert await swarm.watch_to_end() == (first, (await swarm.watch_to_end())[1])
    assert (await saga_env.world.operations()).count("payments.capture") == 2


async def test_a_retry_runs_only_failed_lines_in_new_sagas(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("payments.capture", "decline", times=2)
    swarm = batch(saga_env, orders(3), concurrency=1)
    await swarm.start()
    status, _ = await swarm.watch_to_end()
    assert status.states == {SagaState.COMMITTED: 1, SagaState.COMPENSATED: 2}
    assert await swarm.resume(retry=True)
    status, ended = await swarm.watch_to_end()
    assert status.states == {SagaState.COMMITTED: 3}
    assert [(one.place, one.attempt) for one in ended[3:]] == [(0, 2), (1, 2)]
    assert sum((await captured_by_saga(saga_env.world)).values()) == status.taken["usd"] == 3 * 6_700
    assert not await swarm.resume(retry=True)


async def test_a_swarm_pauses_itself_after_too_many_failures_and_can_be_resumed(saga_env: DemoEnv) -> None:
    bad = (1, 2, 3, 4)
    swarm = batch(saga_env, orders(5, declined=bad), concurrency=1, stop_after=StopAfter(percent=50))
    await swarm.start()
    status, ended = await swarm.watch_to_end()
    assert status.paused == "3 lines failed"
    assert [one.place for one in ended] == [0, 1, 2]
    assert await swarm.resume()
    status, _ = await swarm.watch_to_end()
    assert not status.paused
    assert status.states == {SagaState.COMPENSATED: 4, SagaState.COMMITTED: 1}


async def _is_idle(swarm: Batch) -> bool:
    return not (await swarm.status()).running


async def test_a_paused_swarm_finishes_running_lines_and_starts_no_others(saga_env: DemoEnv) -> None:
    swarm = batch(saga_env, orders(3), concurrency=1)
    slow = await saga_env.world.fault("payments.authorize", "slow", nth=1, delay_s=1)
    await swarm.start()
    await until(lambda: saga_env.world.fired(slow))
    await swarms.pause(saga_env.client, swarm.id)

    await until(lambda: _is_idle(swarm))
    status = await swarm.status()
    assert status.paused
    assert 1 <= status.ended < 3
    await swarm.resume()
    status, _ = await swarm.watch_to_end()
    assert status.states == {SagaState.COMMITTED: 3}


async def test_a_batch_is_paused_read_and_resumed_without_a_worker(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    env = DemoEnv(client=temporal_local, task_queue=f"replaced-{uuid.uuid4().hex[:12]}", world=world)
    swarm = batch(env, orders(2))
    await swarm.start()
    await swarms.pause(env.client, swarm.id)
    assert (await swarm.status()).paused == "by an operator"
    assert await swarm.resume()
    assert not await swarms.has_worker(env.client, swarm.id)

    async with providers_at(world.url), build_worker(env.client, task_queue=env.task_queue):
        status, _ = await swarm.watch_to_end()
    assert status.states == {SagaState.COMMITTED: 2}


class LostQueries(Interceptor):
    """Every other query times out, as a query does whose worker was killed after it answered the one before."""

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        return _Losing(next)


class _Losing(OutboundInterceptor):
    _is_lost = False

    @override
    async def query_workflow(self, input: QueryWorkflowInput) -> object:
        self._is_lost = not self._is_lost
        if self._is_lost:
            raise RPCError("Timeout expired", RPCStatusCode.CANCELLED, b"")
        return await super().query_workflow(input)


async def test_a_batch_is_watched_although_each_query_times_out_once(saga_env: DemoEnv) -> None:
    config = saga_env.client.config()
    config["interceptors"] = [*config["interceptors"], LostQueries()]
    swarm = batch(replace(saga_env, client=Client(**config)), orders(2), concurrency=1)
    await swarm.start()
    await check_against_world(swarm, *await swarm.watch_to_end())


async def test_a_running_batch_gets_another_concurrency_and_its_watcher_stays(saga_env: DemoEnv) -> None:
    slow = await saga_env.world.fault("payments.authorize", "slow", nth=1, delay_s=3)
    swarm = batch(saga_env, orders(4), concurrency=1)
    await swarm.start()
    watching = asyncio.create_task(swarm.watch_to_end())
    await until(lambda: saga_env.world.fired(slow))

    await swarms.resume(saga_env.client, swarm.id, changes={"concurrency": 4})

    status, ended = await watching
    await check_against_world(swarm, status, ended)
    assert (await swarms.handle_of(saga_env.client, swarm.id).result()).settings.concurrency == 4


async def test_a_cancelled_swarm_waits_for_rollbacks_and_can_be_resumed(saga_env: DemoEnv) -> None:
    world = saga_env.world
    slow = await world.fault("payments.capture", "slow", delay_s=2.0)
    swarm = batch(saga_env, orders(3), concurrency=2)
    await swarm.start()

    async def both_capture() -> bool:
        return await world.fired(slow) == 2

    await until(both_capture)
    await swarms.cancel(saga_env.client, swarm.id, "wrong price list")
    status, _ = await swarm.watch_to_end()
    assert status.cancelled
    assert status.states == {SagaState.COMPENSATED: 2}
    assert not await world.active_effects()
    assert (await swarm.result(0)).saga.cancelled
    await world.clear_faults()
    assert await swarm.resume(retry=True)
    status, _ = await swarm.watch_to_end()
    assert status.states == {SagaState.COMMITTED: 3}


async def test_the_last_lines_of_a_batch_of_100_000_run_over_several_runs(saga_env: DemoEnv) -> None:
    before = MAX_LINES - 3
    swarm = batch(saga_env, orders(3, declined=(2,)))
    stored, pages = split_into_pages(swarm.id, swarm.lines)
    await store_pages(saga_env.client, pages, task_queue=saga_env.task_queue)
    # The pages of the first lines are not needed again.
    refs = (
        PageRef(workflow_id="page/removed", first=0),
        PageRef(workflow_id=stored.pages[0].workflow_id, first=before),
    )
    ended = EndedAttempts([*range(before)], [1] * before, [Ending.COMMITTED] * before)
    state = SwarmState(
        batch=BatchRef(id=swarm.id, lines=MAX_LINES, pages=refs),
        settings=swarm.settings.model_copy(update={"lines_per_run": 1, "concurrency": 1}),
        next=before,
        ended=ended,
    )
    end = await saga_env.client.execute_workflow(
        Swarm.run, state, id=f"{SWARM}{swarm.id}", task_queue=saga_env.task_queue
    )

    assert status_of(end).states == {Ending.COMMITTED: MAX_LINES - 1, Ending.COMPENSATED: 1}
    assert Counter(one.place for one in end.ended) == Counter(range(MAX_LINES))
    assert (await saga_env.world.operations()).count("payments.capture") == 2


async def test_a_batch_has_a_limited_number_of_attempts(saga_env: DemoEnv) -> None:
    swarm = batch(saga_env, orders(1))
    ended = EndedAttempts([0] * MAX_ATTEMPTS, [*range(1, MAX_ATTEMPTS + 1)], [Ending.COMPENSATED] * MAX_ATTEMPTS)
    ref, pages = split_into_pages(swarm.id, swarm.lines)
    await store_pages(saga_env.client, pages, task_queue=saga_env.task_queue)
    state = SwarmState(batch=ref, settings=swarm.settings, next=1, ended=ended)
    await saga_env.client.execute_workflow(Swarm.run, state, id=f"{SWARM}{swarm.id}", task_queue=saga_env.task_queue)

    with pytest.raises(SwarmConflict, match="would have 300,001 attempts at its lines, but the limit is 300,000"):
        await swarm.resume(retry=True)


async def test_an_unknown_batch_is_reported(saga_env: DemoEnv) -> None:
    with pytest.raises(NoSuchSwarm, match="batch 'nobody' is unknown"):
        await swarms.status(saga_env.client, "nobody")
    with pytest.raises(NoSuchSwarm, match="batch 'nobody' is unknown"):
        await swarms.cancel(saga_env.client, "nobody", "why not")


@pytest.mark.parametrize("name", ["recover", "residuals", "swarm", "page"])
def test_a_batch_can_not_have_a_reserved_id(name: str) -> None:
    with pytest.raises(SwarmConflict, match="is reserved"):
        swarms.check_batch_id(name)
