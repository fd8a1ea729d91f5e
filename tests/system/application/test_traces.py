"""A real OTLP receiver gets one trace for a wrapped run that is rolled back."""

import subprocess
import sys
import threading
from collections.abc import Generator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

APPLICATION = """
from langchain.agents import create_agent
from langchain.tools import tool
from opentelemetry import trace

from countermand import Countermand, ToolRefused, compensable, read_only
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep, isolated


@read_only
@tool
def search(item: str) -> str:
    "Search."
    return "a secret offer"


@compensable(undo=lambda _: None, refusals=())
@tool
def book(item: str) -> str:
    "Book."
    if item == "car":
        raise ToolRefused("a secret reason")
    with trace.get_tracer("client").start_as_current_span("POST /bookings"):
        return item


calls = [("search", "secret hotel"), ("book", "secret hotel"), ("book", "car")]
steps = [ScriptStep(calls=[ScriptCall(tool=name, args={"item": item})]) for name, item in calls]
model = ScriptedModel(steps=[*steps, ScriptStep(say="Sorry.")])
sagas = Countermand(name="traced")
with isolated(sagas):
    sagas.wrap(create_agent(model, [search, book]), on_rollback="return").invoke({"messages": ["go"]})
"""
OWN_PROVIDER = """
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
"""


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> Generator[list[Span]]:
    spans: list[Span] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            export = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
            spans.extend(
                span for source in export.resource_spans for scope in source.scope_spans for span in scope.spans
            )
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        yield spans
        server.shutdown()


@pytest.mark.parametrize("setup", ["", OWN_PROVIDER], ids=["by variable", "own provider"])
def test_a_rolled_back_run_is_one_trace(received: list[Span], setup: str, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(setup + APPLICATION)

    subprocess.run([sys.executable, "app.py"], cwd=tmp_path, check=True)

    names = {span.span_id: span.name for span in received}
    tree = [
        (names.get(span.parent_span_id), span.name, span.status.code == Status.STATUS_CODE_ERROR)
        for span in sorted(received, key=lambda span: span.start_time_unix_nano)
    ]
    of_workflow = [] if setup else [("run", "saga ApplicationSaga", True)]
    assert tree == [
        (None, "run", True),
        ("run", "execute_tool search", False),
        *of_workflow,
        ("run", "execute_tool book", False),
        ("execute_tool book", "POST /bookings", False),
        ("run", "execute_tool book", True),
        ("run", "undo book", False),
    ]
    assert len({span.trace_id for span in received}) == 1
    run = next(span for span in received if span.name == "run")
    assert {each.key: each.value.string_value for each in run.attributes}["countermand.saga.state"] == "compensated"
    assert "secret" not in str(received)
