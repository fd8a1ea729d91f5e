"""Traces that are exported because the environment says so."""

import os
from importlib.util import find_spec

from temporalio.client import Plugin

from countermand._extras import install_command
from countermand.saga.model.errors import CountermandError

_ENDPOINTS = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")


class TelemetryMissing(CountermandError):
    """Traces are configured, but the packages for them are not installed."""


def tracing_plugins() -> list[Plugin]:
    """The plugin that exports traces, if OpenTelemetry's standard variables name a collector.

    Raises:
        TelemetryMissing: The extra ``telemetry`` is not installed.
    """
    named = next((name for name in _ENDPOINTS if os.environ.get(name)), None)
    if named is None:
        return []
    if find_spec("opentelemetry.exporter") is None:
        raise TelemetryMissing(f"{named} is set, but traces need: {install_command('telemetry')}")
    # Imported only if traces are exported: OpenTelemetry is an optional dependency.
    from countermand.telemetry.export import export_traces  # noqa: PLC0415
    from countermand.telemetry.tracing import TracingPlugin  # noqa: PLC0415

    export_traces()
    return [TracingPlugin()]
