"""Swarms under faults, crashes and operators' commands, checked against the simulated providers' ledger."""

import asyncio
import uuid
from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass, replace
from datetime import timedelta

import pytest
from temporalio.client import Client, Interceptor, OutboundInterceptor, QueryWorkflowInput, SignalWorkflowInput
from temporalio.service import RPCError, RPCStatusCode
from typing_extensions import override

from countermand import SagaState
from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.batch_file import MAX_LINES
from countermand.agents.swarm.client import NoSuchSwarm, SwarmConflict, SwarmUnresponsive
from countermand.agents.swarm.lines import BatchRef, Line, PageRef, saga_id, split_into_pages, store_pages
from countermand.agents.swarm.report import read_failures
from countermand.agents.swarm.state import MAX_ATTEMPTS, EndedAttempt, EndedAttempts, StopAfter, SwarmState, SwarmStatus
from countermand.agents.swarm.workflow import Swarm
from countermand.agents.turn.ending import Ending
from countermand.agents.turn.messages import TurnResult
from countermand.agents.turn.workflow import GraphTurn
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
    state: SwarmState

    async def start(self) -> bool:
        return await swarms.start(self.env.client, self.id, self.lines, self.state, task_queue=self.env.task_queue)

    async def resume(self, *, retry: bool = False) -> bool:
        return await swarms.resume(self.env.client, self.id, retry=retry, task_queue=self.env.task_queue)

    async def status(self) -> SwarmStatus:
        return await swarms.status(self.env.client, self.id)

    async def until_ended(self, count: int) -> None:
        """Wait until ``count`` lines have ended."""

        async def ended() -> bool:
            try:
                return (await self.status()).ended >= count
            except SwarmUnresponsive:
                return False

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
    ref, _ = split_into_pages(name, lines)
    graph = env.serve(PARTIAL_ORDERS)
    defaults: dict[str, object] = {"batch": ref, "model": "cashier", "graph": graph, "options": env.options}
    return Batch(env, name, lines, SwarmState.model_validate(defaults | settings))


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
    await swarms.handle_of(saga_env.client, swarm.id).terminate("an operator's mistake")
    with pytest.raises(NoSuchSwarm, match="its swarm was terminated"):
        await swarm.resume()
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
    assert status.stopped
    assert status.paused == "3 lines failed"
    assert [one.place for one in ended] == [0, 1, 2]
    assert await swarm.resume()
    status, _ = await swarm.watch_to_end()
    assert not status.stopped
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


class UnansweredQueries(Interceptor):
    """Counts the queries that no worker answered."""

    def __init__(self) -> None:
        self.count = 0

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        return _Counting(next, self)


class _Counting(OutboundInterceptor):
    def __init__(self, after: OutboundInterceptor, silences: UnansweredQueries) -> None:
        super().__init__(after)
        self._silences = silences

    @override
    async def query_workflow(self, input: QueryWorkflowInput) -> object:
        try:
            return await super().query_workflow(input)
        except RPCError:
            self._silences.count += 1
            raise


async def test_a_client_waits_while_the_worker_of_a_swarm_is_replaced(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    silences = UnansweredQueries()
    config = temporal_local.config()
    config["interceptors"] = [silences]
    client = Client(**config)
    env = DemoEnv(client=client, task_queue=f"replaced-{uuid.uuid4().hex[:12]}", world=world)
    swarm = batch(env, orders(2))

    async def unanswered() -> bool:
        return silences.count > 0

    async with providers_at(world.url):
        async with build_worker(client, task_queue=env.task_queue):
            await swarm.start()
            await swarms.pause(client, swarm.id)
            await until(lambda: _is_idle(swarm))
        going_on = asyncio.create_task(swarm.resume())
        await until(unanswered)
        async with build_worker(client, task_queue=env.task_queue):
            assert await going_on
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


async def test_a_batch_is_run_again_and_retried_although_each_query_times_out_once(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("payments.capture", "decline", times=1)
    swarm = batch(saga_env, orders(2), concurrency=1, stop_after=StopAfter(lines=1))
    await swarm.start()
    await swarm.watch_to_end()
    config = saga_env.client.config()
    config["interceptors"] = [*config["interceptors"], LostQueries()]
    unlucky = replace(swarm, env=replace(saga_env, client=Client(**config)))
    assert await unlucky.start()
    assert [failure.lines for failure in await read_failures(unlucky.env.client, swarm.id)] == [1]
    assert await unlucky.resume(retry=True)
    await swarms.handle_of(saga_env.client, swarm.id).result()
    assert list((await captured_by_saga(saga_env.world)).values()) == [6_700, 6_700]


@dataclass
class LateSignals(Interceptor):
    """A signal reaches Temporal only after another operator has resumed the swarm, and it has ended."""

    swarm: Batch

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        return _Delaying(next, self.swarm)


class _Delaying(OutboundInterceptor):
    def __init__(self, next_interceptor: OutboundInterceptor, swarm: Batch) -> None:
        super().__init__(next_interceptor)
        self._swarm = swarm

    @override
    async def signal_workflow(self, input: SignalWorkflowInput) -> None:
        await self._swarm.resume()
        await swarms.handle_of(self._swarm.env.client, self._swarm.id).result()
        await super().signal_workflow(input)


@pytest.mark.parametrize(("retry", "captured"), [(True, [6_700, 6_700]), (False, [6_700])])
async def test_a_swarm_is_resumed_although_it_ends_just_after_its_status_was_read(
    saga_env: DemoEnv, retry: bool, captured: list[int]
) -> None:
    await saga_env.world.fault("payments.capture", "decline", times=1)
    swarm = batch(saga_env, orders(2), concurrency=1, stop_after=StopAfter(lines=1))
    await swarm.start()
    await swarm.watch_to_end()
    config = saga_env.client.config()
    config["interceptors"] = [*config["interceptors"], LateSignals(swarm)]
    late = replace(swarm, env=replace(saga_env, client=Client(**config)))

    has_lines_left = await late.resume(retry=retry)

    await swarms.handle_of(saga_env.client, swarm.id).result()
    assert has_lines_left is retry
    assert list((await captured_by_saga(saga_env.world)).values()) == captured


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
    state = swarm.state.model_copy(
        update={
            "batch": BatchRef(id=swarm.id, lines=MAX_LINES, pages=refs),
            "next": before,
            "ended": ended,
            "lines_per_run": 1,
            "concurrency": 2,
        }
    )
    await saga_env.client.start_workflow(Swarm.run, state, id=f"{SWARM}{swarm.id}", task_queue=saga_env.task_queue)
    status, seen = await swarm.watch_to_end()

    assert status.states == {Ending.COMMITTED: MAX_LINES - 1, Ending.COMPENSATED: 1}
    assert Counter(one.place for one in seen) == Counter(range(MAX_LINES))
    assert (await saga_env.world.operations()).count("payments.capture") == 2


async def test_a_batch_has_a_limited_number_of_attempts(saga_env: DemoEnv) -> None:
    swarm = batch(saga_env, orders(1))
    ended = EndedAttempts([0] * MAX_ATTEMPTS, [*range(1, MAX_ATTEMPTS + 1)], [Ending.COMPENSATED] * MAX_ATTEMPTS)
    state = swarm.state.model_copy(update={"next": 1, "ended": ended})
    await saga_env.client.execute_workflow(Swarm.run, state, id=f"{SWARM}{swarm.id}", task_queue=saga_env.task_queue)

    with pytest.raises(SwarmConflict, match="would have 300,001 attempts at its lines, but the limit is 300,000"):
        await swarm.resume(retry=True)


async def test_an_unknown_batch_is_reported(saga_env: DemoEnv) -> None:
    with pytest.raises(NoSuchSwarm, match="batch 'nobody' is unknown"):
        await swarms.status(saga_env.client, "nobody")
    with pytest.raises(NoSuchSwarm, match="batch 'nobody' is not running"):
        await swarms.cancel(saga_env.client, "nobody", "why not")


@pytest.mark.parametrize("name", ["recover", "residuals", "swarm", "page"])
def test_a_batch_can_not_have_a_reserved_id(name: str) -> None:
    with pytest.raises(SwarmConflict, match="is reserved"):
        swarms.check_batch_id(name)
