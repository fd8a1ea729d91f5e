"""Traces that are exported because the environment says so."""

import os

from temporalio.client import Plugin

from countermand._extras import needs_extra

_ENDPOINTS = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")


def tracing_plugins() -> list[Plugin]:
    """The plugin that exports traces, if OpenTelemetry's standard variables name a collector.

    Raises:
        ExtraMissing: The extra ``telemetry`` is not installed.
    """
    named = next((name for name in _ENDPOINTS if os.environ.get(name)), None)
    if named is None:
        return []
    with needs_extra("telemetry", named):
        from countermand.telemetry.export import export_traces  # noqa: PLC0415
        from countermand.telemetry.tracing import TracingPlugin  # noqa: PLC0415

    export_traces()
    return [TracingPlugin()]
