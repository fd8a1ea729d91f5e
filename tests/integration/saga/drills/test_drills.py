"""Drills prove undos by the provider's own records, and never call an undo proven that did nothing."""

import dataclasses

from countermand.saga.drills.plan import drill_of
from countermand.saga.drills.proofs import last_proofs, run_drills
from countermand.saga.drills.workflows import UndoDrill
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import StepContext, Undone
from countermand.saga.model.workflow_ids import RECOVER
from countermand.saga.recovery.recover import recover
from countermand.saga.recovery.workflows.recovery import RecoverySaga
from countermand.testing.env import replay_all
from countermand.testing.waiting import until
from order_desk.inventory import Reservation, ReserveStock, reserve_stock
from order_desk.pack import DEMO
from order_desk.payments import authorize_payment, capture_payment
from order_desk.testing import DemoEnv

UNDOABLE = [tool for tool in DEMO.values() if tool.undo is not None]


async def _reserve(call: StepContext, args: ReserveStock) -> Reservation:
    return await reserve_stock.forward(call, args)


async def _claim(call: StepContext, args: ReserveStock, result: Reservation | None) -> Undone:
    return Undone(effective=True, detail=f"{call.key} {args} {result}")


HOLLOW = dataclasses.replace(
    reserve_stock, name="hollow_reserve", forward=_reserve, undo=_claim, undo_name="hollow_release", list_effects=None
)
SERVED = Toolset(HOLLOW)


async def test_the_undo_of_every_demo_tool_is_proven(isolated_env: DemoEnv) -> None:
    client, world = isolated_env.client, isolated_env.world
    before = await world.snapshot()

    drilled = await run_drills(client, UNDOABLE, isolated_env.options, task_queue=isolated_env.task_queue)
    proofs = await last_proofs(client, UNDOABLE, drilled)

    assert [(one.tool, one.problem) for one in drilled] == [(tool.name, "") for tool in UNDOABLE]
    undone = {effect.key for effect in await world.effects() if effect.direction == "undo"}
    assert all(any((key or "").startswith(one.saga_id) for key in undone) for one in drilled)
    assert await world.snapshot() == before
    assert [proof.tool for proof in proofs if not proof.outdated] == [tool.name for tool in UNDOABLE]
    await replay_all(client, isolated_env.task_queue)


async def test_a_drill_reports_why_an_undo_is_not_proven(isolated_env: DemoEnv) -> None:
    on_a_declined_card = dataclasses.replace(
        authorize_payment, canary={**(authorize_payment.canary or {}), "card_token": "tok_decline"}
    )
    tools = [HOLLOW, on_a_declined_card, reserve_stock]

    drilled = await run_drills(isolated_env.client, tools, isolated_env.options, task_queue=isolated_env.task_queue)
    proofs = await last_proofs(isolated_env.client, tools, drilled)

    hollow, refused, proven = (one.problem for one in drilled)
    assert hollow == "the probe returned landed after the undo"
    assert "declined" in refused
    assert proven == ""
    assert [proof.outdated for proof in proofs] == [True, True, False]


async def test_a_drill_that_is_terminated_is_undone_by_its_recovery(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("payments.capture", "hang", effect="after")
    plan = drill_of(capture_payment, saga_env.options)
    drill = await saga_env.client.start_workflow(
        UndoDrill.run, plan, id=saga_env.new_id("drill"), task_queue=saga_env.task_queue
    )
    await until(lambda: saga_env.world.fired(fault))
    await drill.terminate("by mistake")
    await saga_env.world.clear_faults()

    assert await recover(saga_env.client, drill.id)

    report = await saga_env.client.get_workflow_handle_for(RecoverySaga.run, f"{RECOVER}{drill.id}").result()
    assert [step.tool for step in report.steps if step.undo_no] == ["authorize_payment", "capture_payment"]
    assert await saga_env.world.active_effects() == []
