"""Runtimes of Temporal's SDK: where its core writes its log, and where a worker serves its metrics."""

import logging
import os
from functools import cache

from temporalio.runtime import LogForwardingConfig, LoggingConfig, PrometheusConfig, Runtime, TelemetryConfig

from countermand.saga.model.errors import CountermandError

_FORWARDED = LoggingConfig(
    LoggingConfig.default.filter, forwarding=LogForwardingConfig(logging.getLogger("temporalio.core"))
)


class MetricsUnavailable(CountermandError):
    """The metrics can't be served at this address."""


class ForkedAfterConnect(CountermandError):
    """The process was forked after connecting. The SDK's native threads outlive its clients, so the child can crash."""

    def __str__(self) -> str:
        return (
            "this process was forked after Countermand had connected: connect only after the fork, as in a lifespan, "
            "or use multiprocessing's start method 'spawn'"
        )


def silent_runtime() -> Runtime:
    """Return the process's shared runtime for clients, without logs or metrics. Raises ``ForkedAfterConnect``."""
    runtime, creator_pid = _first_runtime()
    if creator_pid != os.getpid():
        raise ForkedAfterConnect
    return runtime


@cache
def _first_runtime() -> tuple[Runtime, int]:
    """Create the shared runtime once, and record the process's id. A forked child inherits both."""
    return create_runtime(), os.getpid()


@cache
def runtime_with_metrics(address: str) -> Runtime:
    """The process's runtime that serves metrics at an address, which it keeps. Raises ``MetricsUnavailable``."""
    return create_runtime(metrics=address)


def create_runtime(*, metrics: str | None = None, forward_log: bool = False) -> Runtime:
    """Create a runtime for clients and workers.

    By default, the core would write warnings to standard output, where a command prints its JSON.

    Args:
        metrics: The address at which it serves the metrics of its workers, at ``http://<address>/metrics``: Temporal's,
            and those that sagas, models and the janitor record with its meter.
        forward_log: Whether Python's ``logging`` receives the core's log. Only for a process that ends with
            ``os._exit``: while the interpreter shuts down, a forwarded line aborts the process.

    Raises:
        MetricsUnavailable: The address is invalid, or in use.
    """
    prometheus = None
    if metrics:
        prometheus = PrometheusConfig(
            bind_address=metrics, counters_total_suffix=True, unit_suffix=True, durations_as_seconds=True
        )
    try:
        return Runtime(telemetry=TelemetryConfig(logging=_FORWARDED if forward_log else None, metrics=prometheus))
    except (RuntimeError, ValueError) as error:
        raise MetricsUnavailable(
            f"can't serve metrics at {metrics} ({error}): use a free host:port, such as 127.0.0.1:9464"
        ) from error
