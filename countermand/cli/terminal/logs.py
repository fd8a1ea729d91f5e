"""The logs of our server commands on standard error, including those of libraries."""

import json
import logging
import sys
from datetime import UTC, datetime

from typing_extensions import override

from countermand.cli.terminal.escaping import visible
from countermand.saga.model.masking import masked_for_log

_STANDARD_ATTRIBUTES = {*vars(logging.makeLogRecord({})), "message", "asctime"}
"""Any other attribute of a record is an ``extra``, such as the workflow and the activity that Temporal adds."""


def log_to_stderr() -> None:
    """Write readable lines to a terminal and JSON elsewhere, without secrets and email addresses."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Readable() if sys.stderr.isatty() else _JsonLines())
    logging.basicConfig(handlers=[handler], level=logging.WARNING)


class _Readable(logging.Formatter):
    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    @override
    def format(self, record: logging.LogRecord) -> str:
        return visible(masked_for_log(super().format(record)))


class _JsonLines(logging.Formatter):
    @override
    def format(self, record: logging.LogRecord) -> str:
        line = {name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRIBUTES} | {
            "timestamp": datetime.fromtimestamp(record.created, UTC).isoformat(),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": record.getMessage(),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return masked_for_log(json.dumps(line, default=repr))
