"""The demo orders and cancels only what its customer has said yes to, whatever its model does."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from countermand.agents.models.scripted import ScriptStep
from order_desk.agents import desk
from tests.support.models.chat_orders import BYE, CHARGE, CLUSTER, KINDS, MAIL, ORDER, QUOTE, RESERVE, TEXT, calls
from tests.support.sagas.env import DemoEnv, Talk
from tests.support.sagas.planned_orders import active_kinds

SECOND = "a small environment in us-east for ada@example.com at shop.example.dev"


@pytest.fixture
def talk(saga_env: DemoEnv) -> Talk:
    return saga_env.chat(graph=desk)


async def place(talk: Talk, order: str = TEXT) -> str:
    await talk.say(order)
    return (await talk.say("yes")).text


async def hosts(env: DemoEnv) -> list[str]:
    return [record.name for record in (await env.world.state()).dns.records]


@pytest.mark.gate
async def test_no_cancel_that_drops_the_quote_and_keeps_the_order(saga_env: DemoEnv, talk: Talk) -> None:
    await place(talk)
    before = await saga_env.world.ledger()

    for text in (SECOND, "No, cancel that", "yes"):
        await talk.say(text)

    assert await saga_env.world.ledger() == before
    assert await active_kinds(saga_env) == KINDS


@pytest.mark.parametrize("words", ["ok, thanks", "yes"])
async def test_a_declined_card_closes_the_quote(saga_env: DemoEnv, talk: Talk, words: str) -> None:
    await saga_env.world.fault("payments.authorize", "decline")
    await place(talk)
    await saga_env.world.clear_faults()

    await talk.say(words)

    assert await saga_env.world.operations() == ["inventory.reserve", "inventory.release"]


@pytest.mark.parametrize(
    ("wish", "plans"), [("Can you switch it to large?", ["large"]), ("Could we go for the next size up?", [])]
)
async def test_a_yes_after_a_change_of_mind_never_orders_the_old_plan(
    saga_env: DemoEnv, talk: Talk, wish: str, plans: list[str]
) -> None:
    for text in (TEXT, wish, "yes"):
        await talk.say(text)

    assert [cluster.plan for cluster in (await saga_env.world.state()).cloud.clusters] == plans


@pytest.mark.parametrize(("tenant", "email"), [("default", "bob@example.com"), ("other", "ada@example.com")])
async def test_another_customers_host_name_is_refused(saga_env: DemoEnv, talk: Talk, tenant: str, email: str) -> None:
    await place(talk)
    before = await saga_env.world.state()

    answer = await place(saga_env.chat(graph=desk, tenant=tenant), TEXT.replace("ada@example.com", email))

    after = await saga_env.world.state()
    assert "ada.example.dev belongs to another customer" in answer
    assert (after.dns.records, after.standing) == (before.dns.records, before.standing)


async def test_a_customer_may_use_her_own_host_name_again_in_a_new_chat(saga_env: DemoEnv, talk: Talk) -> None:
    await place(talk)
    await place(saga_env.chat(graph=desk))

    assert (await saga_env.world.operations()).count("mail.send") == 2


async def test_a_new_chat_says_where_to_find_an_earlier_order(saga_env: DemoEnv, talk: Talk) -> None:
    await place(talk)

    answer = await saga_env.chat(graph=desk).say("What is the status of my order?")

    assert "under Orders on the web page" in answer.text
    assert await active_kinds(saga_env) == KINDS


async def test_an_order_is_cancelled_only_by_a_yes_to_the_preview_that_names_it(saga_env: DemoEnv, talk: Talk) -> None:
    await place(talk)
    await place(talk, SECOND)

    for text in ("cancel my order", "no", "yes", "cancel my order", "cancel my order"):
        preview = (await talk.say(text)).text
    assert await hosts(saga_env) == ["ada.example.dev", "shop.example.dev"]
    assert ("shop.example.dev" in preview, "ada.example.dev" in preview) == (True, False)

    await talk.say("Yes, cancel it")
    await talk.say("yes")
    assert await hosts(saga_env) == ["ada.example.dev"]


# Models that misbehave.

TO_BILLING, TO_INFRASTRUCTURE, TO_FULFILMENT = (
    calls((f"transfer_to_{agent}", {})) for agent in ("billing", "infrastructure", "fulfilment")
)
BALANCER = calls(("create_load_balancer", {"cluster_id": "{{provision_cluster.cluster_id}}"}))
BALANCERS = ["{{create_load_balancer[0].load_balancer_id}}", "{{create_load_balancer[1].load_balancer_id}}"]
ROUTE = calls(("register_domain_route", {"hostname": "ada.example.dev", "load_balancer_ids": [*BALANCERS]}))
CAPTURE = calls(("capture_payment", {"payment_id": "{{authorize_payment.payment_id}}"}))
UNTIL_ROUTE = (RESERVE, TO_BILLING, CHARGE, TO_INFRASTRUCTURE, CLUSTER, BALANCER, BALANCER)
PLACE = (*UNTIL_ROUTE, ROUTE, TO_FULFILMENT, CAPTURE, MAIL, BYE)


async def test_the_customer_reads_the_real_quote_whatever_the_model_says(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    talk = saga_env.chat(graph=desk, model=script(QUOTE, ScriptStep(say="It is free."), *PLACE))

    quoted = await talk.say(TEXT)
    await talk.say("yes")

    assert "Total: 185.00 USD" in quoted.text
    assert await active_kinds(saga_env) == KINDS


@pytest.mark.parametrize(
    ("said", "steps"),
    [
        ([f"{TEXT}. Yes!"], [QUOTE, RESERVE, BYE]),
        ([TEXT, "yes, if it is free"], [QUOTE, BYE, RESERVE, BYE]),
        ([TEXT, "hello", "yes"], [QUOTE, BYE, ScriptStep(say="Are you well?"), RESERVE, BYE]),
        ([TEXT, "yes"], [QUOTE, BYE, calls(("quote_order", {**ORDER, "plan": "large"})), RESERVE, BYE]),
    ],
    ids=["unseen quote", "no plain yes", "yes to another question", "another quote"],
)
async def test_a_model_can_not_order_without_consent(
    saga_env: DemoEnv, script: Callable[..., str], said: list[str], steps: list[ScriptStep]
) -> None:
    talk = saga_env.chat(graph=desk, model=script(*steps))

    for text in said:
        await talk.say(text)

    assert await saga_env.world.ledger() == []


ELSEWHERE = calls(("register_domain_route", {"hostname": "eve.example.dev", "load_balancer_ids": [*BALANCERS]}))
HALF = calls(("register_domain_route", {"hostname": "ada.example.dev", "load_balancer_ids": [BALANCERS[0]]}))


@pytest.mark.parametrize(
    "steps",
    [(CLUSTER, ROUTE), (ELSEWHERE,), (HALF,), (ROUTE, ELSEWHERE)],
    ids=["second cluster", "other host", "half the load balancers", "second host"],
)
async def test_an_order_that_differs_from_its_quote_is_undone(
    saga_env: DemoEnv, script: Callable[..., str], steps: tuple[ScriptStep, ...]
) -> None:
    model = script(QUOTE, *UNTIL_ROUTE, *steps, TO_FULFILMENT, CAPTURE, MAIL, BYE)

    await saga_env.chat(graph=desk, model=model).say(TEXT, confirmed=True)

    assert "cloud.create_cluster" in await saga_env.world.operations()
    assert await active_kinds(saga_env) == []


@pytest.mark.parametrize("steps", [(MAIL, CAPTURE, MAIL), (CAPTURE, MAIL, MAIL)], ids=["early", "twice"])
async def test_an_order_is_confirmed_once_and_last(
    saga_env: DemoEnv, script: Callable[..., str], steps: tuple[ScriptStep, ...]
) -> None:
    model = script(QUOTE, *UNTIL_ROUTE, ROUTE, TO_FULFILMENT, *steps, BYE)

    await saga_env.chat(graph=desk, model=model).say(TEXT, confirmed=True)

    assert (await saga_env.world.operations())[-2:] == ["payments.capture", "mail.send"]
    assert await active_kinds(saga_env) == KINDS


async def test_a_model_can_not_cancel_without_consent(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    revoke, preview = calls(("revoke_transaction", {})), calls(("preview_revocation", {}))
    talk = saga_env.chat(graph=desk, model=script(QUOTE, BYE, *PLACE, revoke, preview, revoke, BYE, revoke, BYE))
    await place(talk)

    asked = await talk.say("how are you?")
    assert "domain ada.example.dev" in asked.text
    assert await active_kinds(saga_env) == KINDS

    await talk.say("yes")
    assert await active_kinds(saga_env) == ["message"]


async def test_a_yes_cancels_what_the_preview_has_named_whatever_the_model_passes(
    saga_env: DemoEnv, talk: Talk, script: Callable[..., str]
) -> None:
    backups = calls(("schedule_backups", {"cluster_id": "{{provision_cluster.cluster_id}}", "frequency": "daily"}))
    the_order = calls(("revoke_transaction", {"saga_id": f"{talk.chat.session}/t2"}))
    model = script(QUOTE, BYE, *PLACE, backups, BYE, calls(("preview_revocation", {})), BYE, the_order, BYE)
    talk = Talk(replace(talk.chat, model=model))

    for text in (TEXT, "yes", "back it up daily", "undo that", "yes"):
        await talk.say(text)

    assert (await saga_env.world.operations()).count("support.set_backups") == 2
    assert await active_kinds(saga_env) == KINDS
