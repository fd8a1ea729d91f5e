"""The trace of an order that is rolled back, as an exporter receives it."""

import uuid
from collections.abc import AsyncGenerator, Iterable
from pathlib import Path

import pytest
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.graph import MessagesState
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from temporalio.client import Client
from temporalio.contrib.opentelemetry import create_tracer_provider

from countermand import Countermand, SagaState
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.telemetry.tracing import TracingPlugin
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.own_graphs import Scripted, chain, settings_for
from tests.support.sagas.env import DemoEnv
from tests.support.toolset import SHARED

ORDER = "a small environment in eu-west for ada@example.com at ada.example.dev"


@pytest.fixture(scope="module")
def exporter() -> InMemorySpanExporter:
    exporter = InMemorySpanExporter()
    provider = create_tracer_provider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    return exporter


@pytest.fixture
async def traced(
    temporal_local: Client, world: WorldUnderTest, exporter: InMemorySpanExporter
) -> AsyncGenerator[DemoEnv]:
    exporter.clear()
    client = await Client.connect(
        temporal_local.service_client.config.target_host,
        namespace=temporal_local.namespace,
        plugins=[CountermandPlugin(SHARED), TracingPlugin()],
    )
    env = DemoEnv(client=client, task_queue=f"traced-{uuid.uuid4().hex[:8]}", world=world)
    async with providers_at(world.url), build_worker(client, task_queue=env.task_queue):
        yield env


def is_of_a_provider(span: ReadableSpan) -> bool:
    return span.instrumentation_scope is not None and span.instrumentation_scope.name == "fastapi"


def nested(spans: Iterable[ReadableSpan]) -> dict[str, str]:
    """The name of each span's parent; empty for the root."""
    names = {span.context.span_id: span.name for span in spans if span.context}
    return {span.name: names[span.parent.span_id] if span.parent else "" for span in spans}


async def test_a_turn_its_calls_and_their_undos_are_one_trace(traced: DemoEnv, exporter: InMemorySpanExporter) -> None:
    await traced.world.fault("dns.register", "decline")
    talk = traced.chat()
    with trace.get_tracer("shop").start_as_current_span("POST /orders"):
        result = await talk.say(ORDER, confirmed=True)
    assert result.saga.state is SagaState.COMPENSATED

    # The simulated providers, which run in this process, have traces of their own.
    spans = [span for span in exporter.get_finished_spans() if not is_of_a_provider(span)]
    parents = nested(spans)
    agent = f"invoke_agent {talk.chat.graph.name}"
    assert parents["POST /orders"] == ""
    assert parents[agent] == "POST /orders"
    assert parents["chat stub"] == parents["saga GraphTurn"] == agent
    assert parents["execute_tool reserve_stock"] == parents["undo reserve_stock"] == "saga GraphTurn"
    assert len({span.context.trace_id for span in spans if span.context}) == 1
    asked = next(span.attributes or {} for span in spans if span.name == "chat stub")
    assert (asked["gen_ai.agent.name"], asked["gen_ai.response.finish_reasons"]) == (
        "order",
        ("complete",),
    )
    undone = [span.attributes or {} for span in spans if span.name.startswith("undo ")]
    assert [one["countermand.step.no"] for one in undone] == [5, 4, 3, 2]
    assert all(one["countermand.operation"] == "undo" for one in undone)
    assert "ada@example.com" not in "".join(span.to_json() for span in spans)


async def test_each_turn_of_a_conversation_has_its_own_trace(traced: DemoEnv, exporter: InMemorySpanExporter) -> None:
    talk = traced.chat()
    await talk.say(ORDER)
    await talk.say("no, thanks")

    turns = [span for span in exporter.get_finished_spans() if span.name.startswith("invoke_agent")]
    assert len({span.context.trace_id for span in turns if span.context}) == 2
    assert [span.parent for span in turns] == [None, None]


async def test_the_model_calls_of_a_served_graph_have_spans_without_texts(
    temporal_local: Client, exporter: InMemorySpanExporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:9")
    exporter.clear()
    usage = {"input_tokens": 7, "output_tokens": 3, "total_tokens": 10}
    answer = AIMessage("a secret", usage_metadata=usage, response_metadata={"finish_reason": "length"})

    def ask(state: MessagesState) -> None:
        GenericFakeChatModel(messages=iter([answer]), disable_streaming=True).invoke(state["messages"])
        Scripted(script=["!"]).invoke(state["messages"])

    async with Countermand(
        name=f"traced-{uuid.uuid4().hex[:8]}", settings=settings_for(temporal_local, tmp_path)
    ) as sagas:
        await sagas.chat(sagas.serve(chain(ask), name="asking")).asay("a secret")

    spans = exporter.get_finished_spans()
    (turn,) = [span for span in spans if span.name.startswith("invoke_agent")]
    cut, failed = [span for span in spans if span.name.startswith("chat ")]
    assert turn.context
    assert [span.parent and span.parent.span_id for span in (cut, failed)] == [turn.context.span_id] * 2
    told = {"gen_ai.usage.input_tokens": 7, "gen_ai.usage.output_tokens": 3, "gen_ai.response.finish_reasons": ("cut",)}
    assert told.items() <= (cut.attributes or {}).items()
    assert (failed.status.is_ok, (failed.attributes or {})["error.type"]) == (False, "LookupError")
    assert not any(text in span.to_json() for span in spans for text in ("secret", "is down"))
