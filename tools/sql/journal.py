"""The journal makes every write reversible: it keeps what was there before, under the call's idempotency key.

A call and its entry are one transaction. So a duplicate call has one effect, an undo restores exactly the rows that the
call changed, and an undo that arrives first leaves an entry that refuses the late call.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from pydantic import BaseModel, JsonValue
from pydantic_core import to_jsonable_python
from sqlalchemy import Connection, RowMapping, exists, select, type_coerce
from sqlalchemy.exc import DBAPIError, IntegrityError, OperationalError

from countermand.saga.model.conflicts import Conflict, Difference
from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.outlook import Cell, Outlook, mark
from countermand.saga.model.types import Frozen, ProbeAnswer, Probed, StepContext, Undone
from countermand.saga.model.wording import for_developer
from countermand.tools.sql.bookkeeping import JOURNAL, Contention, is_rejection, reason_of
from countermand.tools.sql.capture import Capture, check_accounted
from countermand.tools.sql.dialects.base import PASSIVE, ForeignKey
from countermand.tools.sql.marks import Busy, check_last_writer, check_refusal, marks_of, place_marks, remove_marks
from countermand.tools.sql.rows import Rows
from countermand.tools.sql.tables import (
    AsStored,
    Change,
    Definition,
    Image,
    Tables,
    bound,
    differing,
    matches,
    number,
    part,
    plus,
)

ArgsT = TypeVar("ArgsT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)

_MOST_PREVIEWED = 200
"""The columns and rows of one call that a preview lists. Its trial of the undo covers all."""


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
        Contention: The same call, or its undo, runs concurrently.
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
        Contention: The call, or the same undo, runs concurrently.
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


def preview_undo(tables: Tables, call: StepContext) -> Outlook:
    """Compare the rows that a call has changed, and try its undo. That attempt is always rolled back."""
    entry = _entry(tables.connection, call.step_key)
    if entry is None or not entry["effective"] or _entry(tables.connection, _undo_key(call)):
        return Outlook(is_gone=True)
    changes = _Images.model_validate_json(entry["images"]).changes
    marks = [*marks_of(tables, changes)]
    outlook = Outlook(
        cells=tuple(_cells_of(tables, changes))[:_MOST_PREVIEWED],
        # The undos of one counter keep their order too: a credit can only be taken back after the debit that used it.
        changes=tuple(mark(each.resource) for each in marks if each.change or not each.shared)[:_MOST_PREVIEWED],
        uses=tuple(mark(each.resource) for each in marks if each.shared)[:_MOST_PREVIEWED],
    )
    try:
        with tables.connection.begin_nested() as savepoint:
            check_last_writer(tables, call, changes)
            tables.dialect.watch()
            restore(tables, changes)
            savepoint.rollback()
    except OperationalError:
        raise
    except Busy:
        return outlook.model_copy(update={"obstacle": "another saga has changed its rows"})
    except (ToolRefused, DBAPIError) as error:
        reason = reason_of(error) if isinstance(error, DBAPIError) else str(error)
        return outlook.model_copy(update={"obstacle": for_developer("its rows can't be restored", reason)})
    return outlook


def _cells_of(tables: Tables, changes: Sequence[Change]) -> Iterator[Cell]:
    """The columns that a call has set. Its amounts are subtracted from counters, whatever those hold by now."""
    counted = {change.name for change in changes if change.counted}
    for name in dict.fromkeys(change.name for change in changes if change.name not in counted):
        of_row = [change for change in changes if change.name == name]
        first = of_row[0]
        current = tables.image(tables.get(first.table), first.key) or {}
        written = dict.fromkeys(column for change in of_row for column in change.written)
        for column in tables.significant(first.table, written):
            values = Difference(
                name=f"{name}: {column}",
                old=_as_json((first.before or {}).get(column)),
                ours=_as_json((of_row[-1].after or {}).get(column)),
                current=_as_json(current.get(column)),
            )
            if values.old != values.ours:
                yield Cell.of("row", values)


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
        raise Contention("the same call runs concurrently") from error


# Reverses captured changes: compare, restore, and check the result.


def restore(tables: Tables, changes: Sequence[Change]) -> None:
    """Reverse changes, the last one first.

    Raises:
        ToolRefused: That would overwrite a later change, or did not restore exactly. Roll the transaction back.
    """
    tables.dialect.defer_constraints()
    for change in reversed(changes):
        definition = tables.writable(change.table)
        if set(definition.key) != set(change.key):
            raise ToolRefused(f"a migration has changed the primary key of {change.table}")
        _check_kinds(tables, definition, change)
        if change.before is None:
            _undo_insert(tables, definition, change, changes)
        elif change.after is None:
            _undo_delete(tables, definition, change, change.before)
        else:
            _undo_update(tables, definition, change, part(change.before, change.written))
    check_accounted(tables)


def rehearse(tables: Tables, changes: Sequence[Change]) -> None:
    """Try the undo, and discard it: only the database knows what its triggers, rules and privileges allow.

    Raises:
        ToolRefused: The undo would fail.
    """
    try:
        with tables.connection.begin_nested() as savepoint:
            restore(tables, changes)
            savepoint.rollback()
    except OperationalError:
        raise
    except (ToolRefused, DBAPIError) as error:
        written = ", ".join(sorted({change.table for change in changes}))
        reason = reason_of(error) if isinstance(error, DBAPIError) else error
        raise ToolRefused(f"the change to {written} could not be undone, so it was not made: {reason}") from error


def _undo_insert(tables: Tables, definition: Definition, change: Change, of_call: Sequence[Change]) -> None:
    _compare(tables, change, tables.image(definition, change.key, deleting=True))
    for foreign_key in definition.children:
        if foreign_key.on_delete not in PASSIVE:
            _check_referrers(tables, foreign_key, change, allowed=[change])
        elif not tables.dialect.names_violations:
            _check_referrers(tables, foreign_key, change, allowed=of_call)
    tables.connection.execute(definition.table.delete().where(matches(definition.table, change.key)))
    tables.dialect.accounted[change.table] += 1
    if tables.image(definition, change.key) is not None:
        raise ToolRefused(f"a trigger or rule keeps {change.name} from being deleted")


def _undo_delete(tables: Tables, definition: Definition, change: Change, row: Image) -> None:
    if tables.image(definition, change.key) is not None:
        raise UndoConflict(f"{change.name} was inserted again since")
    if added := [name for name in definition.stored if name not in row]:
        # A column that is missing may have been renamed instead of dropped.
        _check_columns(definition, row)
    tables.dialect.reinsert(definition.table, bound(part(row, definition.stored)))
    _verify(tables, change, row)
    if added:
        _check_backfill(tables, definition, change, added)


def _undo_update(tables: Tables, definition: Definition, change: Change, values: Image) -> None:
    _check_columns(definition, values)
    current = _compare(tables, change, tables.image(definition, change.key))
    # A column that differs by now is a counter (subtract this call's amount) or harmless (keep its value).
    for name in differing(part(change.after or {}, values), current):
        values[name] = plus(current[name], change.amounts[name].copy_negate()) if change.counted else current[name]
    if not (changed := differing(values, current)):
        return
    for cascaded in change.cascaded:
        _compare(tables, cascaded, tables.image(tables.get(cascaded.table), cascaded.key))
    for foreign_key in definition.children:
        if foreign_key.on_update not in PASSIVE and set(foreign_key.referred) & set(changed):
            _check_referrers(tables, foreign_key, change, allowed=change.cascaded)
    update = definition.table.update().where(matches(definition.table, change.key))
    tables.connection.execute(update.values(bound(part(values, changed))))
    _verify(tables, change, current | values)
    for cascaded in change.cascaded:
        _verify(tables, cascaded, part(cascaded.before or {}, cascaded.written))


def _compare(tables: Tables, change: Change, current: Image | None) -> Image:
    """Return the current row, unless a written column was changed since. A counter may have any number."""
    if current is None:
        raise UndoConflict(f"{change.name} was deleted since")
    written = tables.significant(change.table, part(change.after or {}, change.written))
    changed = [
        name for name in differing(written, current) if not (change.counted and number(current[name]).is_finite())
    ]
    if changed:
        old = change.before or {}
        differences = [
            Difference(
                name=name,
                old=_as_json(old.get(name)),
                ours=_as_json(written[name]),
                current=_as_json(current.get(name)),
            )
            for name in changed
        ]
        # The rows of a call are restored together or not at all, and other rows may depend on the new values.
        conflict = Conflict.of(differences, can_be_overwritten=False)
        raise UndoConflict(
            f"{change.name} was changed since by another program or a trigger ({conflict.names})", conflict
        )
    return current


def _as_json(value: object) -> JsonValue:
    return to_jsonable_python(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings")


def _verify(tables: Tables, change: Change, expected: Image) -> None:
    tables.dialect.accounted[change.table] += 1
    restored = tables.image(tables.get(change.table), change.key)
    if restored is None:
        raise ToolRefused(f"a trigger or rule keeps {change.name} from being restored")
    wrong = [
        f"{change.table}.{name}"
        for name in differing(tables.significant(change.table, expected), restored)
        if name not in change.amounts or number(expected[name]) != number(restored[name])
    ]
    if wrong:
        reason = f"the database does not keep the restored value of {', '.join(wrong)}"
        raise ToolRefused(for_developer(reason, f"if it may differ after an undo, declare harmless={wrong}"))


def _check_referrers(tables: Tables, foreign_key: ForeignKey, change: Change, *, allowed: Iterable[Change]) -> None:
    own = [other.key for other in allowed if other.table == foreign_key.child]
    key = tables.get(foreign_key.child).key
    if any(part(referrer, key) not in own for referrer in tables.referrers(foreign_key, change.key)):
        raise UndoConflict(f"rows of {foreign_key.child} now refer to {change.name}")


def _check_columns(definition: Definition, image: Image) -> None:
    if missing := image.keys() - definition.stored:
        raise ToolRefused(f"a migration has dropped or renamed {definition.name}.{min(missing)}")


def _check_kinds(tables: Tables, definition: Definition, change: Change) -> None:
    """Refuse the undo if a migration changed a written column's type: the journal's values were not converted."""
    for name in tables.significant(change.table, part(change.before or {}, change.written)):
        if definition.kinds.get(name) not in {None, change.kinds[name]}:
            column = f"{change.table}.{name}"
            raise ToolRefused(
                f"a migration has changed the type of {column}; "
                f"if its former values are still right, declare harmless={[column]}"
            )


def _check_backfill(tables: Tables, definition: Definition, change: Change, added: Sequence[str]) -> None:
    """Refuse to restore a row with a new column's default, unless all other rows have that default too."""
    defaults = tables.significant(change.table, part(tables.image(definition, change.key) or {}, added))
    for name, default in bound(defaults).items():
        stored = type_coerce(tables.dialect.exact(definition.table.c[name]), AsStored())
        if tables.connection.scalar(select(exists().where(stored.is_distinct_from(default)))):
            column = f"{change.table}.{name}"
            raise ToolRefused(
                f"{column} was added and filled in while {change.name} was deleted; "
                f"if the row may return with the column's default, declare harmless={[column]}"
            )
