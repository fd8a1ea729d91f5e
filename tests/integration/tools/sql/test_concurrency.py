"""No saga makes another irreversible: it waits for the other's rows, and counters need no lock."""

import asyncio

import pytest

from countermand import PlannedStep, SagaState
from countermand.operations import ResidualAction, ResidualDecision, decide, revoke
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from tests.support.providers.pauses import REFUSED, Handle, paused_after
from tests.support.sagas.env import SagaEnv
from tests.support.sql.bank import SCHEMA, TOOLS, step
from tests.support.sql.calls import OtherProgram

SERVED = TOOLS


@pytest.fixture
def bank(other: OtherProgram) -> OtherProgram:
    other.run(SCHEMA)
    other.run("INSERT INTO accounts VALUES (1, 100), (2, 100)")
    return other


def balances(bank: OtherProgram) -> list[int]:
    return bank.column("SELECT balance FROM accounts ORDER BY id")


async def waiting(env: SagaEnv, bank: OtherProgram, call: PlannedStep) -> Handle:
    saga = await env.start_plan(call)

    async def is_queued() -> bool:
        return saga.id in bank.column("SELECT saga_id FROM countermand_waits")

    await until(is_queued)
    return saga


@pytest.mark.parametrize("tool", ["add_amount", "update_balance"])
async def test_a_batch_on_one_row_leaves_exactly_its_committed_sales(
    saga_env: SagaEnv, bank: OtherProgram, tool: str, full: bool
) -> None:
    fails = [no % 3 == 2 for no in range(20 if full else 6)]

    reports = await asyncio.gather(*(saga_env.run_plan(step(tool, 1, -1), *[REFUSED] * fail) for fail in fails))

    assert [report.state for report in reports] == ["compensated" if fail else "committed" for fail in fails]
    assert balances(bank) == [100 - fails.count(False), 100]


@pytest.mark.parametrize(("fails", "left"), [(False, 5), (True, 10)])
async def test_an_open_sagas_credit_is_not_spent_before_it_commits(
    saga_env: SagaEnv, bank: OtherProgram, fails: bool, left: int
) -> None:
    credit, pause = await paused_after(saga_env, step("add_amount", 1, 50))
    assert (await saga_env.run_plan(step("add_amount", 1, -90))).state is SagaState.COMMITTED
    debit = await waiting(saga_env, bank, step("add_amount", 1, -55))

    pause.end(fails=fails)

    assert {(await saga.result()).state for saga in (credit, debit)} == {"compensated" if fails else "committed"}
    assert balances(bank) == [left, 100]


async def test_no_row_refers_to_one_that_may_be_undone(saga_env: SagaEnv, bank: OtherProgram) -> None:
    opening, pause = await paused_after(saga_env, step("insert_account", 3))
    card = await waiting(saga_env, bank, step("insert_card", 3))

    pause.end(fails=True)

    assert {(await saga.result()).state for saga in (opening, card)} == {SagaState.COMPENSATED}
    assert balances(bank) == [100, 100]


async def test_a_value_that_left_a_partial_index_on_an_expression_stays_reserved(
    saga_env: SagaEnv, bank: OtherProgram
) -> None:
    bank.run("""ALTER TABLE accounts ADD email text DEFAULT 'ADA';
        UPDATE accounts SET email = CASE id WHEN 1 THEN 'ada' END;
        CREATE UNIQUE INDEX active ON accounts (lower(email)) WHERE balance > 0""")
    closing, pause = await paused_after(saga_env, step("update_balance", 1, -100))
    opening = await waiting(saga_env, bank, step("insert_account", 3, 5))

    pause.end(fails=True)

    assert {(await saga.result()).state for saga in (closing, opening)} == {SagaState.COMPENSATED}
    assert balances(bank) == [100, 100]


async def test_waiters_are_served_in_order_after_a_recovery(saga_env: SagaEnv, bank: OtherProgram) -> None:
    holder, pause = await paused_after(saga_env, step("update_balance", 1, 7))
    await holder.terminate()
    pause.end()
    # In any other order, a balance would be negative or too large.
    waiters = [await waiting(saga_env, bank, step("update_balance", 1, amount)) for amount in (9900, -10000, 9999)]

    await recover(saga_env.client, holder.id)

    assert {(await saga.result()).state for saga in waiters} == {SagaState.COMMITTED}
    assert balances(bank) == [9999, 100]


async def test_a_deadlock_has_one_loser(saga_env: SagaEnv, bank: OtherProgram) -> None:
    sagas = [
        await paused_after(saga_env, step("update_balance", no, -1), step("update_balance", 3 - no, 1)) for no in (1, 2)
    ]

    for _, pause in sagas:
        pause.end()

    (cause,) = [report.cause for saga, _ in sagas if (report := await saga.result()).cause]
    assert "which waits for this one" in cause.message
    assert sorted(balances(bank)) == [99, 101]


async def test_a_call_does_not_wait_for_a_later_one_that_queued_first(saga_env: SagaEnv, bank: OtherProgram) -> None:
    """The later one will find it ahead in the queue, and they would wait for each other."""
    await saga_env.run_plan(step("update_balance", 1, -1))
    bank.run(
        "INSERT INTO countermand_waits (step_key, saga_id, resource, shared, waits_for, since, until) "
        "SELECT 'later:1', 'later', resource, shared, '[]', 1e10, 1e10 FROM countermand_marks"
    )

    await saga_env.run_plan(step("update_balance", 1, -1))

    assert balances(bank) == [98, 100]


async def test_a_residual_keeps_its_row_until_it_is_decided(saga_env: SagaEnv, bank: OtherProgram) -> None:
    holder, pause = await paused_after(saga_env, step("update_balance", 1, 7))
    bank.run("UPDATE accounts SET balance = 50")
    pause.end(fails=True)
    assert (await holder.result()).state is SagaState.NEEDS_ATTENTION

    cause = (await saga_env.run_plan(step("set_balance_now", 1))).cause
    assert cause is not None
    assert "busy: accounts 1 is still in use by another saga" in cause.message

    await decide(
        saga_env.client,
        holder.id,
        ResidualDecision(step_no=1, choice=ResidualAction.DONE_BY_HAND, by="test", reason="removed"),
    )
    await saga_env.run_plan(step("update_balance", 1, 1))
    assert balances(bank) == [51, 50]


async def test_a_revocation_waits_for_an_open_saga(saga_env: SagaEnv, bank: OtherProgram) -> None:
    first = await saga_env.run_plan(step("update_balance", 1, 7))
    _, pause = await paused_after(saga_env, step("update_balance", 1, 1))
    revoking = asyncio.create_task(revoke(saga_env.client, first.id, by="test", actor="operator:test", reason="test"))
    await until(lambda: asyncio.to_thread(bank.column, "SELECT saga_id FROM countermand_waits"))

    pause.end(fails=True)

    assert (await revoking).state is SagaState.COMPENSATED
    assert balances(bank) == [100, 100]
