"""A workflow with a retry policy does not repeat the saga of an earlier attempt."""

import uuid
from collections.abc import AsyncGenerator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from temporalio import workflow
from temporalio.client import WorkflowFailureError, WorkflowHandle
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from countermand import Call, Countermand, SagaRolledBack, SagaState, ToolRefused, compensable
from countermand.operations import revoke
from countermand.saga import workflow_saga
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.sagas.segments import rolled_back

RESERVED: dict[str, str] = {}
KEYS: list[str] = []


def _release(call: Call) -> None:
    if call.args["item"] == "glue":
        raise ToolRefused("it sticks")
    RESERVED.pop(call.key, None)


@compensable(undo=_release, undo_by="fenced_key", **RAISES)
def reserve_item(item: str, idempotency_key: str) -> dict[str, str]:
    """Reserve an item."""
    if item == "piano":
        raise ToolRefused("no pianos left")
    KEYS.append(idempotency_key)
    RESERVED[idempotency_key] = item
    return {"key": idempotency_key}


@workflow.defn
class RetriedOrder:
    """Each attempt reserves the items of its entry, and all but the last fail afterwards."""

    @workflow.run
    async def run(self, attempts: list[str]) -> list[str]:
        words = attempts[workflow.info().attempt - 1].split()
        results: list[str] = []
        if words:
            with suppress(SagaRolledBack):
                results = await self._order(words)
        if workflow.info().attempt < len(attempts):
            raise ApplicationError("the confirmation can't be written")
        if "again" in words:
            workflow.continue_as_new(["desk hang" if "stall" in words else "lamp"])
        return results

    async def _order(self, words: list[str]) -> list[str]:
        results: list[str] = []
        async with workflow_saga() as saga:
            for word in words:
                if word == "fail":
                    raise ToolRefused("out of stock")
                if word == "hang":
                    await workflow.wait_condition(lambda: False)
                try:
                    results.append((await saga.run(reserve_item, {"item": word})).model_dump_json())
                except ToolRefused as refusal:
                    results.append(str(refusal))
        return [*results, saga.report().state]


@pytest.fixture(scope="module")
async def shop(real_sagas: Countermand) -> AsyncGenerator[Countermand]:
    async with Countermand(reserve_item, name="retried", settings=real_sagas.settings) as shop:
        runner = UnsandboxedWorkflowRunner()
        async with Worker(await shop.client(), task_queue="retried", workflows=[RetriedOrder], workflow_runner=runner):
            yield shop


@pytest.fixture(autouse=True)
def empty_warehouse() -> None:
    RESERVED.clear()
    KEYS.clear()


async def start(shop: Countermand, *attempts: str, **options: Any) -> WorkflowHandle[Any, list[str]]:
    retries = RetryPolicy(initial_interval=timedelta(milliseconds=10))
    options = {"id": uuid.uuid4().hex, "task_queue": "retried", "retry_policy": retries} | options
    return await (await shop.client()).start_workflow("RetriedOrder", [*attempts], **options)


async def test_a_retry_gets_the_committed_results_and_the_saga_can_still_be_revoked(shop: Countermand) -> None:
    items = "lamp piano lamp"
    order = await start(shop, items, "", items, items)

    first, refusal, second, state = await order.result()

    assert [*RESERVED.values()] == ["lamp", "lamp"]
    assert KEYS[0] in first
    assert KEYS[1] in second
    assert (refusal, state) == ("reserve_item: no pianos left", SagaState.COMMITTED)
    report = await shop.areport(order.id)
    assert (report.state, len(report.steps)) == (SagaState.COMMITTED, 3)
    await revoke(await shop.client(), order.id, by="test", actor="user", reason="not needed")
    assert RESERVED == {}


async def test_a_retry_after_a_rollback_has_new_keys(shop: Countermand) -> None:
    await (await start(shop, "lamp fail", "lamp")).result()

    assert len(set(KEYS)) == 2
    assert [*RESERVED] == KEYS[1:]


@pytest.mark.parametrize(("first", "why"), [("lamp", "has no result for this call"), ("glue fail", "has effects")])
async def test_a_retry_that_would_add_to_earlier_effects_fails_for_good(
    shop: Countermand, first: str, why: str
) -> None:
    with pytest.raises(WorkflowFailureError) as failed:
        await (await start(shop, first, "desk")).result()

    assert why in str(failed.value.cause)
    assert [*RESERVED.values()] == first.split()[:1]


async def test_a_continuation_and_a_reused_id_are_new_sagas(shop: Countermand) -> None:
    order = await start(shop, "lamp again", "lamp again")
    await order.result()
    assert [step.key for step in (await shop.areport(order.id)).steps] == KEYS[-1:]
    await (await start(shop, "", "lamp", id=order.id)).result()

    assert [*RESERVED.values()] == ["lamp", "again", "lamp", "lamp"]


async def test_a_continuation_does_not_inherit_the_commit_of_the_run_before_it(shop: Countermand) -> None:
    order = await start(shop, "stall again")

    async def has_desk() -> bool:
        return "desk" in RESERVED.values()

    await until(has_desk)
    await order.terminate()

    assert await recover(await shop.client(), order.id)

    assert (await rolled_back(await shop.client(), order.id)).state is SagaState.COMPENSATED
    assert [*RESERVED.values()] == ["stall", "again"]


async def test_a_retry_waits_for_the_rollback_of_an_attempt_that_has_timed_out(shop: Countermand) -> None:
    order = await start(shop, "lamp hang", *["desk"] * 50, run_timeout=timedelta(seconds=5))

    async def has_ordered_again() -> bool:
        await sweep(await shop.client(), SweepInput(saga_id=order.id))
        return "desk" in RESERVED.values()

    await until(has_ordered_again)
    assert [*RESERVED.values()] == ["desk"]
    await order.terminate()
