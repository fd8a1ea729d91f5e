"""The demo's tools without idempotency keys, in a conversation with its graph and its stub."""

import pytest

from countermand import SagaState
from order_desk.agents import desk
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

    assert "Your order stays" in (await customer.say("cancel my order")).text
    assert await saga_env.world.active_effects() == order

    assert "Your order is cancelled" in (await customer.say("cancel my order")).text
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
