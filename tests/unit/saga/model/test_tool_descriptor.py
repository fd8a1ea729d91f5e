"""A described tool is stored under the names that every release has used."""

from dataclasses import replace

import pytest

from countermand.saga.model.tool_descriptor import ToolDescriptor, describe
from countermand.saga.model.tool_options import UndoBy

PAY = ToolDescriptor(options={"name": "pay", "effect": "compensable", "idempotent": True}, functions=(), undo="")


@pytest.mark.parametrize(
    ("undo_by", "stored"),
    [
        (UndoBy.VALUES, ["idempotent"]),
        (UndoBy.ID, ["undoes_by_id", "idempotent"]),
        (UndoBy.KEY, ["undoes_by_key", "idempotent"]),
        (UndoBy.FENCED_KEY, ["undoes_by_key", "idempotent", "rejects_late_calls"]),
        (UndoBy.REFERENCE, ["undoes_by_reference", "idempotent"]),
    ],
)
def test_undo_by_is_written_and_read_as_flags(undo_by: UndoBy, stored: list[str]) -> None:
    described = describe(replace(PAY.as_tool(), undo_by=undo_by, dynamic=False))

    assert [name for name, value in described.options.items() if value is True] == stored
    assert described.is_readable
    assert described.as_tool().undo_by is undo_by
