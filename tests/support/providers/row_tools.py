"""A tool whose results are rows, as of a database, and whose undos can fail."""

import asyncio
from datetime import timedelta
from typing import Literal

from countermand import Call, ProbeResult, StepContext, ToolRefused, ToolUnavailable, UndoResult
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel
from countermand.tools import ProbeAnswer
from countermand.tools.decorators import compensable
from countermand.tools.results import has_returned


class Keep(FrozenModel):
    """How many rows to keep, and whether the call or its undo fails."""

    rows: int = 0
    refused: bool = False
    undo: Literal["", "unavailable", "cancelled"] = ""


class Row(FrozenModel):
    """One row."""

    id: int
    name: str
    price: float
    ok: bool = True


class Kept(FrozenModel):
    """The rows."""

    rows: tuple[Row, ...]


DROPPED: dict[str, list[int]] = {}
"""The steps that were undone, in order, by saga."""


async def drop_rows(call: Call) -> UndoResult:
    """Delete the rows."""
    if call.args["undo"] == "unavailable":
        raise ToolUnavailable("no connection", retry_after=timedelta(milliseconds=10))
    if call.args["undo"] == "cancelled":
        # As a library does that cancels its requests when it loses a connection.
        raise asyncio.CancelledError
    dropped = DROPPED.setdefault(call.step.saga_id, [])
    if call.step.step_no in dropped:
        return UndoResult(effective=False)
    dropped.append(call.step.step_no)
    return UndoResult(effective=True)


async def find_rows(_call: Call) -> ProbeResult[Kept]:
    """Find no rows, since every call gets its answer."""
    return ProbeResult(ProbeAnswer.NOT_LANDED)


@compensable(
    undo=drop_rows,
    undo_by="fenced_key",
    success=has_returned,
    probe=find_rows,
    probe_by="key",
    idempotent=True,
    price="free",
).on_worker
async def keep_rows(
    call: StepContext,  # noqa: ARG001 - its undo is by key
    *,
    rows: int = 0,
    refused: bool = False,
    undo: Literal["", "unavailable", "cancelled"] = "",  # noqa: ARG001 - for its undo
) -> Kept:
    """Keep some rows."""
    if refused:
        raise ToolRefused("no room")
    return Kept(rows=tuple(Row(id=no, name=f"row {no}".ljust(500), price=no * 1.25) for no in range(rows)))


TOOLS = Toolset(keep_rows)
