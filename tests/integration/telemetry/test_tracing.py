"""The trace of an order that is rolled back, as an exporter receives it."""

import uuid
from collections.abc import AsyncGenerator, Iterable

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from temporalio.client import Client
from temporalio.contrib.opentelemetry import create_tracer_provider

from countermand import SagaState
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.telemetry.tracing import TracingPlugin
from order_desk.client import providers_at
from order_desk.teams import ORDER_TEAM
from order_desk.testing import DemoEnv, WorldUnderTest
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
    agent = f"invoke_agent {ORDER_TEAM.entry.name}"
    assert parents["POST /orders"] == ""
    assert parents[agent] == "POST /orders"
    assert parents["chat stub"] == parents["execute_tool reserve_stock"] == parents["undo reserve_stock"] == agent
    assert len({span.context.trace_id for span in spans if span.context}) == 1
    undone = [span.attributes or {} for span in spans if span.name.startswith("undo ")]
    assert [one["countermand.step.no"] for one in undone] == [5, 4, 3, 2]
    assert all(one["countermand.undo"] for one in undone)
    assert "ada@example.com" not in "".join(span.to_json() for span in spans)


async def test_each_turn_of_a_conversation_has_its_own_trace(traced: DemoEnv, exporter: InMemorySpanExporter) -> None:
    talk = traced.chat()
    await talk.say(ORDER)
    await talk.say("no, thanks")

    turns = [span for span in exporter.get_finished_spans() if span.name.startswith("invoke_agent")]
    assert len({span.context.trace_id for span in turns if span.context}) == 2
    assert [span.parent for span in turns] == [None, None]
