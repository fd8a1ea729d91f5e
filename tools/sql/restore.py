"""Reverses captured changes: compare, restore, and check the result."""

from collections.abc import Iterable, Sequence

from sqlalchemy import exists, select, type_coerce
from sqlalchemy.exc import DBAPIError, OperationalError

from countermand.saga.model.errors import ToolRefused
from countermand.tools.sql.capture import check_accounted
from countermand.tools.sql.dialects.base import PASSIVE, ForeignKey
from countermand.tools.sql.failures import reason_of
from countermand.tools.sql.images import AsStored, Change, Image, bound, differing, number, part, plus
from countermand.tools.sql.tables import Definition, Tables, matches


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
        raise ToolRefused(f"{change.name} was inserted again since")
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
    # What others have changed since is a counter, or harmless.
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
        raise ToolRefused(f"{change.name} was deleted since")
    written = tables.significant(change.table, part(change.after or {}, change.written))
    changed = [
        name for name in differing(written, current) if not (change.counted and number(current[name]).is_finite())
    ]
    if changed:
        raise ToolRefused(f"{change.name} was changed since by another program or a trigger ({', '.join(changed)})")
    return current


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
        raise ToolRefused(
            f"the database does not keep the restored value of {', '.join(wrong)}; "
            f"if it may differ after an undo, declare harmless={wrong}"
        )


def _check_referrers(tables: Tables, foreign_key: ForeignKey, change: Change, *, allowed: Iterable[Change]) -> None:
    own = [other.key for other in allowed if other.table == foreign_key.child]
    key = tables.get(foreign_key.child).key
    if any(part(referrer, key) not in own for referrer in tables.referrers(foreign_key, change.key)):
        raise ToolRefused(f"rows of {foreign_key.child} now refer to {change.name}")


def _check_columns(definition: Definition, image: Image) -> None:
    if missing := image.keys() - definition.stored:
        raise ToolRefused(f"a migration has dropped or renamed {definition.name}.{min(missing)}")


def _check_kinds(tables: Tables, definition: Definition, change: Change) -> None:
    """A migration to another type converts the values, such as euros to cents, but not those in the journal."""
    for name in tables.significant(change.table, part(change.before or {}, change.written)):
        if definition.kinds.get(name) not in {None, change.kinds[name]}:
            column = f"{change.table}.{name}"
            raise ToolRefused(
                f"a migration has changed the type of {column}; "
                f"if its former values are still right, declare harmless={[column]}"
            )


def _check_backfill(tables: Tables, definition: Definition, change: Change, added: Sequence[str]) -> None:
    """A new column's default is right for a restored row only if all the other rows have it too."""
    defaults = tables.significant(change.table, part(tables.image(definition, change.key) or {}, added))
    for name, default in bound(defaults).items():
        stored = type_coerce(tables.dialect.exact(definition.table.c[name]), AsStored())
        if tables.connection.scalar(select(exists().where(stored.is_distinct_from(default)))):
            column = f"{change.table}.{name}"
            raise ToolRefused(
                f"{column} was added and filled in while {change.name} was deleted; "
                f"if the row may return with the column's default, declare harmless={[column]}"
            )
