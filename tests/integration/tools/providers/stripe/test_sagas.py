"""Sagas on the world's Stripe: nothing remains after a rollback, and strays are found."""

import pytest

from countermand import SagaState
from countermand.operations import settled
from countermand.saga.model.toolset import Toolset
from countermand.saga.recovery.reconcile import DiscrepancyKind, reconcile
from countermand.testing import InjectedFault
from countermand.tools.providers.stripe.tools import HoldCardPayment, hold_card_payment
from order_desk.testing import WorldUnderTest
from tests.support.keys import step_context
from tests.support.plans import PlannedStep
from tests.support.sagas.env import DemoEnv
from tests.support.served_tools import check_plan, served

HOLD = PlannedStep(
    tool="hold_card_payment",
    args={"amount": {"amount": 18_500, "currency": "usd"}, "payment_method": "pm_card_visa"},
)
CAPTURE = PlannedStep(tool="capture_card_payment", results={"payment_id": (1, "payment_id")})


async def test_reconcile_finds_the_payments_that_no_saga_keeps(isolated_env: DemoEnv, real_tools: Toolset) -> None:
    async with served(isolated_env.client, isolated_env.world, real_tools) as env:
        kept, stray = await env.run_plan(HOLD, CAPTURE), step_context("stray")
        held = await hold_card_payment.declaration.forward(stray, HoldCardPayment.model_validate(HOLD.args))
        findings = (await reconcile(env.client)).findings

    assert kept.state is SagaState.COMMITTED
    assert [
        (finding.kind, finding.id, finding.amount) for finding in findings if finding.tool.endswith("_card_payment")
    ] == [(DiscrepancyKind.ORPHAN, held.payment_id, 18_500)]


@pytest.mark.nightly
async def test_a_saga_is_not_compensated_before_the_hold_of_a_server_error_has_shown(saga_env: DemoEnv) -> None:
    world = saga_env.world
    await world.fault("stripe.create_payment_intent", "http_500", effect="after", nth=1)
    await world.fault("stripe.list_payment_intents", "stale", delay_s=3600)
    report = await saga_env.run_plan(HOLD)
    assert (report.state, len(await world.active_effects())) == (SagaState.COMPENSATING, 1)

    await world.clear_faults()

    assert (await settled(saga_env.client, report)).state is SagaState.COMPENSATED
    assert await world.active_effects() == []


@pytest.mark.nightly
async def test_a_payment_is_undone_wherever_its_saga_fails(world: WorldUnderTest, full: bool) -> None:
    faults = [*InjectedFault] if full else [InjectedFault.LOST_RESPONSE, InjectedFault.FAILING_UNDO]

    report = await check_plan(world, HOLD, CAPTURE, faults=faults)

    assert report.summary == f"0 failed, {16 if full else 5} passed"
