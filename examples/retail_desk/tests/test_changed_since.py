"""An undo never overwrites a later change: it leaves the row and reports a residual."""

import asyncio
from collections.abc import Callable

import pytest

from countermand import Countermand, Plan, PlannedStep, Policy, SagaReport, SagaState, Team
from countermand.operations import ResidualAction, ResidualDecision, decide
from countermand.saga import PlannedSaga
from countermand.testing import ScriptCall, ScriptStep, until
from countermand.tools import JsonObject
from retail_desk.desk import SHOP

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


async def run_steps(sagas: Countermand, *steps: PlannedStep) -> SagaReport:
    """Run the steps as one saga. The test chooses their ids, so no customer has to be identified first."""
    return await sagas.arun_plan(Plan(steps=steps, policy=Policy(check_ownership=False)))


async def street() -> str:
    """Ada's street in the database."""
    return await SHOP.run(lambda rows: rows.get("users", "ada_byron_1001")["address"]["address1"])


@pytest.mark.usefixtures("small_shop")
async def test_another_saga_waits_until_the_first_is_undone(
    sagas: Countermand, team: Team, script: Callable[..., str]
) -> None:
    needs_approval = team.model_copy(update={"policy": Policy(approvals={"transfer_to_human_agents": "always"})})
    first, second = change_street_to("1 First Street"), change_street_to("2 Second Street")
    model = script(
        ScriptStep(calls=(ScriptCall(tool="find_user_id_by_email", args={"email": "ada@example.com"}),)),
        ScriptStep(calls=(ScriptCall(tool=first.tool, args=first.args),)),
        ScriptStep(calls=(ScriptCall(tool="transfer_to_human_agents", args={"summary": "She is moving."}),)),
    )
    chat = sagas.chat(sagas.serve(needs_approval.build(sagas), name="desk"), model=model, session="moving")
    turn = asyncio.create_task(chat.asay("I am moving, and I want to talk to a person.", confirmed=True))

    async def waits_for_approval() -> bool:
        return await street() == "1 First Street" and bool((await sagas.areport("moving/t1")).approvals)

    await until(waits_for_approval)
    client = await sagas.client()
    plan = Plan(steps=(second,), policy=Policy(check_ownership=False))
    other = await client.start_workflow(PlannedSaga.run, plan, id="other", task_queue=sagas.task_queue)
    await client.get_workflow_handle("moving/t1").cancel(reason="she hung up")
    result = await turn

    assert (result.saga.state, (await other.result()).state) == (SagaState.COMPENSATED, SagaState.COMMITTED)
    assert await street() == "2 Second Street"


async def test_a_row_that_another_writer_changed_since_is_left(sagas: Countermand, small_shop: Shop) -> None:
    moved = await run_steps(sagas, change_street_to("1 First Street"))
    small_shop.write("UPDATE users SET address = '{}' WHERE user_id = 'ada_byron_1001'")
    before = await small_shop.snapshot()

    report = await sagas.arevoke(moved.id, by="test", reason="sent back", despite_conflicts=True)

    assert report.state is SagaState.NEEDS_ATTENTION
    assert "was changed since by another program" in report.residuals[0].message
    assert await small_shop.snapshot() == before


async def test_the_residual_can_be_undone_once_the_later_change_is_undone(sagas: Countermand, small_shop: Shop) -> None:
    start = await small_shop.snapshot()
    first, second = [await run_steps(sagas, change_street_to(name)) for name in ("1 First Street", "2 Second Street")]
    left = await sagas.arevoke(first.id, by="test", reason="sent back", despite_conflicts=True)
    assert (left.state, await street()) == (SagaState.NEEDS_ATTENTION, "2 Second Street")

    await sagas.arevoke(second.id, by="test", reason="sent back")
    assert await street() == "1 First Street"
    decided = await decide(
        await sagas.client(), first.id, ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="test")
    )

    assert decided.settled
    assert await small_shop.snapshot() == start


async def test_two_writes_to_the_same_row_in_one_saga_are_both_undone(sagas: Countermand, small_shop: Shop) -> None:
    start = await small_shop.snapshot()

    report = await run_steps(
        sagas,
        change_street_to("1 First Street"),
        change_street_to("2 Second Street"),
        PlannedStep(tool="get_order_details", args={"order_id": "#W9"}),
    )

    assert report.state is SagaState.COMPENSATED
    assert await small_shop.snapshot() == start
