"""The journal makes every write reversible: it keeps what was there before, under the call's idempotency key.

A call and its entry are one transaction, and keys are unique. For a call with the key ``k``:

- The call adds the entry ``k``, with its arguments, its result and its row images.
- A duplicate of the call finds ``k``, and returns the recorded result.
- The undo restores the images of ``k``, and adds ``k:undo``. A duplicate of the undo finds that entry.
- An undo that arrives before its call adds ``k`` itself, as not effective. The late call finds it, and is refused.

A call also locks its rows against other sagas until its own saga ends (``row_locks.py``).
"""

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from pydantic import BaseModel
from sqlalchemy import Connection, RowMapping, select
from sqlalchemy.exc import DBAPIError, IntegrityError, OperationalError

from countermand.saga.model.changed_values import ChangedValue, UndoPreview, short_digest
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.types import FrozenModel, ProbeAnswer, ProbeResult, StepContext, UndoResult
from countermand.tools.sql.bookkeeping import JOURNAL, TransactionContention, is_rejection, reason_of
from countermand.tools.sql.capture import ChangeCapture
from countermand.tools.sql.reversal import difference_of, rehearse, restore
from countermand.tools.sql.row_images import RowChange
from countermand.tools.sql.row_locks import (
    RowLockBusy,
    acquire_row_locks,
    check_last_writer,
    check_refusal,
    remove_row_locks,
    row_locks_of,
)
from countermand.tools.sql.rows import Rows
from countermand.tools.sql.tables import TableCatalog

ArgsT = TypeVar("ArgsT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)

_MAX_PREVIEWED = 200
"""How many columns and rows of one call a preview lists. The preview's trial of the undo covers all of them."""


class _JournalImages(FrozenModel):
    """The JSON in the journal's column ``images``."""

    model_config = RowChange.model_config

    changes: list[RowChange]


def write_once(
    tables: TableCatalog,
    call: StepContext,
    args: ArgsT,
    write: Callable[[Rows, ArgsT], ResultT],
    result_model: type[ResultT],
) -> ResultT:
    """Execute a write once per key; a duplicate returns the first result.

    Raises:
        ToolRefused: ``write`` refuses or could not be undone, the call was undone, or its key had other arguments.
        RowLockBusy: Another saga has locked a row.
        TransactionContention: The same call, or its undo, runs concurrently.
    """
    if entry := _read_entry(tables.connection, call.key):
        if not _is_in_effect(tables.connection, call, entry):
            raise ToolRefused("this call was undone and can't be executed any more")
        if entry["args"] != args.model_dump_json():
            raise ToolRefused(f"the key {call.key} was used with other arguments")
        return result_model.model_validate_json(entry["result"])

    # The entry is added first, so that a concurrent undo of this call waits for this transaction.
    _add_entry(tables.connection, call.key, "do", effective=True)

    capture = ChangeCapture(tables)
    try:
        # The savepoint keeps the transaction usable after a failed statement, for ``check_refusal``.
        with tables.connection.begin_nested(), capture.listening(), Rows(tables, call.key) as rows:
            result = write(rows, args)
    except (ToolRefused, DBAPIError) as error:
        is_refusal = isinstance(error, ToolRefused) or is_rejection(error)
        # A tool that tried to commit has lost its connection.
        if is_refusal and not tables.connection.invalidated:
            # If an open saga may have caused the refusal, this raises ``RowLockBusy``, and the call is retried later.
            check_refusal(tables, call)
        raise

    if capture.needs_rehearsal:
        rehearse(tables, capture.changes)
    acquire_row_locks(tables, call, capture.changes)

    images = _JournalImages(changes=capture.changes).model_dump_json()
    outcome = {"args": args.model_dump_json(), "result": result.model_dump_json(), "images": images}
    tables.connection.execute(JOURNAL.update().where(JOURNAL.c.key == call.key).values(outcome))
    return result


def undo_once(tables: TableCatalog, call: StepContext) -> UndoResult:
    """Restore the rows that a call changed, all or none.

    Raises:
        ToolRefused: A row was changed since.
        RowLockBusy: Another saga has locked a row.
        TransactionContention: The call, or the same undo, runs concurrently.
    """
    if earlier_undo := _read_entry(tables.connection, _undo_key(call)):
        return UndoResult(effective=earlier_undo["effective"])

    entry = _read_entry(tables.connection, call.step_key)
    if entry is None:
        # The call may still be on its way. Taking its key makes ``write_once`` refuse it.
        _add_entry(tables.connection, call.step_key, "do", effective=False)
    if entry is None or not entry["effective"]:
        _add_entry(tables.connection, _undo_key(call), "undo", effective=False)
        return UndoResult(effective=False)

    _add_entry(tables.connection, _undo_key(call), "undo", effective=True)
    changes = _changes_of(entry)
    _check_and_restore(tables, call, changes)
    remove_row_locks(tables, call, changes)
    return UndoResult(effective=True)


def preview_undo(tables: TableCatalog, call: StepContext) -> UndoPreview:
    """Describe what the undo of a call would change, and what would stop the undo. Nothing is changed."""
    entry = _read_entry(tables.connection, call.step_key)
    if entry is None or not _is_in_effect(tables.connection, call, entry):
        return UndoPreview(is_gone=True)

    changes = _changes_of(entry)
    locks = list(row_locks_of(tables, changes))
    cells = tuple(_changed_values_of(tables, changes))
    # A revocation orders the undos of its sagas by what each one changes, and by what it only uses, such as the
    # customer to which an order refers. A row with a counter counts as changed although its lock is shared: a credit
    # can only be undone after the debit that has spent it.
    changed = tuple(short_digest(each.resource) for each in locks if each.change or not each.shared)
    used = tuple(short_digest(each.resource) for each in locks if each.shared)
    preview = UndoPreview(cells=cells[:_MAX_PREVIEWED], changes=changed[:_MAX_PREVIEWED], uses=used[:_MAX_PREVIEWED])

    if obstacle := _try_undo(tables, call, changes):
        return preview.model_copy(update={"obstacle": obstacle})
    return preview


def _try_undo(tables: TableCatalog, call: StepContext, changes: Sequence[RowChange]) -> str | None:
    """Run a call's undo in a savepoint that is always rolled back. Returns why the undo fails, or None if it works."""
    try:
        with tables.connection.begin_nested() as savepoint:
            _check_and_restore(tables, call, changes)
            savepoint.rollback()
    except OperationalError:
        # A deadlock or a lost connection says nothing about the undo.
        raise
    except RowLockBusy:
        return "another saga has changed its rows"
    except (ToolRefused, DBAPIError) as error:
        reason = reason_of(error) if isinstance(error, DBAPIError) else str(error)
        return for_developer("its rows can't be restored", reason)
    return None


def _check_and_restore(tables: TableCatalog, call: StepContext, changes: Sequence[RowChange]) -> None:
    """Reverse a call's changes, unless another saga has written the same columns since."""
    check_last_writer(tables, call, changes)
    # ``restore`` ends by asking the dialect whether a trigger has written anything else since this point.
    tables.dialect.watch()
    restore(tables, changes)


def _changed_values_of(tables: TableCatalog, changes: Sequence[RowChange]) -> Iterator[ChangedValue]:
    """Yield each column that a call has changed, with its old, new and current value, for a preview."""
    # A call may have written one row several times.
    changes_by_row: dict[str, list[RowChange]] = {}
    for change in changes:
        changes_by_row.setdefault(change.name, []).append(change)

    for row, changes_of_row in changes_by_row.items():
        if any(change.counted for change in changes_of_row):
            # The undo subtracts from a counter whatever its value is by then, so there is nothing to compare.
            continue
        first = changes_of_row[0]
        last = changes_of_row[-1]
        current = tables.image(tables.get(first.table), first.key) or {}
        written = [column for change in changes_of_row for column in change.written]

        for column in tables.significant(first.table, written):
            values = difference_of(
                f"{row}: {column}",
                old=first.old_values.get(column),
                ours=last.new_values.get(column),
                current=current.get(column),
            )
            if values.old != values.ours:
                yield ChangedValue.of("row", values)


def find_by_key(tables: TableCatalog, call: StepContext, result_model: type[ResultT]) -> ProbeResult[ResultT]:
    """Probe a call: look its key up in the journal. A call that was undone counts as not landed."""
    entry = _read_entry(tables.connection, call.step_key)
    if entry is None or not _is_in_effect(tables.connection, call, entry):
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    return ProbeResult(ProbeAnswer.LANDED, result_model.model_validate_json(entry["result"]))


def _is_in_effect(connection: Connection, call: StepContext, entry: RowMapping) -> bool:
    """Whether the call with this entry has changed the database, and has not been undone since."""
    if not entry["effective"]:
        # The undo has arrived first, and has added the entry.
        return False
    return _read_entry(connection, _undo_key(call)) is None


def _changes_of(entry: RowMapping) -> list[RowChange]:
    return _JournalImages.model_validate_json(entry["images"]).changes


def _undo_key(call: StepContext) -> str:
    return f"{call.step_key}:undo"


def _read_entry(connection: Connection, key: str) -> RowMapping | None:
    return connection.execute(select(JOURNAL).where(JOURNAL.c.key == key)).mappings().first()


def _add_entry(connection: Connection, key: str, direction: str, *, effective: bool) -> None:
    """Add an entry whose key was free a moment ago. Raises ``TransactionContention`` if the key is now taken."""
    try:
        connection.execute(JOURNAL.insert().values(key=key, direction=direction, effective=effective))
    except IntegrityError as error:
        raise TransactionContention("the same call runs concurrently") from error
