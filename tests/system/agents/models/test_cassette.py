"""Cassettes are recorded through a real client, replayed without its server, and match requests strictly."""

from collections.abc import Callable
from pathlib import Path

import pytest
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, SystemMessage, ToolMessage
from langchain_core.messages import ToolCall as ModelCall
from pydantic import BaseModel

from countermand import SagaState
from countermand.agents.models.answers import Finish, finish_of
from countermand.agents.models.cassette import Cassette, CassetteMiss, CassetteModel, cassette_at
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.files import grant_model, model_grants_in
from countermand.agents.models.names import ALLOW_REQUESTS
from countermand.agents.models.resolve import resolve_model
from countermand.agents.models.scripted import RawCall, ScriptedModel, ScriptStep
from order_desk.pack import DEMO
from order_desk.testing import DemoEnv
from tests.support import served_tools
from tests.support.model_server import serve_provider
from tests.support.models.chat_orders import TEXT
from tests.support.models.openai_server import SECRET, OpenAIServer, openai_server


class QuoteOrder(BaseModel):
    """Quote an order."""

    plan: str


class Pay(BaseModel):
    """Pay it."""


ASKED: list[BaseMessage] = [SystemMessage("You take orders."), HumanMessage("A small one,\nplease")]


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Callable[[OpenAIServer], str]:
    """Point the real client to a local server; returns the model's name."""

    def use(server: OpenAIServer) -> str:
        monkeypatch.setenv(ALLOW_REQUESTS, "1")
        monkeypatch.setenv("OPENAI_BASE_URL", server.url)
        monkeypatch.setenv("OPENAI_API_KEY", SECRET)
        return "openai:gpt-test"

    return use


@pytest.fixture
def recorded(tmp_path: Path, provider: Callable[[OpenAIServer], str]) -> Path:
    """A cassette of one exchange, whose server has stopped."""
    path = tmp_path / "tape" / "one.jsonl"
    with openai_server() as server:
        ask(f"cassette:{path}?mode=once&model={provider(server)}")
    return path


def ask(
    name: str, messages: list[BaseMessage] | None = None, tools: tuple[type[BaseModel], ...] = (QuoteOrder,)
) -> AIMessage:
    return resolve_model(name, DEMO.models).bind_tools(tools).invoke(messages or ASKED)


def test_a_cassette_recorded_through_the_real_client_replays_with_its_server_off(recorded: Path) -> None:
    answer = ask(f"cassette:{recorded}")

    assert answer.text == "Quote 1"
    assert [(call["name"], call["args"]) for call in answer.tool_calls] == [("QuoteOrder", {"plan": "small"})]
    assert answer.usage_metadata is not None
    assert answer.usage_metadata["total_tokens"] == 7


def test_neither_keys_nor_headers_nor_the_providers_metadata_are_kept(recorded: Path) -> None:
    text = recorded.read_text()

    assert "A small one" in text
    assert not [word for word in (SECRET, "Bearer", "req_of_the_provider", "fp_of_the_provider") if word in text]


def test_a_request_that_was_not_recorded_fails_with_a_diff(recorded: Path) -> None:
    with pytest.raises(CassetteMiss) as miss:
        ask(f"cassette:{recorded}", [ASKED[0], HumanMessage("A large one,\nplease")])

    assert "-human.content: A small one,\n+human.content: A large one," in str(miss.value)
    assert "mode=all" in str(miss.value)


def test_other_tools_are_another_request(recorded: Path) -> None:
    with pytest.raises(CassetteMiss, match=r"\+tool Pay"):
        ask(f"cassette:{recorded}", tools=(QuoteOrder, Pay))


def test_message_ids_are_ignored(recorded: Path) -> None:
    messages = [SystemMessage("You take orders.", id="run-1"), HumanMessage("A small one,\nplease", id="run-2")]

    assert ask(f"cassette:{recorded}", [*messages]).text == "Quote 1"


def test_mode_once_records_only_a_missing_cassette(recorded: Path, provider: Callable[[OpenAIServer], str]) -> None:
    with openai_server() as server:
        answer = ask(f"cassette:{recorded}?mode=once&model={provider(server)}")

    assert (answer.text, server.requests) == ("Quote 1", 0)


def test_mode_all_records_again(recorded: Path, provider: Callable[[OpenAIServer], str]) -> None:
    with openai_server() as server:
        for text in ("Hello", "Goodbye"):
            ask(f"cassette:{recorded}?mode=all&model={provider(server)}", [HumanMessage(text)])

    assert server.requests == 2
    first, second = recorded.read_text().splitlines()
    assert ("Hello" in first, "Goodbye" in second) == (True, True)


def test_a_cassette_is_kept_if_the_model_to_record_is_unavailable(
    recorded: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = recorded.read_text()
    monkeypatch.setenv(ALLOW_REQUESTS, "0")

    with pytest.raises(ModelUnavailable, match="not allowed"):
        ask(f"cassette:{recorded}?mode=all&model=openai:gpt-test")

    assert recorded.read_text() == before


def test_an_exchange_that_is_not_replayed_is_unused(tmp_path: Path, provider: Callable[[OpenAIServer], str]) -> None:
    path = tmp_path / "two.jsonl"
    with openai_server() as server:
        model = resolve_model(f"cassette:{path}?mode=once&model={provider(server)}", DEMO.models)
        model.invoke(ASKED)
        model.invoke([HumanMessage("Hello")])
    cassette_at.cache_clear()

    resolve_model(f"cassette:{path}", DEMO.models).invoke(ASKED)

    assert [exchange.messages[-1]["content"] for exchange in cassette_at(path).unused()] == ["Hello"]


def test_the_fixture_names_the_model_of_a_cassette(recorded: Path, cassette: Callable[[Path], str]) -> None:
    assert ask(cassette(recorded)).text == "Quote 1"


async def test_a_whole_turn_recorded_through_the_real_client_replays_with_its_server_off(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = tmp_path / "turn.jsonl"
    async with serve_provider() as served:
        monkeypatch.setenv(ALLOW_REQUESTS, "1")
        monkeypatch.setenv("OPENAI_API_KEY", SECRET)
        monkeypatch.setenv("OPENAI_BASE_URL", f"{served.url}/v1")
        recording = f"cassette:{path}?mode=once&model=openai:test-turn"
        grant_model(recording, tmp_path)
        with model_grants_in(tmp_path):
            async with served_tools.served(saga_env.client, saga_env.world) as granted:
                recorded = await (await granted.start_turn(TEXT, model=recording)).result()
        assert recorded.saga.state is SagaState.COMMITTED
    first = await saga_env.world.operations()
    await saga_env.world.reset()
    cassette_at.cache_clear()

    replayed = await (await saga_env.start_turn(TEXT, model=f"cassette:{path}")).result()

    assert replayed.saga.state is SagaState.COMMITTED
    assert await saga_env.world.operations() == first
    assert cassette_at(path).unused() == []
    clusters = [effect.id for effect in await saga_env.world.active_effects() if effect.kind == "cluster"]
    assert clusters[0] in replayed.text


def of_order(order_id: str, says: str) -> list[BaseMessage]:
    """A conversation with a tool result."""
    call = ModelCall(name="QuoteOrder", args={"plan": "small"}, id="call_1", type="tool_call")
    told = ToolMessage(f'{{"order_id": "{order_id}", "says": "{says}"}}', tool_call_id="call_1", name="QuoteOrder")
    return [*ASKED, AIMessage("", tool_calls=[call]), told]


def record_of(path: Path, messages: list[BaseMessage], answer: AIMessage) -> str:
    """Record a cassette of one exchange; returns its model's name."""
    live_model = GenericFakeChatModel(messages=iter([answer]))
    CassetteModel(cassette=Cassette(path), live_model=live_model).invoke(messages)
    return f"cassette:{path}"


def test_recorded_ids_are_replaced_by_current_ones(tmp_path: Path) -> None:
    call = ModelCall(name="Pay", args={"order": "ord_0a1b2c3d"}, id="call_2", type="tool_call")
    said = AIMessage("Paying ord_0a1b2c3d.", tool_calls=[call])
    model = resolve_model(record_of(tmp_path / "ids.jsonl", of_order("ord_0a1b2c3d", "quoted"), said), DEMO.models)

    answer = model.invoke(of_order("ord_9f8e7d6c", "quoted"))

    assert isinstance(answer, AIMessage)
    assert answer.text == "Paying ord_9f8e7d6c."
    assert answer.tool_calls[0]["args"] == {"order": "ord_9f8e7d6c"}


def test_another_tool_result_is_another_request(tmp_path: Path) -> None:
    model = resolve_model(
        record_of(tmp_path / "ids.jsonl", of_order("ord_0a1b2c3d", "quoted"), AIMessage("Good.")), DEMO.models
    )

    with pytest.raises(CassetteMiss, match='"says": "sold out"'):
        model.invoke(of_order("ord_9f8e7d6c", "sold out"))


def test_an_id_that_the_customer_mentioned_is_not_ignored(tmp_path: Path) -> None:
    def about(order_id: str) -> list[BaseMessage]:
        return [HumanMessage("Pay ord_0a1b2c3d"), *of_order(order_id, "quoted")]

    model = resolve_model(record_of(tmp_path / "ids.jsonl", about("ord_0a1b2c3d"), AIMessage("Good.")), DEMO.models)

    with pytest.raises(CassetteMiss):
        model.invoke(about("ord_9f8e7d6c"))


@pytest.mark.parametrize(
    ("query", "complaint"),
    [
        ("", "does not exist: record it"),
        ("?mode=once", "model: mode=once records a model: add model=provider:name"),
        ("?mode=twice", "mode: Input should be 'none', 'once' or 'all'"),
        ("?speed=2", "speed: Extra inputs are not permitted"),
    ],
)
def test_an_invalid_cassette_name_is_refused(tmp_path: Path, query: str, complaint: str) -> None:
    with pytest.raises(ModelUnavailable, match=complaint):
        resolve_model(f"cassette:{tmp_path / 'absent.jsonl'}{query}", DEMO.models)


def test_a_real_model_is_refused_in_a_test(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ModelUnavailable, match="not allowed"):
        resolve_model("openai:gpt-test", DEMO.models)

    monkeypatch.setenv(ALLOW_REQUESTS, "1")
    monkeypatch.setenv("OPENAI_API_KEY", SECRET)
    assert resolve_model("openai:gpt-test", DEMO.models).get_name() == "ChatOpenAI"


def test_recording_and_replaying_return_the_same_answer(tmp_path: Path) -> None:
    path = tmp_path / "odd.jsonl"
    odd = RawCall(tool="quote_order", args='{"hostname": "a\ud800"}')
    live_model = ScriptedModel(
        steps=(ScriptStep(say="It costs \ud800", raw_calls=(odd,), finish="length", refusal="No."),)
    )

    asked = [HumanMessage("An order")]
    recorded = CassetteModel(cassette=Cassette(path), live_model=live_model).invoke(asked)
    replayed = CassetteModel(cassette=Cassette(path)).invoke(asked)

    assert (recorded.text, recorded.invalid_tool_calls) == (replayed.text, replayed.invalid_tool_calls)
    assert recorded.text == "It costs \ufffd"
    assert finish_of(replayed, reason_expected=False) is finish_of(recorded, reason_expected=False) is Finish.REFUSED
