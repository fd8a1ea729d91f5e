"""Size limits: Temporal's, and the lower ones that keep a saga's payloads, messages and history below them.

The server refuses a command that is too large, and the SDK retries it forever: the workflow is stuck. So no
command may get that large. Sizes are bytes of JSON as the payload converter writes it; encryption adds about 100 bytes
a payload.
"""

import json

from pydantic import JsonValue
from pydantic_core import to_json

MAX_BYTES = 256_000
"""The limit for a tool's arguments, and for its result.

The replies to a graph's eight concurrent calls may share a gRPC message. Over 4 MB, Temporal terminates the workflow.
"""

STORED_MAX_BYTES = 20_000_000
"""The limit for a result with an external storage, which leaves only a reference in the history."""

SINGLE_VALUE_BYTES = 950_000
"""The limit for a value that is sent on its own, such as a webhook's result: two fit into one payload."""

INLINE_BYTES = 128_000
"""The limit for the arguments and result in an undo's input; larger ones are read from the saga's histories."""

TRANSFER_BYTES = 512_000
"""The limit for all arguments and results that one workflow hands to another; each undo reads the others itself."""

IN_FLIGHT_BYTES = 2_000_000
"""The limit for the arguments of concurrent calls: those that start together share a gRPC message of at most 4 MB."""

MAX_STEPS = 500
"""The most steps of a saga: each has a row in its report, and in the inputs of recovery and of residuals."""

HISTORY_BYTES = 15_000_000
HISTORY_EVENTS = 15_000
"""The history size from which a saga takes no further step. The server terminates a workflow at 50 MB or 51,200 events;
undoing all steps adds at most as much as running them did, and twice as much if an undo is repeated."""

TEXT_BYTES = 1_000
"""The limit for an explanation: a cause, a residual's message, an undo's detail. Each step may have one."""

SEARCHED_CHARACTERS = 100_000
"""How much of an error's text is searched for secrets and links; much less of it is kept. A provider may answer with
megabytes. A search of those takes seconds at each attempt, in which the worker's event loop serves no other saga."""


def json_bytes(value: JsonValue) -> int:
    """The size of a value as JSON; a lone surrogate, which UTF-8 can't carry, counts in its escaped form."""
    try:
        return len(to_json(value))
    except ValueError:
        return len(json.dumps(value))


def truncated(text: str, limit: int = TEXT_BYTES) -> str:
    """The text, cut to at most ``limit`` bytes of UTF-8. Truncating it again changes nothing."""
    given = text.encode("utf-8", "surrogatepass")
    if len(given) <= limit:
        return text
    mark = f" ... (cut: it had {len(given):,} bytes)"
    return given[: limit - len(mark)].decode("utf-8", "ignore") + mark


def over_limit(what: str, size: int, limit: int, note: str = "pass a reference instead") -> str | None:
    """Return an error message if ``size`` exceeds ``limit``, and otherwise None."""
    if size <= limit:
        return None
    return f"its {what} has {size:,} bytes as JSON, and may have {limit:,} ({note})"
