"""Exports traces by OTLP, configured by OpenTelemetry's standard variables (``OTEL_*``)."""

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from temporalio.contrib.opentelemetry import ReplaySafeTracerProvider, create_tracer_provider

_FLUSH_MS = 2_000


def export_traces() -> bool:
    """Export this process's traces, unless the application has set its own tracer provider.

    Returns whether workflows can be traced, which needs Temporal's provider. Runs and attempts work with any provider.
    """
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        resource = Resource({SERVICE_NAME: "countermand"}).merge(OTELResourceDetector().detect())
        provider = create_tracer_provider(resource=resource)
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        trace.set_tracer_provider(provider)
    return isinstance(trace.get_tracer_provider(), ReplaySafeTracerProvider)


def flush_traces() -> None:
    """Send the last traces; call it before the process ends."""
    provider = trace.get_tracer_provider()
    if isinstance(provider, ReplaySafeTracerProvider | TracerProvider):
        provider.force_flush(_FLUSH_MS)
