"""Reverses the changes that a call has made to rows, unless that would destroy a later change.

Other programs use the same tables, and migrations change them. So each change is reversed in three stages. For a call
that has changed a price from 9 to 7:

1. Compare: the price must still be 7. If another program has set it to 8, the undo raises ``UndoConflict``.
2. Restore: the price is set to 9. The columns that the call did not write are left alone.
3. Verify: the row is read again, because a trigger or a rule may have altered or ignored the statement.

A column that the tool has declared ``harmless`` is neither compared nor verified. If the call added an amount to a
counter (``RowChange.counted``), the undo subtracts that amount instead of writing the old value.

After any failure the caller rolls the transaction back, so that a call's rows are restored together or not at all.
"""

from collections.abc import Iterable, Sequence

from pydantic import JsonValue
from pydantic_core import to_jsonable_python
from sqlalchemy import exists, select, type_coerce
from sqlalchemy.exc import DBAPIError, OperationalError

from countermand.saga.model.conflicts import Conflict, FieldDifference
from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.tools.sql.bookkeeping import reason_of
from countermand.tools.sql.capture import check_accounted
from countermand.tools.sql.dialects.base import PASSIVE, ForeignKey
from countermand.tools.sql.row_images import (
    RawColumnType,
    RowChange,
    RowImage,
    as_number,
    as_parameters,
    differing_columns,
    matches,
    only_columns,
    plus,
)
from countermand.tools.sql.tables import TableCatalog, TableDefinition


def restore(tables: TableCatalog, changes: Sequence[RowChange]) -> None:
    """Reverse changes, the last one first.

    Raises:
        ToolRefused: The undo would overwrite a later change, or did not restore exactly. Roll the transaction back.
    """
    # Rows return one at a time, so a constraint may hold again only once all of them are back.
    tables.dialect.defer_constraints()
    for change in reversed(changes):
        definition = tables.writable(change.table)
        if set(definition.key) != set(change.key):
            raise ToolRefused(f"a migration has changed the primary key of {change.table}")
        _check_kinds(tables, definition, change)

        if change.before is None:
            _undo_insert(tables, definition, change, changes)
        elif change.after is None:
            _undo_delete(tables, definition, change)
        else:
            _undo_update(tables, definition, change)
    check_accounted(tables)


def rehearse(tables: TableCatalog, changes: Sequence[RowChange]) -> None:
    """Try the undo, and discard it: only the database knows what its triggers, rules and privileges allow.

    Raises:
        ToolRefused: The undo would fail.
    """
    try:
        with tables.connection.begin_nested() as savepoint:
            restore(tables, changes)
            savepoint.rollback()
    except OperationalError:
        # A deadlock or a lost connection says nothing about the undo.
        raise
    except (ToolRefused, DBAPIError) as error:
        written = ", ".join(sorted({change.table for change in changes}))
        reason = reason_of(error) if isinstance(error, DBAPIError) else error
        raise ToolRefused(f"the change to {written} could not be undone, so it was not made: {reason}") from error


def difference_of(name: str, *, old: object, ours: object, current: object) -> FieldDifference:
    """Describe a column for an operator: its value before the call, after the call, and now."""
    return FieldDifference(name=name, old=_as_json(old), ours=_as_json(ours), current=_as_json(current))


def _as_json(value: object) -> JsonValue:
    return to_jsonable_python(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings")


def _undo_insert(
    tables: TableCatalog, definition: TableDefinition, change: RowChange, changes_of_call: Sequence[RowChange]
) -> None:
    """Delete a row that the call has inserted, unless another program has changed the row or refers to it."""
    _require_unchanged(tables, change, tables.image(definition, change.key, deleting=True))

    for foreign_key in definition.children:
        if foreign_key.on_delete not in PASSIVE:
            # The foreign key's action would silently delete or change the referrers. Only the row itself may be one.
            _check_referrers(tables, foreign_key, change, allowed=[change])
        elif not tables.dialect.names_violations:
            # SQLite would reject the delete too, but without saying which table is in the way. The call's own rows may
            # still refer to this one, since they are undone in the same transaction.
            _check_referrers(tables, foreign_key, change, allowed=changes_of_call)

    tables.connection.execute(definition.table.delete().where(matches(definition.table, change.key)))
    tables.dialect.accounted[change.table] += 1
    if tables.image(definition, change.key) is not None:
        raise ToolRefused(f"a trigger or rule keeps {change.name} from being deleted")


def _undo_delete(tables: TableCatalog, definition: TableDefinition, change: RowChange) -> None:
    """Insert a deleted row again. A migration may have added or dropped columns while the row was gone."""
    if tables.image(definition, change.key) is not None:
        raise UndoConflict(f"{change.name} was inserted again since")

    row = change.old_values
    added_columns = [name for name in definition.stored if name not in row]
    if added_columns:
        # The value of a dropped column can be left out. But if one column is gone and another is new, the column may
        # have been renamed, and the row would lose its value.
        _check_columns_exist(definition, row)

    tables.dialect.reinsert(definition.table, as_parameters(only_columns(row, definition.stored)))
    _verify_restored(tables, change, row)
    if added_columns:
        _check_backfill(tables, definition, change, added_columns)


def _undo_update(tables: TableCatalog, definition: TableDefinition, change: RowChange) -> None:
    """Write back the columns that the call has updated, unless another program has changed one of them since."""
    _check_columns_exist(definition, only_columns(change.old_values, change.written))
    current = _require_unchanged(tables, change, tables.image(definition, change.key))
    values = _values_to_restore(change, current)
    changing = differing_columns(values, current)
    if not changing:
        return

    # The update sets off the ON UPDATE actions of foreign keys. They may touch only the rows that the call's own update
    # has cascaded to, and those rows must be as the call left them.
    for cascaded in change.cascaded:
        _require_unchanged(tables, cascaded, tables.image(tables.get(cascaded.table), cascaded.key))
    for foreign_key in definition.children:
        if foreign_key.on_update not in PASSIVE and set(foreign_key.referred) & set(changing):
            _check_referrers(tables, foreign_key, change, allowed=change.cascaded)

    update = definition.table.update().where(matches(definition.table, change.key))
    tables.connection.execute(update.values(as_parameters(only_columns(values, changing))))

    _verify_restored(tables, change, current | values)
    for cascaded in change.cascaded:
        _verify_restored(tables, cascaded, only_columns(cascaded.old_values, cascaded.written))


def _values_to_restore(change: RowChange, current: RowImage) -> RowImage:
    """Return the values that the written columns of an updated row must have after the undo."""
    values = only_columns(change.old_values, change.written)
    # The row has passed ``_require_unchanged``, so a column that has changed since is a counter or is harmless.
    changed_since = differing_columns(only_columns(change.new_values, values), current)
    for name in changed_since:
        if change.counted:
            # Other calls' additions must remain, so only this call's amount is subtracted.
            values[name] = plus(current[name], change.amounts[name].copy_negate())
        else:
            # A harmless column, such as ``updated_at``, keeps its newer value.
            values[name] = current[name]
    return values


def _require_unchanged(tables: TableCatalog, change: RowChange, current: RowImage | None) -> RowImage:
    """Return the ``current`` row if the written columns still have the call's values; else raise ``UndoConflict``."""
    if current is None:
        raise UndoConflict(f"{change.name} was deleted since")

    written = tables.without_harmless(change.table, only_columns(change.new_values, change.written))
    changed = differing_columns(written, current)
    if change.counted:
        # Others are free to add to a counter. The undo only needs a number from which to subtract.
        changed = [name for name in changed if not as_number(current[name]).is_finite()]
    if not changed:
        return current

    differences = [
        difference_of(name, old=change.old_values.get(name), ours=written[name], current=current.get(name))
        for name in changed
    ]
    # The rows of a call are restored together or not at all, and other rows may depend on the new values.
    conflict = Conflict.of(differences, can_be_overwritten=False)
    raise UndoConflict(f"{change.name} was changed since by another program or a trigger ({conflict.names})", conflict)


def _verify_restored(tables: TableCatalog, change: RowChange, expected: RowImage) -> None:
    """Account for the write that has just restored a row, and check that no trigger or rule has interfered with it."""
    tables.dialect.accounted[change.table] += 1
    restored = tables.image(tables.get(change.table), change.key)
    if restored is None:
        raise ToolRefused(f"a trigger or rule keeps {change.name} from being restored")

    wrong: list[str] = []
    for name in differing_columns(tables.without_harmless(change.table, expected), restored):
        # A counter's value was computed here, and the database may spell the same number differently: 1.1 and 1.10.
        is_same_number = name in change.amounts and as_number(expected[name]) == as_number(restored[name])
        if not is_same_number:
            wrong.append(f"{change.table}.{name}")
    if wrong:
        reason = f"the database does not keep the restored value of {', '.join(wrong)}"
        raise ToolRefused(for_developer(reason, f"if it may differ after an undo, declare harmless={wrong}"))


def _check_referrers(
    tables: TableCatalog, foreign_key: ForeignKey, change: RowChange, *, allowed: Iterable[RowChange]
) -> None:
    """Raise ``UndoConflict`` if any row other than those of the ``allowed`` changes refers to the changed row."""
    allowed_keys = [other.key for other in allowed if other.table == foreign_key.child]
    key_columns = tables.get(foreign_key.child).key
    for referrer in tables.referrers(foreign_key, change.key):
        if only_columns(referrer, key_columns) not in allowed_keys:
            raise UndoConflict(f"rows of {foreign_key.child} now refer to {change.name}")


def _check_columns_exist(definition: TableDefinition, image: RowImage) -> None:
    """Refuse the undo if the table no longer has a column whose value is to be written back."""
    if missing := image.keys() - definition.stored:
        raise ToolRefused(f"a migration has dropped or renamed {definition.name}.{min(missing)}")


def _check_kinds(tables: TableCatalog, definition: TableDefinition, change: RowChange) -> None:
    """Refuse the undo if a migration changed a written column's type: the journal's values were not converted.

    After a migration from whole cents to decimal euros, the journal's 500 would be restored as 500 euros.
    """
    to_write_back = only_columns(change.old_values, change.written)
    for name in tables.significant(change.table, to_write_back):
        current_kind = definition.kinds.get(name)
        if current_kind is not None and current_kind != change.kinds[name]:
            column = f"{change.table}.{name}"
            raise ToolRefused(
                f"a migration has changed the type of {column}; "
                f"if its former values are still right, declare harmless={[column]}"
            )


def _check_backfill(
    tables: TableCatalog, definition: TableDefinition, change: RowChange, added_columns: Sequence[str]
) -> None:
    """Refuse to restore a row with a new column's default, unless all other rows have that default too.

    If a migration has added ``credit`` and filled it in for every customer, a customer who was deleted at that time
    would return without credit.
    """
    restored = tables.image(definition, change.key) or {}
    defaults = tables.without_harmless(change.table, only_columns(restored, added_columns))
    for name, default in as_parameters(defaults).items():
        stored = type_coerce(tables.dialect.exact(definition.table.c[name]), RawColumnType())
        has_other_values = tables.connection.scalar(select(exists().where(stored.is_distinct_from(default))))
        if has_other_values:
            column = f"{change.table}.{name}"
            raise ToolRefused(
                f"{column} was added and filled in while {change.name} was deleted; "
                f"if the row may return with the column's default, declare harmless={[column]}"
            )
