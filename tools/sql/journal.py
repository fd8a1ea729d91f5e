"""The journal makes every write reversible: it keeps what was there before, under the call's idempotency key.

A call and its entry are one transaction. So a duplicate call has one effect, an undo restores exactly the rows that the
call changed, and an undo that arrives first leaves an entry that refuses the late call.
"""

from collections.abc import Callable
from typing import TypeVar

from pydantic import BaseModel, TypeAdapter
from sqlalchemy import Boolean, Column, Connection, DateTime, Integer, RowMapping, String, Table, Text, func, select
from sqlalchemy.dialects.mysql import LONGTEXT
from sqlalchemy.exc import IntegrityError

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import ProbeAnswer, Probed, StepContext, Undone
from countermand.tools.sql.images import BOOKKEEPING, RowImage, key_text, restore
from countermand.tools.sql.rows import Rows

ArgsT = TypeVar("ArgsT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)


def _long() -> Text:
    return Text().with_variant(LONGTEXT(), "mysql", "mariadb")


JOURNAL = Table(
    "countermand_journal",
    BOOKKEEPING,
    Column("no", Integer, primary_key=True),
    Column("key", key_text(), nullable=False, unique=True),
    Column("direction", String(4), nullable=False),
    Column("effective", Boolean, nullable=False),
    Column("args", _long()),
    Column("result", _long()),
    Column("images", _long()),
    Column("written_at", DateTime, nullable=False, server_default=func.now()),
)
"""All calls and undos, in order. An entry is needed for as long as its saga can be undone or revoked."""

_IMAGES = TypeAdapter(list[RowImage])


class Conflict(Exception):
    """Another transaction wrote the same entry: run this one again."""


def write_once(
    rows: Rows, call: StepContext, args: ArgsT, write: Callable[[Rows, ArgsT], ResultT], result_model: type[ResultT]
) -> ResultT:
    """Execute a write once per key; a duplicate returns the first result.

    Raises:
        ToolRefused: ``write`` refuses, the call was undone, or the key was used with other arguments.
        Conflict: The same call, or its undo, runs concurrently.
    """
    if entry := _entry(rows.connection, call.key):
        if not entry["effective"] or _entry(rows.connection, _undo_key(call)):
            raise ToolRefused("this call was undone and can't be executed any more")
        if entry["args"] != args.model_dump_json():
            raise ToolRefused(f"the key {call.key} was used with other arguments")
        return result_model.model_validate_json(entry["result"])
    # Written first, so that a concurrent undo of this call waits for this transaction.
    _note(rows.connection, call.key, "do", effective=True)
    result = write(rows, args)
    images = _IMAGES.dump_json(rows.images).decode()
    noted = {"args": args.model_dump_json(), "result": result.model_dump_json(), "images": images}
    rows.connection.execute(JOURNAL.update().where(JOURNAL.c.key == call.key).values(noted))
    return result


def undo_once(rows: Rows, call: StepContext) -> Undone:
    """Restore the rows that a call changed, all or none.

    Raises:
        ToolRefused: A row was changed since.
        Conflict: The call, or the same undo, runs concurrently.
    """
    if undone := _entry(rows.connection, _undo_key(call)):
        return Undone(effective=undone["effective"])
    entry = _entry(rows.connection, call.step_key)
    if entry is None:
        _note(rows.connection, call.step_key, "do", effective=False)
    effective = entry is not None and bool(entry["effective"])
    _note(rows.connection, _undo_key(call), "undo", effective=effective)
    if entry is not None and effective:
        for image in reversed(_IMAGES.validate_json(entry["images"])):
            restore(rows.connection, rows.table(image.table), image, call.step_key)
    return Undone(effective=effective)


def find_by_key(rows: Rows, call: StepContext, result_model: type[ResultT]) -> Probed[ResultT]:
    """Look a call up in the journal."""
    entry = _entry(rows.connection, call.step_key)
    if entry is None or not entry["effective"] or _entry(rows.connection, _undo_key(call)):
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
        raise Conflict from error
