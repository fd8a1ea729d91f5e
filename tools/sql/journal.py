"""The journal makes every write reversible: it keeps what was there before, under the call's idempotency key.

A call and its entry are one transaction. So a duplicate call has one effect, an undo restores exactly the rows that the
call changed, and an undo that arrives first leaves an entry that refuses the late call.
"""

from collections.abc import Callable
from typing import TypeVar

from pydantic import BaseModel
from sqlalchemy import Connection, RowMapping, select
from sqlalchemy.exc import DBAPIError, IntegrityError

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import Frozen, ProbeAnswer, Probed, StepContext, Undone
from countermand.tools.sql.bookkeeping import JOURNAL
from countermand.tools.sql.capture import Capture
from countermand.tools.sql.failures import Conflict, is_rejection
from countermand.tools.sql.images import Change
from countermand.tools.sql.marks import check_last_writer, check_refusal, place_marks, remove_marks
from countermand.tools.sql.restore import rehearse, restore
from countermand.tools.sql.rows import Rows
from countermand.tools.sql.tables import Tables

ArgsT = TypeVar("ArgsT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)


class _Images(Frozen):
    model_config = Change.model_config

    changes: list[Change]


def write_once(
    tables: Tables, call: StepContext, args: ArgsT, write: Callable[[Rows, ArgsT], ResultT], result_model: type[ResultT]
) -> ResultT:
    """Execute a write once per key; a duplicate returns the first result.

    Raises:
        ToolRefused: ``write`` refuses or could not be undone, the call was undone, or its key had other arguments.
        Busy: Another saga has marked a row.
        Conflict: The same call, or its undo, runs concurrently.
    """
    if entry := _entry(tables.connection, call.key):
        if not entry["effective"] or _entry(tables.connection, _undo_key(call)):
            raise ToolRefused("this call was undone and can't be executed any more")
        if entry["args"] != args.model_dump_json():
            raise ToolRefused(f"the key {call.key} was used with other arguments")
        return result_model.model_validate_json(entry["result"])
    # Written first, so that a concurrent undo of this call waits for this transaction.
    _note(tables.connection, call.key, "do", effective=True)
    capture = Capture(tables)
    try:
        with tables.connection.begin_nested(), capture.listening(), Rows(tables, call.key) as rows:
            result = write(rows, args)
    except (ToolRefused, DBAPIError) as error:
        if (isinstance(error, ToolRefused) or is_rejection(error)) and not tables.connection.invalidated:
            check_refusal(tables, call)
        raise
    if not capture.plain:
        rehearse(tables, capture.changes)
    place_marks(tables, call, capture.changes)
    images = _Images(changes=capture.changes).model_dump_json()
    noted = {"args": args.model_dump_json(), "result": result.model_dump_json(), "images": images}
    tables.connection.execute(JOURNAL.update().where(JOURNAL.c.key == call.key).values(noted))
    return result


def undo_once(tables: Tables, call: StepContext) -> Undone:
    """Restore the rows that a call changed, all or none.

    Raises:
        ToolRefused: A row was changed since.
        Busy: Another saga has marked a row.
        Conflict: The call, or the same undo, runs concurrently.
    """
    if undone := _entry(tables.connection, _undo_key(call)):
        return Undone(effective=undone["effective"])
    entry = _entry(tables.connection, call.step_key)
    if entry is None:
        _note(tables.connection, call.step_key, "do", effective=False)
    effective = entry is not None and bool(entry["effective"])
    _note(tables.connection, _undo_key(call), "undo", effective=effective)
    if entry is not None and effective:
        changes = _Images.model_validate_json(entry["images"]).changes
        check_last_writer(tables, call, changes)
        tables.dialect.watch()
        restore(tables, changes)
        remove_marks(tables, call, changes)
    return Undone(effective=effective)


def find_by_key(tables: Tables, call: StepContext, result_model: type[ResultT]) -> Probed[ResultT]:
    """Look a call up in the journal."""
    entry = _entry(tables.connection, call.step_key)
    if entry is None or not entry["effective"] or _entry(tables.connection, _undo_key(call)):
        return Probed(ProbeAnswer.NOT_LANDED)
    return Probed(ProbeAnswer.LANDED, result_model.model_validate_json(entry["result"]))


def _undo_key(call: StepContext) -> str:
    return f"{call.step_key}:undo"


def _entry(connection: Connection, key: str) -> RowMapping | None:
    return connection.execute(select(JOURNAL).where(JOURNAL.c.key == key)).mappings().first()


def _note(connection: Connection, key: str, direction: str, *, effective: bool) -> None:
    try:
        connection.execute(JOURNAL.insert().values(key=key, direction=direction, effective=effective))
    except IntegrityError as error:
        raise Conflict("the same call runs concurrently") from error
