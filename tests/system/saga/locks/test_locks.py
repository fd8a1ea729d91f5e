"""Semantic locks, judged by a provider whose undo writes the old value back, which is only right under a lock."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from dataclasses import replace
from datetime import timedelta

import pytest

from countermand import Call, FrozenModel, SagaState, ToolRefused, Toolset, compensable
from countermand.operations import ResidualAction, ResidualDecision, decide, revoke, settled
from countermand.runtime.worker import build_worker
from countermand.saga.model.reports import LockWait
from countermand.saga.model.types import EffectKind, Principal
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.terminated_saga import recover
from countermand.servers.web.saga_detail import read_view
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.providers import pauses
from tests.support.providers.pauses import REFUSED, Handle, paused_after
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.locks import queue_of
from tests.support.sagas.segments import newest_segment

pages: dict[str, str] = defaultdict(str)


class Text(FrozenModel):
    page: str
    text: str


async def restore_page(call: Call[Text]) -> None:
    if call.args["text"] == "!":
        raise ToolRefused("it stays")
    pages[call.result.page] = call.result.text


@compensable(undo=restore_page, locks="page:{args.page}", **RAISES)
async def append_text(page: str, text: str) -> Text:
    before = Text(page=page, text=pages[page])
    pages[page] += text
    return before


SERVED = Toolset(
    append_text,
    replace(
        append_text.declaration,
        name="engrave",
        effect=EffectKind.IRREVERSIBLE,
        undo=None,
        undo_name=None,
        approval="never",
    ),
    replace(append_text.declaration, name="append_with_a", locks=("page:{args.page}", "page:a")),
    pauses.pause_saga,
)


def append(text: str, page: str = "a", tool: str = "append_text") -> PlannedStep:
    return PlannedStep(tool=tool, args={"page": page, "text": text})


def impatient(env: SagaEnv) -> SagaEnv:
    return replace(env, recovery_timeout=timedelta(milliseconds=1))


@pytest.fixture
async def env(saga_env: SagaEnv) -> AsyncGenerator[SagaEnv]:
    """Afterwards, no page is locked. Other tests share the table, and their calls in doubt keep their locks."""
    pages.clear()
    yield saga_env

    async def pages_are_free() -> bool:
        return not [page for page in "abc" if await queue_of(saga_env.client, f"page:{page}")]

    await until(pages_are_free)


async def waiting(env: SagaEnv, step: PlannedStep, holder: Handle) -> Handle:
    saga = await env.start_plan(step)

    async def names_holder() -> bool:
        on_page = tuple(shown.lock_wait for shown in (await read_view(env.client, saga.id)).steps)
        return (
            on_page
            == (await read_saga(env.client, saga.id)).lock_waits
            == (LockWait(step_no=1, lock="page:a", holder=holder.id, same_user=True),)
        )

    await until(names_holder)
    return saga


async def test_a_batch_leaves_exactly_its_committed_writes(env: SagaEnv, full: bool) -> None:
    letters = "ccf" * (20 if full else 3)

    reports = await asyncio.gather(*(env.run_plan(append(one), *[REFUSED] * (one == "f")) for one in letters))

    # First, because a lost write is worse than a saga that an overloaded machine has refused as busy.
    assert pages["a"] == "c" * sum(report.state is SagaState.COMMITTED for report in reports)
    assert pages["a"] == letters.replace("f", "")


async def test_waiters_of_any_queue_are_served_in_order_after_a_recovery(env: SagaEnv) -> None:
    holder, pause = await paused_after(env, append("x"))
    await holder.terminate()
    pause.end()
    elsewhere = replace(env, task_queue=f"{env.task_queue}-other")
    async with build_worker(env.client, task_queue=elsewhere.task_queue):
        first, gone, last = [
            await waiting(at, append(text), holder) for at, text in [(elsewhere, "1"), (env, "2"), (env, "3")]
        ]
        await gone.terminate()

        await recover(env.client, holder.id)

        await asyncio.gather(first.result(), last.result())
    assert pages["a"] == "13"


async def test_a_waiter_without_a_worker_keeps_its_position_only_until_its_timeout(env: SagaEnv) -> None:
    holder, pause = await paused_after(env, append("1"))
    elsewhere = replace(env, task_queue=f"{env.task_queue}-gone", recovery_timeout=timedelta(seconds=10))
    async with build_worker(env.client, task_queue=elsewhere.task_queue):
        await waiting(elsewhere, append("2"), holder)
    pause.end()

    await env.run_plan(append("3"))

    assert pages["a"] == "13"


async def test_the_page_does_not_name_another_users_saga(env: SagaEnv) -> None:
    holder, pause = await paused_after(env, append("x"))
    plan = Plan(steps=(append("y"),), principal=Principal(user="eve"), options=env.options)
    saga = await env.client.start_workflow(PlannedSaga.run, plan, id=env.new_id(), task_queue=env.task_queue)

    async def shows_wait() -> bool:
        view = await read_view(env.client, saga.id)
        assert holder.id not in view.model_dump_json()
        return any(step.lock_wait for step in view.steps)

    await until(shows_wait)
    pause.end()
    await saga.result()


@pytest.mark.parametrize("cycle", ["ab", "abc"])
async def test_a_deadlock_has_one_loser(env: SagaEnv, cycle: str) -> None:
    pairs = list(zip(cycle, cycle[1:] + cycle[0], strict=True))
    sagas = [await paused_after(env, append(own, own), append(own, other)) for own, other in pairs]

    for _, pause in sagas:
        pause.end()

    causes = {own: (await saga.result()).cause for own, (saga, _) in zip(cycle, sagas, strict=True)}
    ((loser, cause),) = [(own, cause) for own, cause in causes.items() if cause]
    assert "which waits for this one" in cause.message
    assert [pages[other] for _, other in pairs] == [(other + own).replace(loser, "") for own, other in pairs]


async def test_a_call_that_lacks_one_of_its_locks_keeps_none(env: SagaEnv) -> None:
    _, pause = await paused_after(env, append("1", "b"))

    refused = await impatient(env).run_plan(append("2", "b", "append_with_a"))
    await env.run_plan(append("3"))

    assert (refused.state, pages) == (SagaState.COMPENSATED, {"a": "3", "b": "1"})
    pause.end()


async def test_a_residual_keeps_its_lock_until_it_is_decided(env: SagaEnv) -> None:
    holder = await env.run_plan(append("!"), REFUSED)

    cause = (await impatient(env).run_plan(append("x"))).cause
    await decide(
        env.client, holder.id, ResidualDecision(step_no=1, choice=ResidualAction.GIVE_UP, by="test", reason="fine")
    )
    await env.run_plan((append("y"), append("z")))

    assert cause is not None
    assert "busy: page:a is still in use by another saga" in cause.message
    assert pages["a"] == "!yz"


async def test_a_revocation_takes_the_lock_again(env: SagaEnv) -> None:
    committed = await env.run_plan(append("1"))
    _, pause = await paused_after(env, append("2"))

    report = await revoke(env.client, committed.id, by="test", actor="operator:test", reason="test")
    assert (report.state, pages["a"]) == (SagaState.COMPENSATING, "12")
    pause.end(fails=True)

    assert ((await settled(env.client, report)).state, pages["a"]) == (SagaState.COMPENSATED, "")


async def test_a_saga_goes_ahead_of_a_revocation_that_waits_for_it(env: SagaEnv) -> None:
    committed = await env.run_plan(append("1"), append("1", "b"))
    holder, holds_a = await paused_after(env, append("2"))
    other, holds_b = await paused_after(env, append("3", "b"), append("3"), REFUSED)

    async def is_queue(*workflow_ids: str) -> bool:
        return (await queue_of(env.client, "page:a")) == [*workflow_ids]

    report = await revoke(env.client, committed.id, by="test", actor="operator:test", reason="test")
    revocation = await newest_segment(env.client, committed.id)
    await until(lambda: is_queue(holder.id, revocation.id))
    holds_b.end()
    await until(lambda: is_queue(holder.id, other.id, revocation.id))
    holds_a.end(fails=True)
    cause = (await other.result()).cause

    assert ((await settled(env.client, report)).state, pages) == (SagaState.COMPENSATED, {"a": "", "b": ""})
    assert cause is not None
    assert cause.step_no == 4


@pytest.mark.parametrize("tool", ["append_text", "engrave"])
async def test_a_cancelled_waiter_makes_no_call(env: SagaEnv, tool: str) -> None:
    holder, pause = await paused_after(env, append("1"))
    waiter = await waiting(env, append("2", tool=tool), holder)

    await waiter.cancel()

    assert (await waiter.result()).state is SagaState.COMPENSATED
    pause.end()
    await holder.result()
    assert pages["a"] == "1"
