"""An undo never overwrites a later change: it leaves the row and reports a residual."""

from collections.abc import Callable

import pytest

from countermand import Countermand, PlannedStep, Policy, SagaReport, SagaState, Team
from countermand.operations import Choice, Decision, decide, revoke
from countermand.testing import SagaEnv, ScriptCall, ScriptStep, until
from countermand.tools import JsonObject
from retail_desk.desk import SHOP
from retail_desk.tools import TOOLS

from .conftest import Shop


def change_street_to(street: str) -> PlannedStep:
    """A step that changes Ada's address."""
    where: JsonObject = {
        "address1": street,
        "address2": "",
        "city": "Dover",
        "state": "DE",
        "country": "USA",
        "zip": "1",
    }
    return PlannedStep(tool="modify_user_address", args={"user_id": "ada_byron_1001", **where})


async def street() -> str:
    """Ada's street in the database."""
    return await SHOP.run(lambda rows: rows.get("users", "ada_byron_1001")["address"]["address1"])


@pytest.mark.usefixtures("small_shop")
async def test_another_saga_waits_until_the_first_is_undone(
    saga_env: SagaEnv, team: Team, script: Callable[..., str]
) -> None:
    needs_approval = team.model_copy(update={"policy": Policy(approvals={"transfer_to_human_agents": "always"})})
    first, second = change_street_to("1 First Street"), change_street_to("2 Second Street")
    saga = await saga_env.start_turn(
        "I am moving, and I want to talk to a person.",
        model=script(
            ScriptStep(calls=(ScriptCall(tool="find_user_id_by_email", args={"email": "ada@example.com"}),)),
            ScriptStep(calls=(ScriptCall(tool=first.tool, args=first.args),)),
            ScriptStep(calls=(ScriptCall(tool="transfer_to_human_agents", args={"summary": "She is moving."}),)),
        ),
        graph=needs_approval.build(Countermand(TOOLS, name="retail")),
    )

    async def waits_for_approval() -> bool:
        return bool((await saga.query("countermand.status", result_type=SagaReport)).approvals)

    await until(waits_for_approval)
    other = await saga_env.start_plan(second)
    await saga.cancel(reason="she hung up")
    result = await saga.result()

    assert (result.saga.state, (await other.result()).state) == (SagaState.COMPENSATED, SagaState.COMMITTED)
    assert await street() == "2 Second Street"


async def test_a_row_that_another_writer_changed_since_is_left(saga_env: SagaEnv, small_shop: Shop) -> None:
    moved = await saga_env.run_plan(change_street_to("1 First Street"))
    small_shop.write("UPDATE users SET address = '{}' WHERE user_id = 'ada_byron_1001'")
    before = await small_shop.snapshot()

    report = await revoke(saga_env.client, moved.id, by="test", actor="operator:test", reason="sent back")

    assert report.state is SagaState.NEEDS_ATTENTION
    assert "was changed since by another program" in report.residuals[0].message
    assert await small_shop.snapshot() == before


async def test_the_residual_can_be_undone_once_the_later_change_is_undone(saga_env: SagaEnv, small_shop: Shop) -> None:
    start = await small_shop.snapshot()
    first, second = [await saga_env.run_plan(change_street_to(name)) for name in ("1 First Street", "2 Second Street")]
    decision = {"by": "test", "actor": "operator:test", "reason": "sent back"}
    left = await revoke(saga_env.client, first.id, **decision)
    assert (left.state, await street()) == (SagaState.NEEDS_ATTENTION, "2 Second Street")

    await revoke(saga_env.client, second.id, **decision)
    assert await street() == "1 First Street"
    decided = await decide(saga_env.client, first.id, Decision(step_no=1, choice=Choice.RETRY, by="test"))

    assert decided.settled
    assert await small_shop.snapshot() == start


async def test_two_writes_to_the_same_row_in_one_saga_are_both_undone(saga_env: SagaEnv, small_shop: Shop) -> None:
    start = await small_shop.snapshot()

    report = await saga_env.run_plan(
        change_street_to("1 First Street"),
        change_street_to("2 Second Street"),
        PlannedStep(tool="get_order_details", args={"order_id": "#W9"}),
    )

    assert report.state is SagaState.COMPENSATED
    assert await small_shop.snapshot() == start
