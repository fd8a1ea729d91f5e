"""The export of traces follows OpenTelemetry's standard variables, and never holds a command up."""

import asyncio
import os
import sys
from subprocess import PIPE

import pytest

from countermand.cli.options.http_server import listen

ONE_SPAN = """
import os, time
from opentelemetry import trace
from countermand.telemetry.configured import tracing_plugins
from countermand.telemetry.export import flush_traces

tracing_plugins()
trace.get_tracer("test").start_span("run").end()
began = time.monotonic()
flush_traces()
print(time.monotonic() - began, flush=True)
os._exit(0)
"""


async def export(**variables: str) -> tuple[bool, float, str]:
    """Export to a collector that never answers. Returns whether it was called, the flush's seconds, and the log."""
    with listen() as collector:
        collector.setblocking(False)
        endpoint = f"http://127.0.0.1:{collector.getsockname()[1]}"
        environment = {**os.environ, "OTEL_EXPORTER_OTLP_ENDPOINT": endpoint, **variables}
        command = await asyncio.create_subprocess_exec(
            sys.executable, "-c", ONE_SPAN, env=environment, stdout=PIPE, stderr=PIPE
        )
        seconds, log = await command.communicate()
        try:
            collector.accept()[0].close()
        except BlockingIOError:
            return False, float(seconds), log.decode()
        return True, float(seconds), log.decode()


async def test_a_collector_that_hangs_delays_an_exit_only_briefly() -> None:
    was_called, seconds, _ = await export(OTEL_EXPORTER_OTLP_TIMEOUT="30")

    assert was_called
    assert seconds < 15


@pytest.mark.parametrize(
    ("variable", "value", "logged"),
    [
        ("OTEL_TRACES_EXPORTER", "none", ""),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf"),
    ],
)
async def test_nothing_is_sent_that_the_variables_rule_out(variable: str, value: str, logged: str) -> None:
    was_called, _, log = await export(**{variable: value})

    assert not was_called
    assert logged in log
