"""The demo's tools without idempotency keys, in a conversation with its graph and its stub."""

import pytest

from countermand import SagaState, TenantScope
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.revocation.client import revoke
from order_desk.agents import desk
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv, Talk

BOTH = "back it up daily and open a ticket: the shop is slow"


@pytest.fixture
async def customer(saga_env: DemoEnv) -> Talk:
    """A customer who has placed an order."""
    talk = saga_env.chat(graph=desk)
    await talk.say("a small environment in eu-west for ada@example.com at ada.example.dev", confirmed=True)
    return talk


async def in_effect(env: DemoEnv) -> list[str]:
    support = (await env.world.state()).support
    return [*support.backups.values(), *(ticket.subject for ticket in support.tickets if ticket.status == "open")]


async def test_a_request_is_revoked_before_its_order(saga_env: DemoEnv, customer: Talk) -> None:
    order = await saga_env.world.active_effects()

    await customer.say(BOTH)
    assert await in_effect(saga_env) == ["daily", "the shop is slow"]

    assert "cancelled: backup schedule (daily); support ticket" in (await customer.say("cancel my order")).text
    assert "Your order stays" in (await customer.say("yes")).text
    assert await saga_env.world.active_effects() == order

    assert "Your order is cancelled" in (await customer.say("cancel my order", confirmed=True)).text
    assert [effect.kind for effect in await saga_env.world.active_effects()] == ["message"]


async def test_a_refused_ticket_restores_the_previous_schedule(saga_env: DemoEnv, customer: Talk) -> None:
    await customer.say("switch to hourly backups")
    await saga_env.world.fault("support.open_ticket", "decline")

    result = await customer.say(BOTH)

    assert result.saga.state is SagaState.COMPENSATED
    assert await in_effect(saga_env) == ["hourly"]
    assert (await saga_env.world.operations()).count("support.set_backups") == 3


async def test_the_probe_finds_a_ticket_whose_answer_was_lost(saga_env: DemoEnv, customer: Talk) -> None:
    await saga_env.world.fault("support.open_ticket", "drop", effect="after")

    result = await customer.say("open a ticket: the shop is slow")

    assert result.saga.state is SagaState.COMMITTED
    assert await in_effect(saga_env) == ["the shop is slow"]


async def test_the_desk_knows_that_an_operator_has_revoked_the_order(saga_env: DemoEnv, customer: Talk) -> None:
    await revoke(
        saga_env.client,
        f"{customer.chat.session}/t1",
        by="grace",
        actor="operator:grace",
        reason="fraud",
        scope=TenantScope(),
    )

    answer = await customer.say("back it up daily")

    assert "You have no environment" in answer.text
    assert await in_effect(saga_env) == []
    assert "was withdrawn" in (await customer.say("where is my order?")).text


async def test_a_small_order_needs_no_approval_after_a_look_up(saga_env: DemoEnv, customer: Talk) -> None:
    (record,) = (await saga_env.world.state()).dns.records
    assert record.values[0] in (await customer.say("look up ada.example.dev")).text

    quoted = await customer.say("a small environment in eu-west for bob@example.com at bob.example.dev")
    await customer.say("yes")

    assert "at bob.example.dev, and the confirmation goes to bob@example.com" in quoted.text
    assert (await saga_env.world.operations()).count("mail.send") == 2


async def test_a_large_order_is_approved_once_before_it_is_charged(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(graph=desk)
    order = "100 large environments in eu-west for ada@example.com at ada.example.dev, ten load balancers"
    turn = await talk.begin(order, confirmed=True)
    (request,) = await wait_for_approvals(saga_env.client.get_workflow_handle(turn.saga_id))
    assert (str(request.cost), await saga_env.world.operations()) == ("50,080.00 USD", ["inventory.reserve"])

    await decide_approval(saga_env.client, request.id, granted=True, by="grace")

    await talk.chat.result(turn)
    assert (await saga_env.world.operations())[-2:] == ["payments.capture", "mail.send"]
