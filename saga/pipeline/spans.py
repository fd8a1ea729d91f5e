"""OpenTelemetry spans for runs and attempts. They record nothing unless the process has a tracer provider.

The attributes follow https://opentelemetry.io/docs/specs/semconv/gen-ai/, and ``countermand.*`` adds what it lacks.
Spans never contain arguments, results or error messages, any of which may quote a user.
"""

from collections.abc import Generator
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from opentelemetry.util.types import AttributeValue

from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import StepContext

tracer = trace.get_tracer("countermand")


def traceparent_of(span: Span) -> str:
    """The W3C ``traceparent`` by which another process continues a span's trace; empty if tracing is off."""
    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers, trace.set_span_in_context(span))
    return headers.get("traceparent", "")


def context_of(traceparent: str) -> Context:
    """The context in which new spans are children of the span that ``traceparent`` identifies."""
    return TraceContextTextMapPropagator().extract({"traceparent": traceparent})


@contextmanager
def as_current(span: Span) -> Generator[None]:
    """Make a span the parent of those that the body starts, without recording the body's exception in it."""
    if not span.get_span_context().is_valid:
        yield
        return
    with trace.use_span(span, record_exception=False, set_status_on_exception=False):
        yield


def start_attempt_span(operation: str, tool: str, call: StepContext | None) -> Span:
    """Start the span of an attempt, within the current span or else that of the run which made the call."""
    parent = trace.get_current_span()
    if not parent.get_span_context().is_valid and call is not None and call.traceparent:
        parent = trace.get_current_span(context_of(call.traceparent))
    if not parent.get_span_context().is_valid:
        # The saga is not traced, and each of its attempts would become a trace of its own.
        return trace.INVALID_SPAN

    attributes: dict[str, AttributeValue] = {
        "gen_ai.operation.name": "execute_tool",
        "gen_ai.tool.name": tool,
        "countermand.operation": operation,
    }
    if call is not None:
        attributes["gen_ai.tool.call.id"] = call.step_id
        attributes["countermand.saga.id"] = call.saga_id
        attributes["countermand.step.no"] = call.step_no
    return tracer.start_span(f"{operation} {tool}", trace.set_span_in_context(parent), SpanKind.CLIENT, attributes)


def mark_failed(span: Span, error_type: str) -> None:
    """Give a span the status ``ERROR``."""
    span.set_attribute("error.type", error_type)
    span.set_status(Status(StatusCode.ERROR))


def mark_saga_state(span: Span, report: SagaReport) -> None:
    """Record a saga's state in a span. A saga that has ended without a commit is an error."""
    span.set_attribute("countermand.saga.id", report.id)
    span.set_attribute("countermand.saga.state", report.state.value)
    if report.state not in {SagaState.COMMITTED, SagaState.OPEN}:
        span.set_status(Status(StatusCode.ERROR, report.cause.kind if report.cause else None))
