"""Whole conversations with each hosted provider's real client, against a server that applies that provider's rules."""

import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from typing import Any, override

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from countermand import Countermand, SagaReport, SagaRolledBack, SagaState, Toolset, abort_transaction
from countermand.agents import TurnContext
from countermand.agents.models.resolve import load_model
from countermand.saga.policy.approvals import decide_approval
from order_desk import agents as demo
from order_desk.client import providers_at
from order_desk.stub.model import StubModel
from order_desk.toolset import DEMO
from tests.support.model_server import Provider, serve_provider
from tests.support.models.clerk import clerk_with
from tests.support.models.desks import ORDER_TOOLS, one_agent
from tests.support.models.model_providers import HOSTED, model_at, use_provider
from tests.support.own_graphs import settings_for
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import active_kinds

WHOLE_ORDER = ["cluster", "load_balancer", "message", "payment", "reservation", "route"]
TOOLS = [tool for tool in DEMO.declared if tool.declaration.name in ORDER_TOOLS]

Say = Callable[..., Awaitable[SagaState]]
Begin = Callable[[Any, str], Say]


def order(host: str, what: str = "a small environment") -> str:
    return f"{what} in eu-west for ada@example.com at {host}.example.dev, one load balancer"


@pytest.fixture
async def provider(monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Provider]:
    async with serve_provider() as served:
        use_provider(served, monkeypatch)
        yield served
    assert served.rejections == []


def served(env: DemoEnv) -> Begin:
    def begin(graph: Any, model: str) -> Say:
        talk = env.chat(model=model, graph=Countermand(DEMO, name="tests").wrap(graph, policy=demo.POLICY))

        async def say(text: str, *, confirmed: bool = False, approve: bool = False) -> SagaState:
            turn = await talk.begin(text, confirmed=confirmed)
            if approve:
                (request,) = await wait_for_approvals(env.client.get_workflow_handle(turn.saga_id))
                await decide_approval(env.client, request.id, granted=True, by="grace")
            return (await talk.chat.result(turn)).saga.state

        return say

    return begin


def in_one_process(sagas: Countermand) -> Begin:
    def begin(graph: Any, model: str) -> Say:
        wrapped = sagas.wrap(graph.copy({"checkpointer": InMemorySaver()}), policy=demo.POLICY)
        thread = {"configurable": {"thread_id": uuid.uuid4().hex}}

        async def say(text: str, *, confirmed: bool = False, approve: bool = False) -> SagaState:
            context = TurnContext(model=model, confirmed=confirmed)
            approval = Command(resume={"decisions": [{"type": "approve"}]})
            try:
                for given in [{"messages": [text]}, *[approval] * approve]:
                    async for _ in wrapped.astream(given, thread, context=context, stream_mode="messages"):
                        pass
            except SagaRolledBack as error:
                return error.report.state
            return SagaState.COMMITTED

        return say

    return begin


@pytest.fixture(params=["served", "in_one_process"])
async def begin(request: pytest.FixtureRequest, saga_env: DemoEnv, tmp_path: Path) -> AsyncGenerator[Begin]:
    """Begins a conversation with a graph and a model's name."""
    if request.param == "served":
        yield served(saga_env)
        return
    tools = Toolset(*DEMO.declared, lifespan=lambda: providers_at(saga_env.world.url))
    async with Countermand(tools, name=uuid.uuid4().hex, settings=settings_for(saga_env.client, tmp_path)) as sagas:
        yield in_one_process(sagas)


@pytest.mark.parametrize("api", HOSTED)
async def test_the_demo_hands_over_rolls_back_and_goes_on_with_an_approval(
    begin: Begin, saga_env: DemoEnv, provider: Provider, api: str
) -> None:
    say = begin(demo.graph.compile(), model_at(api, provider))

    assert await say(order("first"), confirmed=True) is SagaState.COMMITTED
    assert await active_kinds(saga_env) == WHOLE_ORDER

    await saga_env.world.fault("dns.register", "decline")
    await say(order("second"))
    assert await say("yes") is SagaState.COMPENSATED
    assert await active_kinds(saga_env) == WHOLE_ORDER

    await saga_env.world.clear_faults()
    await say(order("third", "three large environments"))
    assert await say("yes", approve=True) is SagaState.COMMITTED
    assert await active_kinds(saga_env) == sorted(WHOLE_ORDER * 2)


@pytest.mark.parametrize("api", HOSTED)
async def test_an_agent_without_our_middleware_goes_on_after_a_rollback(
    begin: Begin, saga_env: DemoEnv, provider: Provider, api: str
) -> None:
    model = load_model(model_at(api, provider))
    say = begin(create_agent(model, [*TOOLS, abort_transaction], system_prompt="Go."), "")

    await saga_env.world.fault("dns.register", "decline")
    await say(order("first"))
    assert await say("yes") is SagaState.COMPENSATED

    await saga_env.world.clear_faults()
    await say(order("second"))
    assert await say("yes") is SagaState.COMMITTED
    assert await active_kinds(saga_env) == WHOLE_ORDER


@pytest.mark.parametrize("api", HOSTED)
async def test_an_overload_in_the_middle_of_a_stream_does_not_undo_the_order(
    request: pytest.FixtureRequest, begin: Begin, saga_env: DemoEnv, provider: Provider, api: str
) -> None:
    # ``TurnMiddleware`` asks once more. Only a served run waits after that.
    provider.overloaded = {4, 5, 6} if request.node.callspec.params["begin"] == "served" else {4}
    say = begin(clerk_with(*TOOLS), model_at(api, provider))

    assert await say(order("first"), confirmed=True) is SagaState.COMMITTED
    assert provider.requests[3].endswith(" stream")
    assert await active_kinds(saga_env) == WHOLE_ORDER


async def rollback_of(env: DemoEnv, model: str) -> SagaReport:
    return (await (await env.start_turn(order("first"), model=model, graph=one_agent("quote_order"))).result()).saga


@pytest.mark.parametrize("api", HOSTED)
async def test_a_wrong_key_is_named_and_not_retried(saga_env: DemoEnv, provider: Provider, api: str) -> None:
    provider.failures += [403 if api == "bedrock" else 401]
    report = await rollback_of(saga_env, model_at(api, provider))

    assert len(provider.requests) == 1
    assert report.cause.message.startswith("the model's provider does not accept the key: ")


@pytest.mark.parametrize(
    ("api", "fields"),
    [
        ("openai", {"type": "insufficient_quota", "code": "credit_balance_exhausted"}),
        ("responses", {"type": "insufficient_quota", "code": "project_spend_limit_exceeded"}),
        ("anthropic", {"type": "rate_limit_error", "details": {"error_code": "enforced_spend_limit_reached"}}),
    ],
)
async def test_a_used_up_quota_is_named_and_not_waited_for(
    saga_env: DemoEnv, provider: Provider, api: str, fields: dict[str, object]
) -> None:
    # The provider's SDK sends each request three times. One more would be answered.
    provider.failures += [429] * 3
    provider.error_fields = fields
    report = await rollback_of(saga_env, model_at(api, provider))

    assert report.cause.message.startswith("the quota at the model's provider is used up: ")


async def test_claude_gets_its_thinking_back_while_nothing_before_it_has_changed(
    saga_env: DemoEnv, provider: Provider
) -> None:
    talk = saga_env.chat(model=model_at("anthropic", provider), graph=demo.desk)
    await talk.say(order("first"))
    await talk.say("yes")
    await talk.say("thanks")

    answers = [message["content"] for message in provider.last_body["messages"] if message["role"] == "assistant"]
    has_thinking = ["signature" in blocks[0] for blocks in answers]
    # The concierge has quoted, answered, reserved and handed over. The others had their own prompts and tools.
    assert has_thinking == [True] * 4 + [False] * (len(answers) - 4)


@pytest.mark.parametrize("api", HOSTED)
async def test_a_model_that_stops_halfway_is_reminded(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    stops = [AIMessage("Billing will now take your payment.")]

    class StopsOnce(StubModel):
        @override
        def answer(self, messages: list[BaseMessage]) -> AIMessage:
            if stops and messages[-1].name == "reserve_stock":
                return stops.pop()
            # The stub does not understand a reminder, and goes on from where it has stopped.
            return super().answer(messages[:-2] if "has not been called" in messages[-1].text else messages)

    async with serve_provider(StopsOnce()) as provider:
        use_provider(provider, monkeypatch)
        await saga_env.chat(model=model_at(api, provider), graph=demo.desk).say(order("first"), confirmed=True)

    assert (stops, provider.rejections) == ([], [])
    assert await active_kinds(saga_env) == WHOLE_ORDER


@pytest.mark.parametrize("api", HOSTED)
async def test_a_conversation_goes_on_after_the_graph_has_added_its_question(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    class Brief(StubModel):
        @override
        def answer(self, messages: list[BaseMessage]) -> AIMessage:
            return AIMessage("Here you are.") if messages[-1].name == "quote_order" else super().answer(messages)

    async with serve_provider(Brief()) as provider:
        use_provider(provider, monkeypatch)
        talk = saga_env.chat(model=model_at(api, provider), graph=demo.desk)
        quoted = await talk.say(order("first"))
        await talk.say("yes")

    assert quoted.text.startswith("Here you are.\n\n1 small in eu-west")
    assert provider.rejections == []
    assert await active_kinds(saga_env) == WHOLE_ORDER
