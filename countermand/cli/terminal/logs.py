"""Structured logs of servers on standard error, including those of libraries."""

import io
import logging
import sys
from typing import TextIO

import structlog
from structlog.typing import EventDict, ExcInfo, Processor, WrappedLogger

from countermand.cli.terminal.escaping import visible
from countermand.saga.model.masking import masked_for_log


def log_to_stderr() -> None:
    """Write readable lines to a terminal and JSON elsewhere, without secrets and email addresses."""
    shared: list[Processor] = [
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    # Local variables in a traceback would include the arguments of the failed tool.
    tracebacks = structlog.tracebacks.ExceptionDictTransformer(show_locals=False)
    terminal = sys.stderr.isatty()
    last: list[Processor] = (
        [_as_visible, structlog.dev.ConsoleRenderer(exception_formatter=_visible_traceback)]
        if terminal
        else [structlog.processors.ExceptionRenderer(tracebacks), structlog.processors.JSONRenderer()]
    )
    last.append(_without_secrets)
    structlog.configure(processors=[*shared, *last], logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.add_logger_name, structlog.stdlib.ExtraAdder()],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *last],
        )
    )
    logging.basicConfig(handlers=[handler], level=logging.WARNING)


def _as_visible(_logger: WrappedLogger, _method: str, line: EventDict) -> EventDict:
    """Escape all fields before the renderer adds its colours. JSON needs no extra escaping."""
    return {name: visible(value) if isinstance(value, str) else value for name, value in line.items()}


def _visible_traceback(out: TextIO, failed: ExcInfo) -> None:
    written = io.StringIO()
    structlog.dev.plain_traceback(written, failed)
    out.write(visible(written.getvalue()))


def _without_secrets(_logger: WrappedLogger, _method: str, line: EventDict | str) -> str:
    """The last processor masks the whole line: message, fields and traceback."""
    return masked_for_log(str(line))
