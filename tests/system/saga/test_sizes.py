"""Payload sizes: whatever a tool produces, its saga ends, and no uncommitted effect remains."""

import asyncio
import itertools
import os
from collections.abc import AsyncGenerator
from datetime import timedelta
from typing import NamedTuple

import pytest
from temporalio.client import Client, WorkflowHandle
from temporalio.worker import Worker

from countermand import SagaReport, SagaState
from countermand.operations import settled
from countermand.payloads.encryption import AesGcmCipher
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.model.reports import CauseKind
from countermand.saga.model.types import CallOutcome
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing.servers import until
from tests.support.keys import is_of_saga, parsed
from tests.support.providers.bulky_tools import STORE, Bulk, BulkPlan, BulkSaga
from tests.support.sagas.resetting import reset, reset_points
from tests.support.sagas.segments import rolled_back
from tests.support.servers.namespaces import new_namespace
from tests.support.toolset import SHARED

KB = 1_000
SIZES = (KB, 100 * KB, 150 * KB, 250 * KB, 300 * KB, 2_200 * KB, 5_000 * KB)
IN_CI = (KB, 150 * KB, 250 * KB, 2_200 * KB)

_CONCURRENCY = 4


class Case(NamedTuple):
    """One saga: ``part`` of its calls has ``size`` bytes, and ``ending`` is how it ends."""

    size: int
    part: str
    ending: str


def _bulk(size: int, part: str) -> Bulk:
    """A call of which one part has that size."""
    return {
        "arguments": Bulk(args=size),
        "result": Bulk(result=size),
        "both": Bulk(args=size, result=size),
        "lost result": Bulk(result=size, trouble="lost"),
        "error": Bulk(error=size, trouble="unavailable"),
        "crash": Bulk(error=size, trouble="crash"),
        "refusal": Bulk(error=size, trouble="refused"),
        "detail": Bulk(detail=size),
    }[part]


PARTS = ("arguments", "result", "both", "lost result", "error", "crash", "refusal", "detail")
ENDINGS = ("commit", "rollback", "revoke", "terminate", "residuals", "reset")


def cases_of(sizes: tuple[int, ...]) -> list[Case]:
    """Every combination of size, part and ending."""
    return [Case(*one) for one in itertools.product(sizes, PARTS, ENDINGS)]


class RunningWorker(NamedTuple):
    """A client and the task queue of its worker."""

    client: Client
    queue: str


@pytest.fixture(params=["encrypted", "clear"])
async def worker(request: pytest.FixtureRequest, temporal_local: Client) -> AsyncGenerator[RunningWorker]:
    """A worker, with and without payload encryption."""
    client = temporal_local
    if request.param == "encrypted":
        # A namespace of its own, since other tests read all sagas of the common one, without the key.
        plain = await new_namespace(temporal_local, retention=timedelta(days=1))
        await register_search_attributes(plain)
        client = await Client.connect(
            temporal_local.service_client.config.target_host,
            namespace=plain.namespace,
            plugins=[CountermandPlugin(SHARED, cipher=AesGcmCipher([os.urandom(32)]))],
        )
    queue = f"sizes-{request.param}-{os.urandom(4).hex()}"
    async with Worker(client, task_queue=queue, workflows=[BulkSaga]):
        yield RunningWorker(client, queue)


async def test_a_saga_ends_whole_whatever_the_size_of_its_payloads(worker: RunningWorker, full: bool) -> None:
    cases = cases_of(SIZES if full else IN_CI)
    kind = worker.queue.split("-")[1]
    if not full:
        # Some in plain text, and others encrypted: together they have every part and every ending.
        cases = cases[49 + 13 * (kind == "encrypted") :: 26]
    slots = asyncio.Semaphore(_CONCURRENCY)

    async def violation(case: Case) -> str | None:
        async with slots:
            try:
                await asyncio.wait_for(_run_case(worker, case), 240)
            except (AssertionError, TimeoutError) as error:
                return f"{case}: {type(error).__name__} {error}"
            return None

    violations = [one for one in await asyncio.gather(*map(violation, cases)) if one is not None]
    print(f"{kind}: {len(cases)} cases, {len(violations)} violations")  # noqa: T201 - the size of the sweep
    assert not violations


async def _run_case(worker: RunningWorker, case: Case) -> None:
    """Run one case; the provider's store shows whether it ended whole."""
    client, bulk = worker.client, _bulk(case.size, case.part)
    stuck = bulk.model_copy(update={"stuck": True, "undo_error": case.size})
    first = stuck if case.ending == "residuals" else bulk
    groups = ((("store_bulk", first),), (("store_bulk", bulk), ("store_bulk", bulk)), (("store_bulk", Bulk()),))
    end = {"terminate": "wait", "reset": "wait", "rollback": "fail", "residuals": "fail"}.get(case.ending, "commit")
    handle = await client.start_workflow(
        BulkSaga.run,
        BulkPlan(groups=groups, end=end),
        id=f"bulk-{os.urandom(6).hex()}",
        task_queue=worker.queue,
    )
    if end == "wait":
        report = await _interrupted(client, handle, case)
    else:
        report = await handle.result()
    if case.ending == "residuals" and report.state is SagaState.COMPENSATING:
        STORE.back.add(handle.id)
        report = await settled(client, report)
    elif case.ending == "revoke" and report.state is SagaState.COMMITTED:
        report = await revoke(client, handle.id, by="test", actor="operator:grace", reason="w" * 1_000)
        assert report.state is SagaState.COMPENSATED
    if report.state is SagaState.COMMITTED:
        assert len(STORE.of(handle.id)) == sum(step.outcome is CallOutcome.DONE for step in report.steps)
    else:
        assert report.state is not SagaState.NEEDS_ATTENTION
        assert STORE.of(handle.id) == []
    undone = [parsed(key).step_no for key in STORE.undo_order if is_of_saga(key, handle.id)]
    assert undone == sorted(undone, reverse=True)
    assert all(count == 1 for key, count in STORE.effects.items() if is_of_saga(key, handle.id))
    assert len(report.model_dump_json()) < 100 * KB
    for step in report.steps[:-1]:
        if step.key in STORE.undone_with:
            # Inline or read from history, an undo gets the call's arguments, and its result if that is known.
            known = bulk.result if step.outcome is CallOutcome.DONE else None
            assert STORE.undone_with[step.key] == (bulk.args, known)


async def _interrupted(client: Client, handle: WorkflowHandle[BulkSaga, SagaReport], case: Case) -> SagaReport:
    """Terminate a saga, or reset and cancel it, once all its steps are done; returns its final report."""

    async def ready() -> bool:
        if (await handle.describe()).close_time is not None:
            return True
        report = await handle.query("countermand.status", result_type=SagaReport)
        return len(report.steps) == 4 and all(step.outcome is not None for step in report.steps)

    await until(ready)
    if (await handle.describe()).close_time is not None:
        return await handle.result()
    if case.ending == "terminate":
        await handle.terminate("an operator")
        await recover(client, handle.id)
        return await rolled_back(client, handle.id)
    points, run_id = await reset_points(client, handle.id)
    await reset(client, handle.id, run_id, points[-1])
    again = client.get_workflow_handle(handle.id, result_type=SagaReport)
    await again.cancel()
    return await again.result()


@pytest.mark.sampled(every=2)
async def test_recovery_undoes_a_saga_of_two_hundred_large_steps(worker: RunningWorker, full: bool) -> None:
    count, size = (200, 60 * KB) if full else (30, 100 * KB)
    groups = tuple((("store_bulk", Bulk(args=size, result=size // 10)),) for _ in range(count))
    saga_id = f"bulk-{os.urandom(6).hex()}"
    client = worker.client
    handle = await client.start_workflow(
        BulkSaga.run, BulkPlan(groups=groups, end="wait"), id=saga_id, task_queue=worker.queue
    )

    async def all_done() -> bool:
        return len(STORE.of(saga_id)) == count

    await until(all_done)
    await handle.terminate("an operator")
    await recover(client, saga_id)
    report = await rolled_back(client, saga_id)

    assert report.state is SagaState.COMPENSATED
    assert STORE.of(saga_id) == []
    mine = [parsed(key).step_no for key in STORE.undo_order if is_of_saga(key, saga_id)]
    assert mine == list(range(count, 0, -1))


@pytest.mark.sampled(every=2)
async def test_large_parallel_calls_stay_below_the_message_limit(worker: RunningWorker) -> None:
    group = tuple(("store_bulk", Bulk(args=250 * KB)) for _ in range(28))
    handle = await worker.client.start_workflow(
        BulkSaga.run,
        BulkPlan(groups=(group,), end="fail"),
        id=f"bulk-{os.urandom(6).hex()}",
        task_queue=worker.queue,
    )

    report = await handle.result()

    assert report.state is SagaState.COMPENSATED
    assert [step.outcome for step in report.steps] == [CallOutcome.DONE] * 28
    assert STORE.of(handle.id) == []


async def test_a_saga_takes_no_step_once_its_history_is_too_large(worker: RunningWorker) -> None:
    groups = tuple((("store_bulk", Bulk(args=250 * KB)),) for _ in range(70))
    handle = await worker.client.start_workflow(
        BulkSaga.run,
        BulkPlan(groups=groups, end="commit"),
        id=f"bulk-{os.urandom(6).hex()}",
        task_queue=worker.queue,
    )

    report = await handle.result()

    assert report.state is SagaState.COMPENSATED
    assert report.cause is not None
    assert report.cause.kind is CauseKind.LIMIT
    assert "the saga is full: its history has 15," in report.cause.message
    assert STORE.of(handle.id) == []
