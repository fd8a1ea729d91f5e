"""3-D Secure, slow captures and slow or failing refunds, with webhooks that are lost, doubled and reordered."""

import hmac
import json
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from types import SimpleNamespace

import httpx2
import pytest
from stripe import PaymentIntent, Refund

from countermand import SagaState, ToolRefused
from countermand.operations import revoke, settled
from countermand.saga.recovery.saga_reader import read_saga
from countermand.servers.web.site import SiteContext
from countermand.tools.providers.stripe import payments
from countermand.tools.providers.stripe.connection import client
from countermand.tools.providers.stripe.tools import (
    CaptureCardPayment,
    HoldCardPayment,
    capture_card_payment,
    hold_card_payment,
)
from order_desk.testing import WorldUnderTest
from tests.support.keys import is_of_saga
from tests.support.plans import PlannedStep
from tests.support.providers.slow_bank import awaited
from tests.support.providers.tool_calls import a_call
from tests.support.sagas.env import DemoEnv
from tests.support.servers import web_servers

site, page_valkey = web_servers.site, web_servers.page_valkey

CAPTURE = PlannedStep(tool="capture_card_payment", results={"payment_id": (1, "payment_id")})
Webhook = Callable[..., Awaitable[int]]


def hold(card: str) -> PlannedStep:
    return PlannedStep(
        tool="hold_card_payment",
        args={"amount": {"amount": 5000, "currency": "usd"}, "payment_method": f"pm_card_{card}"},
    )


async def in_effect(env: DemoEnv) -> list[str]:
    return [effect.kind for effect in await env.world.active_effects()]


@pytest.fixture
async def webhook(site: SiteContext, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Webhook]:
    monkeypatch.setenv("STRIPE_WEBHOOK_SECRET", "whsec_right")

    async def send(subject: PaymentIntent | Refund, signed_with: bytes = b"whsec_right", **claims: str) -> int:
        body, now = json.dumps({"data": {"object": json.loads(str(subject)) | claims}}), int(time.time())
        signature = hmac.new(signed_with, f"{now}.{body}".encode(), "sha256").hexdigest()
        headers = {"stripe-signature": f"t={now},v1={signature}"}
        return (await http.post("/webhooks/stripe", content=body, headers=headers)).status_code

    async with web_servers.serve(site) as url, httpx2.AsyncClient(base_url=url, timeout=60) as http:
        yield send


@pytest.mark.nightly
@pytest.mark.parametrize(("answer", "left"), [("approve", ["charge"]), ("decline", [])])
async def test_only_the_bank_decides_a_challenge(
    saga_env: DemoEnv, webhook: Webhook, answer: str, left: list[str]
) -> None:
    order = await saga_env.start_plan(hold("threeDSecure2Required"), CAPTURE)
    challenge = await awaited(saga_env.client, order.id)
    stale = await client().v1.payment_intents.retrieve_async(challenge.reference)
    assert await webhook(stale, b"whsec_wrong") == 403
    assert await webhook(stale, status="succeeded") == 200
    assert await awaited(saga_env.client, order.id) == challenge

    async with httpx2.AsyncClient() as browser:
        assert "Pay 50.00 USD?" in (await browser.get(challenge.url or "")).text
        await browser.post(challenge.url or "", data={"answer": answer})
    assert [await webhook(stale, status=status) for status in ("canceled", "canceled", "requires_action")] == [200] * 3

    assert (await order.result()).state is (SagaState.COMMITTED if left else SagaState.COMPENSATED)
    assert await in_effect(saga_env) == left


async def test_an_abandoned_challenge_cannot_be_approved_later(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STRIPE_CHALLENGE_MINUTES", "0.01")
    report = await saga_env.run_plan(hold("threeDSecure2Required"), CAPTURE)

    assert report.state is SagaState.COMPENSATED
    assert [payment.status for payment in await client().v1.payment_intents.list_async()] == ["canceled"]


@pytest.mark.parametrize("cancelled", [False, True])
async def test_a_capture_that_is_processing_is_neither_done_nor_undone(saga_env: DemoEnv, *, cancelled: bool) -> None:
    await saga_env.world.seed(captures_held=True)
    order = await saga_env.start_plan(hold("visa"), CAPTURE)
    await awaited(saga_env.client, order.id)
    if cancelled:
        await order.cancel()
        assert (await order.result()).state is SagaState.COMPENSATING
    await saga_env.world.seed(captures_held=False)

    report = await settled(saga_env.client, await order.result())
    assert report.state is (SagaState.COMPENSATED if cancelled else SagaState.COMMITTED)
    assert await in_effect(saga_env) == ([] if cancelled else ["charge"])


@pytest.mark.nightly
async def test_a_refund_is_pending_then_succeeds_then_fails(saga_env: DemoEnv, webhook: Webhook) -> None:
    await saga_env.world.seed(refunds_held=True, refund_delay_s=3600)
    paid = await saga_env.run_plan(hold("refundFail"), CAPTURE)
    report = await revoke(saga_env.client, paid.id, by="test", actor="user", reason="returned")
    assert (report.state, await in_effect(saga_env)) == (SagaState.COMPENSATING, ["charge"])

    await saga_env.world.seed(refunds_held=False)
    assert ((await settled(saga_env.client, report)).state, await in_effect(saga_env)) == (SagaState.COMPENSATED, [])
    (refund,) = await client().v1.refunds.list_async()
    await webhook(refund, status="failed")
    assert (await read_saga(saga_env.client, paid.id)).state is SagaState.COMPENSATED

    await saga_env.world.advance_clock(7200)
    assert [await webhook(refund), await webhook(refund)] == [200, 200]
    saga = await read_saga(saga_env.client, paid.id)
    assert (saga.state, await in_effect(saga_env)) == (SagaState.NEEDS_ATTENTION, ["charge"])
    assert ["pay the customer another way" in residual.message for residual in saga.residuals] == [True]


async def test_an_expired_authorization_is_named(world: WorldUnderTest) -> None:
    held = await hold_card_payment.declaration.forward(a_call(), HoldCardPayment.model_validate(hold("visa").args))
    await world.advance_clock(8 * 86_400)

    with pytest.raises(ToolRefused, match="has expired: hold the amount again"):
        await capture_card_payment.declaration.forward(a_call(), CaptureCardPayment(payment_id=held.payment_id))


async def test_an_old_payment_is_listed_if_its_refund_has_failed(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    await saga_env.world.seed(refund_delay_s=3600)
    await saga_env.run_plan(hold("visa"), CAPTURE)
    paid = await saga_env.run_plan(hold("refundFail"), CAPTURE)
    await revoke(saga_env.client, paid.id, by="test", actor="user", reason="returned")
    await saga_env.world.advance_clock(20 * 86_400)
    monkeypatch.setattr(payments, "time", SimpleNamespace(time=lambda: time.time() + 20 * 86_400))

    assert [(is_of_saga(effect.key, paid.id), effect.amount) for effect in await payments.list_captures()] == [
        (True, 5000)
    ]
