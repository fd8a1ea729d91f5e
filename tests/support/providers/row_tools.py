"""A tool whose results are rows, as of a database, and whose undos can fail."""

import asyncio
from datetime import timedelta
from typing import Literal

from countermand import ProbeResult, StepContext, ToolRefused, ToolUnavailable, UndoResult
from countermand.saga.model.tool_options import Guarantees
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel
from countermand.tools import ProbeAnswer
from countermand.tools.decorators import compensable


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


async def drop_rows(call: StepContext, args: Keep, result: Kept | None) -> UndoResult:  # noqa: ARG001 - the undo's signature
    """Delete the rows."""
    if args.undo == "unavailable":
        raise ToolUnavailable("no connection", retry_after=timedelta(milliseconds=10))
    if args.undo == "cancelled":
        # As a library does that cancels its requests when it loses a connection.
        raise asyncio.CancelledError
    dropped = DROPPED.setdefault(call.saga_id, [])
    if call.step_no in dropped:
        return UndoResult(effective=False)
    dropped.append(call.step_no)
    return UndoResult(effective=True)


async def find_rows(call: StepContext, args: Keep) -> ProbeResult[Kept]:  # noqa: ARG001 - the probe's signature
    """Find no rows, since every call gets its answer."""
    return ProbeResult(ProbeAnswer.NOT_LANDED)


@compensable(
    undo=drop_rows,
    probe=find_rows,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def keep_rows(call: StepContext, args: Keep) -> Kept:  # noqa: ARG001 - the tool's signature
    """Keep some rows."""
    if args.refused:
        raise ToolRefused("no room")
    return Kept(rows=tuple(Row(id=no, name=f"row {no}".ljust(500), price=no * 1.25) for no in range(args.rows)))


TOOLS = Toolset(keep_rows)
