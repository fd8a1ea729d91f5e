"""Turns on the export of traces if OpenTelemetry's environment variables name a collector."""

import logging
import os

from temporalio.plugin import SimplePlugin

from countermand._imports import ExtraMissing, needs_extra

_ENDPOINTS = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")


def tracing_plugins() -> list[SimplePlugin]:
    """The plugin that exports traces, if OpenTelemetry's standard variables name a collector.

    Without the extra ``telemetry``, this only warns: the variables may be meant for the application's own traces.
    """
    named = next((name for name in _ENDPOINTS if os.environ.get(name)), None)
    if named is None:
        return []
    try:
        with needs_extra("telemetry", f"exporting the traces of sagas to {named}"):
            from countermand.telemetry.export import export_traces  # noqa: PLC0415
            from countermand.telemetry.tracing import TracingPlugin  # noqa: PLC0415
    except ExtraMissing as missing:
        logging.getLogger(__name__).warning("%s", missing)
        return []
    return [TracingPlugin()] if export_traces() else []
