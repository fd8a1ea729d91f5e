"""A turn whose model calls have used up a budget waits for a person, who allows it once more or ends the turn.

The local provider reports 60 tokens for every call.
"""

import asyncio
from collections.abc import AsyncGenerator
from datetime import timedelta
from decimal import Decimal

import pytest

from countermand import Policy, SagaState
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.team.team import Team
from countermand.saga import CauseKind
from countermand.saga.model.model_budgets import Budget, BudgetUsage, ModelBudgets
from countermand.saga.model.policy import Money
from countermand.saga.policy.approvals import decide_approval
from tests.support.model_server import Provider, serve_provider
from tests.support.models.chat_orders import KINDS, TEXT
from tests.support.models.desks import ORDER_AGENT, built
from tests.support.models.model_providers import model_at, use_provider
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv, Talk
from tests.support.sagas.planned_orders import active_kinds

FIVE_CALLS = Budget(tokens=300)
"""Then the stub has authorized the payment and created the cluster with its load balancers."""


@pytest.fixture
async def provider(monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Provider]:
    async with serve_provider() as served:
        use_provider(served, monkeypatch)
        yield served


HELLO = "who are you?"
"""The model answers it with one call."""


def desk(within: timedelta = timedelta(minutes=1), **budgets: Budget) -> ChatGraph:
    """An agent with budgets. An unexpected request expires, and fails its test."""
    policy = Policy(approval_within=within)
    return built(Team(agents=(ORDER_AGENT,), policy=policy, model_budgets=ModelBudgets(**budgets)))


async def test_an_order_continues_once_its_budget_is_extended(saga_env: DemoEnv, provider: Provider) -> None:
    turn = await saga_env.start_turn(TEXT, model=model_at("openai", provider), graph=desk(session=FIVE_CALLS))
    (request,) = await wait_for_approvals(turn)
    called = len(provider.requests)

    await decide_approval(saga_env.client, request.id, granted=True, by="grace", digest=request.digest)
    result = await turn.result()

    assert (called, request.rule) == (5, "budget.session")
    assert (request.args["budget"], request.args["used"]) == ("300 tokens per session", "300 tokens")
    assert result.saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == KINDS


async def test_nothing_remains_of_an_order_whose_budget_is_not_extended(saga_env: DemoEnv, provider: Provider) -> None:
    turns = [
        await saga_env.start_turn(TEXT, model=model_at("openai", provider), graph=desk(session=FIVE_CALLS))
        for _ in range(2)
    ]
    (request,), _ = [await wait_for_approvals(turn) for turn in turns]
    before = await active_kinds(saga_env)

    await decide_approval(saga_env.client, request.id, granted=False, by="grace", reason="too expensive")
    await turns[1].cancel(reason="the customer left")
    refused, cancelled = await asyncio.gather(*(turn.result() for turn in turns))

    assert before.count("payment") == 2
    assert await saga_env.world.active_effects() == []
    assert len(provider.requests) == 10
    why = "the budget of 300 tokens per session for model calls is used up, and the approval was refused: too expensive"
    assert refused.text.startswith(f"Rolled back: {why}. Undone, in this order: ")
    assert cancelled.saga.cancelled


async def test_an_order_that_can_not_be_undone_is_completed_without_asking(
    saga_env: DemoEnv, provider: Provider
) -> None:
    until_mail = Budget(tokens=480)
    turn = await saga_env.start_turn(TEXT, model=model_at("openai", provider), graph=desk(session=until_mail))
    result = await turn.result()

    assert result.saga.state is SagaState.COMMITTED
    assert (len(provider.requests), result.session_state.budget_used.tokens) == (9, 540)


async def test_a_request_to_extend_a_budget_expires(saga_env: DemoEnv, provider: Provider) -> None:
    """On the real server: the time-skipping one loses a turn whose run ends as it is cancelled (sdk-java 2391)."""
    hasty = desk(within=timedelta(seconds=1), session=FIVE_CALLS)

    result = await (await saga_env.start_turn(TEXT, model=model_at("openai", provider), graph=hasty)).result()

    assert "is used up, and the approval expired" in result.text
    assert result.saga.state is SagaState.COMPENSATED
    assert await saga_env.world.active_effects() == []


async def test_a_budget_of_a_session_covers_all_its_turns(saga_env: DemoEnv, provider: Provider) -> None:
    talk = saga_env.chat(model=model_at("openai", provider), graph=desk(session=Budget(tokens=100)))
    for _ in range(2):
        await talk.say(HELLO)

    third = await talk.begin(HELLO)
    (request,) = await wait_for_approvals(saga_env.client.get_workflow_handle(third.saga_id))
    called = len(provider.requests)
    await decide_approval(saga_env.client, request.id, granted=True, by="grace")
    await talk.chat.result(third)
    await talk.say(HELLO)

    assert (called, len(provider.requests)) == (2, 4)


async def test_the_sessions_of_a_tenant_share_the_budget_of_a_day(saga_env: DemoEnv, provider: Provider) -> None:
    def chat(tenant: str) -> Talk:
        return saga_env.chat(
            model=model_at("openai", provider),
            graph=desk(day=Budget(tokens=100)),
            tenant=f"{saga_env.task_queue}{tenant}",
        )

    await asyncio.gather(chat("a").say(HELLO), chat("a").say(HELLO))
    talk = chat("a")
    waiting = await talk.begin(HELLO)
    (request,) = await wait_for_approvals(saga_env.client.get_workflow_handle(waiting.saga_id))
    await chat("b").say(HELLO)
    called = len(provider.requests)
    await decide_approval(saga_env.client, request.id, granted=True, by="grace")
    await talk.chat.result(waiting)
    await chat("a").say(HELLO)

    assert (request.args["used"], called, len(provider.requests)) == ("120 tokens", 3, 5)


async def test_a_budget_in_money_needs_the_price_of_the_model(saga_env: DemoEnv, provider: Provider) -> None:
    model, budget = model_at("openai", provider), Budget(money=Money(amount=100, currency="usd"))
    result = await (await saga_env.start_turn(TEXT, model=model, graph=desk(session=budget))).result()

    assert result.saga.cause is not None
    assert result.saga.cause.kind is CauseKind.INVALID
    assert f"{model} has no price in USD" in result.saga.cause.message
    assert await saga_env.world.ledger() == []


def test_fractions_of_a_cent_add_up_to_a_budget() -> None:
    budget = Budget(money=Money(amount=1, currency="usd"))
    half = BudgetUsage(tokens=60, money={"usd": Decimal("0.5")})

    assert not budget.is_used_up(half.plus(BudgetUsage(money={"eur": Decimal(5)})))
    assert budget.is_used_up(half.plus(half))
