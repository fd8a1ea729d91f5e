"""Exports traces by OTLP, configured by OpenTelemetry's standard variables (``OTEL_*``)."""

import logging
import os
import threading

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from temporalio.contrib.opentelemetry import ReplaySafeTracerProvider, create_tracer_provider

_FLUSH_SECONDS = 2


def export_traces() -> bool:
    """Export this process's traces, unless the application has set its own tracer provider.

    Returns whether workflows can be traced, which needs Temporal's provider. Runs and attempts work with any provider.
    """
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider) and _is_wanted():
        resource = Resource({SERVICE_NAME: "countermand"}).merge(OTELResourceDetector().detect())
        provider = create_tracer_provider(resource=resource)
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        trace.set_tracer_provider(provider)
    return isinstance(trace.get_tracer_provider(), ReplaySafeTracerProvider)


def _is_wanted() -> bool:
    """Whether the variables ask for OTLP over HTTP. The exporter itself reads neither of these."""
    if "otlp" not in (os.environ.get("OTEL_TRACES_EXPORTER") or "otlp").lower():
        return False
    protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    if protocol == "grpc":
        logging.getLogger(__name__).warning(
            "traces are not exported over gRPC: set OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf, and name the "
            "collector's port for HTTP, which is usually 4318"
        )
    return protocol != "grpc"


def flush_traces() -> None:
    """Send the last traces; call it before the process ends."""
    provider = trace.get_tracer_provider()
    if isinstance(provider, ReplaySafeTracerProvider | TracerProvider):
        # The SDK ignores the timeout of ``force_flush``, and waits for as long as its exporter retries.
        flushing = threading.Thread(target=provider.force_flush, daemon=True)
        flushing.start()
        flushing.join(_FLUSH_SECONDS)
