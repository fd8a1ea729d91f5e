"""The real clients of model providers, over HTTP against a local server that speaks their protocols."""

from collections.abc import AsyncGenerator
from dataclasses import replace
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from langchain_core.messages import AIMessageChunk, HumanMessage

from countermand import SagaState
from countermand.agents.models.clients import TIMEOUT
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.names import ALLOW_REQUESTS, check_provider
from countermand.agents.models.prices import PricesInvalid, load_prices, usage_of
from countermand.agents.models.resolve import load_model
from countermand.agents.models.scripted import RawCall, ScriptedModel, ScriptStep
from countermand.saga import CauseKind
from countermand.saga.model.model_usage import ModelCost, ModelUsage
from order_desk.inventory import quote_order
from tests.support.model_server import Provider, serve_provider
from tests.support.models.chat_orders import BYE, KINDS, TEXT
from tests.support.models.desks import one_agent
from tests.support.models.model_providers import model_at, use_provider
from tests.support.providers.account_payments import PAYMENTS
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import active_kinds

PATHS = {"openai": "/v1/chat/completions", "anthropic": "/v1/messages", "ollama": "/api/chat"}


@pytest.fixture
async def provider(monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Provider]:
    async with serve_provider() as served:
        use_provider(served, monkeypatch)
        yield served


async def streamed(name: str) -> AIMessageChunk:
    """A model's streamed answer to an order, merged."""
    model = load_model(name).bind_tools([quote_order])
    whole: AIMessageChunk | None = None
    async for chunk in model.astream([HumanMessage(TEXT)]):
        assert isinstance(chunk, AIMessageChunk)
        whole = chunk if whole is None else whole + chunk
    assert whole is not None
    return whole


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("kind", PATHS)
async def test_a_providers_model_places_an_order_and_its_tokens_are_counted(
    saga_env: DemoEnv, provider: Provider, kind: str
) -> None:
    model = model_at(kind, provider)
    result = await (await saga_env.start_turn(TEXT, model=model)).result()

    assert result.saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == KINDS
    assert {one.removesuffix(" stream") for one in provider.requests} == {f"{PATHS[kind]} {model.partition(':')[2]}"}
    used = result.usage[model]
    assert used.requests == len(provider.requests)
    assert (used.input_tokens, used.output_tokens) == (50 * used.requests, 10 * used.requests)


@pytest.mark.parametrize("kind", PATHS)
async def test_a_providers_answer_is_streamed_with_its_calls_and_its_usage(provider: Provider, kind: str) -> None:
    answer = await streamed(model_at(kind, provider))

    (call,) = answer.tool_calls
    assert (call["name"], call["args"]["hostname"]) == ("quote_order", "ada.example.dev")
    assert usage_of(answer, kind, None) == ModelUsage(requests=1, input_tokens=50, output_tokens=10)
    assert provider.requests[0].endswith(" stream")


@pytest.mark.parametrize("kind", ["openai", "anthropic"])
@pytest.mark.parametrize("args", ['{"account": 7, "amount": 12', "[1]", "{'account': 7, 'amount': 12}"])
async def test_a_call_whose_arguments_are_cut_off_in_a_stream_is_not_made(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch, kind: str, args: str
) -> None:
    PAYMENTS.clear()
    cut = ScriptStep(raw_calls=(RawCall(tool="pay_out", args=args),))
    async with serve_provider(ScriptedModel(steps=(cut, BYE))) as served:
        use_provider(served, monkeypatch)
        result = await saga_env.chat(model=model_at(kind, served), graph=one_agent("pay_out")).say("Pay")

    assert served.requests[0].endswith(" stream")
    assert (result.saga.steps, PAYMENTS) == ((), {})


async def test_temporary_errors_are_retried_but_not_by_the_client(saga_env: DemoEnv, provider: Provider) -> None:
    provider.failures += [503, 429]
    model = model_at("openai", provider)
    result = await (await saga_env.start_turn("hello", model=model)).result()

    assert result.saga.state is SagaState.COMMITTED
    assert len(provider.requests) == result.usage[model].requests + 2


@pytest.mark.parametrize("kind", PATHS)
async def test_a_broken_stream_is_discarded_and_requested_again(
    saga_env: DemoEnv, provider: Provider, kind: str
) -> None:
    provider.truncated_streams = 1
    model = model_at(kind, provider)
    result = await saga_env.chat(model=model).say(TEXT)

    assert result.saga.state is SagaState.COMMITTED
    assert [step.tool for step in result.saga.steps] == ["quote_order"]
    assert len(provider.requests) == result.usage[model].requests


@pytest.mark.parametrize("kind", PATHS)
async def test_a_permanent_error_is_not_retried(saga_env: DemoEnv, provider: Provider, kind: str) -> None:
    provider.failures += [401]
    result = await (await saga_env.start_turn(TEXT, model=model_at(kind, provider))).result()

    assert len(provider.requests) == 1
    assert result.saga.cause is not None
    assert result.saga.cause.kind is CauseKind.MODEL
    assert "injected failure" in result.saga.cause.message
    assert "injected failure" not in result.text
    assert await saga_env.world.ledger() == []


async def test_an_unreachable_provider_ends_the_turn_with_one_line(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serve_provider() as gone:
        use_provider(gone, monkeypatch)
    result = await (await saga_env.start_turn(TEXT, model=model_at("openai", gone))).result()

    assert result.saga.cause is not None
    assert result.saga.cause.kind is CauseKind.MODEL
    assert "our assistant was not available" in result.text
    assert await saga_env.world.ledger() == []


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("kind", PATHS)
async def test_a_silent_provider_times_out_and_is_retried(
    saga_env: DemoEnv, provider: Provider, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A client's first request loads modules, which on a busy machine takes longer than the timeout.
    await (await saga_env.start_turn("hello", model=model_at(kind, provider))).result()
    provider.requests.clear()
    monkeypatch.setenv(TIMEOUT, "1")
    provider.may_finish.clear()
    # A graph keeps its clients, with the timeout that they were created with.
    graph = one_agent("quote_order")
    impatient = replace(saga_env, recovery_timeout=timedelta())
    result = await (await impatient.start_turn(TEXT, model=model_at(kind, provider), graph=graph)).result()

    # Ollama's client repeats no request itself.
    assert len(provider.requests) == (2 if kind == "ollama" else 6)
    assert result.saga.cause is not None
    assert result.saga.cause.kind is CauseKind.MODEL
    assert await saga_env.world.ledger() == []


async def test_an_answer_that_keeps_arriving_may_take_longer_than_the_timeout(
    saga_env: DemoEnv, provider: Provider, monkeypatch: pytest.MonkeyPatch, full: bool
) -> None:
    monkeypatch.setenv(TIMEOUT, "60" if full else "4")
    provider.stream_seconds = 180 if full else 5
    result = await (await saga_env.start_turn("hello", model=model_at("openai", provider), graph=one_agent())).result()

    assert (result.saga.state, len(provider.requests)) == (SagaState.COMMITTED, 1)


@pytest.mark.parametrize("said", ["0", "inf", "soon"])
def test_an_invalid_timeout_is_refused(monkeypatch: pytest.MonkeyPatch, provider: Provider, said: str) -> None:
    monkeypatch.setenv(TIMEOUT, said)

    with pytest.raises(ModelUnavailable, match=TIMEOUT):
        load_model(model_at("openai", provider))


def test_a_missing_api_key_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ALLOW_REQUESTS, "1")
    monkeypatch.delenv("ANTHROPIC_API_KEY", raising=False)

    check_provider("ollama:qwen3")
    with pytest.raises(ModelUnavailable, match="anthropic:claude-x: set ANTHROPIC_API_KEY"):
        check_provider("anthropic:claude-x")


def test_an_unknown_provider_is_refused_before_anything_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ALLOW_REQUESTS, "1")

    with pytest.raises(ModelUnavailable, match="opnai:NAME: Unable to infer model provider"):
        check_provider("opnai:NAME")


async def test_the_cost_of_an_answer_follows_the_price_list(provider: Provider, tmp_path: Path) -> None:
    name = model_at("openai", provider)
    listed = tmp_path / "prices.yaml"
    listed.write_text(f"{name}: {{input: 1.25, output: 10}}\n")
    answer = await streamed(name)

    used = usage_of(answer, name, load_prices(listed).get(name))
    unknown = usage_of(answer, name, load_prices(None).get(name))

    assert used.cost == ModelCost(amount=Decimal("0.0001625"), currency="usd")
    assert used.plus(used).cost == ModelCost(amount=Decimal("0.000325"), currency="usd")
    assert (unknown.input_tokens, unknown.cost) == (50, None)


def test_an_invalid_price_list_is_refused_with_the_field(tmp_path: Path) -> None:
    listed = tmp_path / "prices.yaml"
    listed.write_text("openai:NAME: {input: -1, output: 10}\n")

    with pytest.raises(PricesInvalid, match=r"prices\.yaml: openai:NAME: input: Input should be greater"):
        load_prices(listed)
