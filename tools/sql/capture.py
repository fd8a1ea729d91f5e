"""Captures the row images of every INSERT, UPDATE and DELETE that SQLAlchemy builds, as Seata's AT mode does.

A tool's function only says what to write, but its undo needs to know what was there before. So ``ChangeCapture``
listens to the call's connection. For ``UPDATE items SET price = 7 WHERE id = 17`` it does this:

1. Before the statement, it locks and reads the rows that meet the ``WHERE``: ``{"id": 17, "price": 9}``.
2. After the statement, it reads the same rows again by their keys: ``{"id": 17, "price": 7}``.
3. It keeps each pair of images as a ``RowChange``, for the journal.

``Rows``, an ORM session and Core statements all pass through here. Raw SQL and triggers do not. The dialect detects
their writes afterwards, and the call is then refused; see ``check_accounted``.
"""

import re
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import CursorResult, DefaultClause, Delete, Insert, TableClause, Update, and_, event, true
from sqlalchemy.engine.default import DefaultExecutionContext
from sqlalchemy.exc import InvalidRequestError

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.tools.sql.dialects.base import CATALOG, PASSIVE, ForeignKey
from countermand.tools.sql.row_images import RowChange, RowImage, differing_columns, matches, only_columns, row_name
from countermand.tools.sql.tables import RowId, TableCatalog, TableDefinition

COUNTS = "countermand_counts"
"""The SQLAlchemy execution option that marks an update as an addition to counters. Its value lists their columns."""

_ENDS_TRANSACTION = re.compile(
    r"(^|;)(\s|--[^\n]*\n|/\*.*?\*/)*+(COMMIT|END|ABORT|ROLLBACK(?! TO SAVEPOINT sa_))\b", re.IGNORECASE | re.DOTALL
)
"""Matches a statement that ends a transaction, also after comments. SQLAlchemy's own savepoints are named ``sa_…``."""

_UPSERTS = re.compile(r"\b(ON CONFLICT|ON DUPLICATE KEY|(INSERT|UPDATE)\s+(OR\s+)?(REPLACE|IGNORE))\b", re.IGNORECASE)

Parameters = Mapping[str, object]


@dataclass(frozen=True)
class _AffectedRow:
    """A row that the running statement changes, and the rows that an ``ON UPDATE`` action would change with it."""

    key: RowImage
    before: RowImage
    referrers: Mapping[ForeignKey, list[RowImage]] = field(default_factory=dict[ForeignKey, list[RowImage]])


class ChangeCapture:
    """The changes of one call.

    Attributes:
        changes: In order; an undo reverses them one by one, the last first.
        needs_rehearsal: Whether the undo has to be tried in a savepoint before the call commits, because only that can
            show that it works. No trial is needed if each statement changed one row of a ``TableMetadata.plain``
            table: one without triggers, rules or missing privileges.
    """

    def __init__(self, tables: TableCatalog) -> None:
        self.changes: list[RowChange] = []
        self.needs_rehearsal = False
        self._tables = tables
        self._connection = tables.connection
        # The rows of the running UPDATE or DELETE.
        self._targets: list[_AffectedRow] = []
        # The rows whose ON DELETE actions are being carried out, the outermost first.
        self._deleting: list[RowId] = []
        # For each open savepoint, the number of changes that were made before it.
        self._savepoints: list[int] = []
        # Why a statement that has already run could not be captured.
        self._uncaptured: ToolRefused | None = None

    @contextmanager
    def listening(self) -> Generator[None]:
        """Capture the writes of the ``with`` block.

        Raises:
            ToolRefused: The block has made a write that was not captured, and that is not declared harmless.
        """
        listeners = {
            "before_execute": self._before_statement,
            "after_execute": self._after_statement,
            "before_cursor_execute": _check_sql,
            "savepoint": self._savepoint,
            "release_savepoint": self._release_savepoint,
            "rollback_savepoint": self._rollback_savepoint,
            "commit": self._refuse_commit,
        }
        self._tables.dialect.watch()
        for name, listener in listeners.items():
            event.listen(self._connection, name, listener, named=True)
        try:
            yield
        finally:
            for name, listener in listeners.items():
                event.remove(self._connection, name, listener)

        if self._uncaptured:
            raise self._uncaptured
        check_accounted(self._tables)

    def _before_statement(
        self, *, clauseelement: object, multiparams: Sequence[Parameters], params: Parameters, **_: object
    ) -> None:
        """Lock and read the rows that an UPDATE or a DELETE is about to change."""
        statement = clauseelement
        if not isinstance(statement, Update | Delete):
            return

        definition = self._table_of(statement)
        deleting = isinstance(statement, Delete)
        where = true() if statement.whereclause is None else statement.whereclause
        images: list[RowImage] = []
        # A bulk statement is executed once for each set of parameters.
        for parameters in multiparams or [params]:
            images += self._tables.images(definition, statement.table, where, parameters, deleting=deleting)

        if deleting:
            self._targets = self._prepare_delete(definition, images)
        else:
            self._targets = self._prepare_update(definition, images)

    def _prepare_update(self, definition: TableDefinition, images: Sequence[RowImage]) -> list[_AffectedRow]:
        """Read the referrers of the rows to be updated, before an ``ON UPDATE`` action can change them."""
        foreign_keys = _foreign_keys_that_follow_updates(definition)
        targets: list[_AffectedRow] = []
        for image in images:
            key = only_columns(image, definition.key)
            referrers = {foreign_key: self._tables.referrers(foreign_key, key) for foreign_key in foreign_keys}
            targets.append(_AffectedRow(key, image, referrers))
        return targets

    def _prepare_delete(self, definition: TableDefinition, images: Sequence[RowImage]) -> list[_AffectedRow]:
        """Carry out the ``ON DELETE`` actions of the rows to be deleted, and return the rows that are then left."""
        targets = [_AffectedRow(only_columns(image, definition.key), image) for image in images]
        if all(foreign_key.on_delete in PASSIVE for foreign_key in definition.children):
            return targets

        for target in targets:
            self._run_on_delete_actions(definition, target.key)

        # In a table that refers to itself, the actions may have changed or deleted some of the targets.
        remaining: list[_AffectedRow] = []
        for target in targets:
            image = self._tables.image(definition, target.key)
            if image is not None:
                remaining.append(_AffectedRow(target.key, image))
        return remaining

    def _run_on_delete_actions(self, definition: TableDefinition, key: RowImage) -> None:
        """Delete or detach the rows that refer to a row, as the database's ``ON DELETE`` actions would.

        The database would do that unseen. Our own statements are captured like the tool's, children before their
        parent. So the undo, which runs backwards, inserts the parent before the rows that refer to it.
        """
        row = RowId(definition.name, key)
        if row in self._deleting:
            raise ToolRefused(f"deleting {row_name(definition.name, key.values())} cascades in a cycle")

        self._deleting.append(row)
        try:
            for foreign_key in definition.children:
                if foreign_key.on_delete not in PASSIVE:
                    self._run_on_delete_action(foreign_key, row)
        finally:
            self._deleting.pop()

    def _run_on_delete_action(self, foreign_key: ForeignKey, parent: RowId) -> None:
        for referrer in self._tables.referrers(foreign_key, parent.key):
            child = self._tables.writable(foreign_key.child)
            child_key = only_columns(referrer, child.key)
            if RowId(child.name, child_key) == parent:
                # A row that refers to itself is deleted by the statement that is already running.
                continue
            action = _on_delete_statement(foreign_key, child)
            self._connection.execute(action.where(matches(child.table, child_key)))

    def _after_statement(self, *, clauseelement: object, result: CursorResult[Any], **_: object) -> None:
        """Record the changes of a statement that has just run."""
        try:
            if isinstance(clauseelement, Insert):
                self._record_insert(clauseelement, result)
            elif isinstance(clauseelement, Update | Delete):
                self._record_update_or_delete(clauseelement, result)
        except ToolRefused as refusal:
            # The statement has run, so the call must fail even if the tool catches this refusal.
            self._uncaptured = refusal
            raise

    def _record_insert(self, statement: Insert, result: CursorResult[Any]) -> None:
        """Read each new row by its key, so that its image also has the values that the database has generated."""
        definition = self._table_of(statement)
        key_columns = list(statement.table.primary_key)
        keys = _inserted_keys(result)
        if not keys or not key_columns:
            raise ToolRefused(
                f"the keys of the new rows of {definition.name} are unknown: use rows.insert or rows.session.add"
            )
        if len(keys) > 1:
            self.needs_rehearsal = True

        for key in keys:
            where = and_(*(column == value for column, value in zip(key_columns, key, strict=True)))
            images = self._tables.images(definition, statement.table, where)
            if len(images) != 1:
                raise ToolRefused(f"{row_name(definition.name, key)} can't be found after its insert")
            self.changes.append(self._account_for(definition, before=None, after=images[0]))

    def _record_update_or_delete(self, statement: Update | Delete, result: CursorResult[Any]) -> None:
        """Record the change to each target. Refuse the call if the statement has changed another number of rows."""
        definition = self._table_of(statement)
        if len(self._targets) > 1:
            self.needs_rehearsal = True

        for target in self._targets:
            if isinstance(statement, Delete):
                self._record_delete(definition, target)
            else:
                assigned: Iterable[str] = result.context.compiled_parameters[0]
                counters: Sequence[str] = statement.get_execution_options().get(COUNTS, ())
                self._record_update(definition, target, assigned, counters)

        # SQLite counts the rows of a RETURNING only while they are fetched.
        is_not_counted_yet = result.returns_rows and not result.rowcount
        if result.rowcount != len(self._targets) and not is_not_counted_yet:
            raise ToolRefused(
                f"the statement changed {result.rowcount} rows of {definition.name}, not {len(self._targets)}"
            )

    def _record_delete(self, definition: TableDefinition, target: _AffectedRow) -> None:
        if self._tables.image(definition, target.key) is not None:
            row = row_name(definition.name, target.key.values())
            raise ToolRefused(f"a trigger or rule keeps {row} from being deleted")
        self.changes.append(self._account_for(definition, before=target.before, after=None))

    def _record_update(
        self, definition: TableDefinition, target: _AffectedRow, assigned: Iterable[str], counters: Sequence[str]
    ) -> None:
        """Record the update of one row. The statement has set ``assigned``; ``rows.add`` has added to ``counters``."""
        after = self._tables.image(definition, target.key)
        if after is None:
            raise _key_was_changed(definition)
        change = self._account_for(definition, before=target.before, after=after, assigned=assigned)
        cascaded = self._record_on_update_actions(target, change)

        # Subtracting the amount is a correct undo only if nothing else is derived from the counter, by a trigger or
        # by a cascade. Otherwise the addition is treated as an ordinary update.
        derived = set(self._tables.significant(change.table, change.written)) - set(counters)
        if counters and not derived and not cascaded:
            change = change.model_copy(update={"counted": True, "written": counters})
        self.changes.append(change.model_copy(update={"cascaded": cascaded}))

    def _record_on_update_actions(self, target: _AffectedRow, parent: RowChange) -> tuple[RowChange, ...]:
        """Capture what the ``ON UPDATE`` actions of foreign keys have done to the rows that refer to an updated row.

        ``SET NULL`` and ``SET DEFAULT`` need an undo of their own, so they are added to the call's changes. The changes
        of ``CASCADE`` are returned instead, because the database reverses them when the parent's value is restored.
        """
        cascaded: list[RowChange] = []
        for foreign_key, referrers in target.referrers.items():
            if not referrers or not parent.affects(foreign_key.referred):
                continue
            self.needs_rehearsal = True
            changes = self._changes_of_referrers(foreign_key, referrers, parent)
            if foreign_key.on_update == "CASCADE":
                cascaded += changes
            else:
                self.changes += changes
        return tuple(cascaded)

    def _changes_of_referrers(
        self, foreign_key: ForeignKey, referrers: Sequence[RowImage], parent: RowChange
    ) -> list[RowChange]:
        """Read the referrers of an updated row again, and pair each with its image from before the update."""
        child = self._tables.writable(foreign_key.child)
        has_referrers_of_its_own = any(set(further.referred) & set(foreign_key.columns) for further in child.children)
        if has_referrers_of_its_own:
            raise ToolRefused(f"the change would cascade through {child.name} to further tables, which can't be undone")

        changes: list[RowChange] = []
        for before in referrers:
            key = only_columns(before, child.key)
            if child.name == parent.table and key == parent.key:
                raise ToolRefused(f"the change to {parent.name} cascades in a cycle")
            after = self._tables.image(child, key)
            if after is None:
                raise _key_was_changed(child)
            changes.append(self._account_for(child, before=before, after=after))
        return changes

    def _account_for(
        self,
        definition: TableDefinition,
        *,
        before: RowImage | None,
        after: RowImage | None,
        assigned: Iterable[str] = (),
    ) -> RowChange:
        """Count one write to a row as captured, so that the dialect does not report it. Return its ``RowChange``."""
        self._tables.dialect.accounted[definition.name] += 1
        if not definition.version.plain:
            self.needs_rehearsal = True

        row = before or after or {}
        key = only_columns(row, definition.key)
        # An image lacks the columns that the database computes.
        if None in key.values() or len(key) < len(definition.key):
            raise ToolRefused(f"the primary key of {definition.name} is null or computed: an undo could not find it")

        written = tuple(row)
        if before and after:
            # An update has also written the columns that it has set to the values that they already had.
            written = tuple(only_columns(after, [*differing_columns(before, after), *assigned]))
        kinds = {name: definition.kinds[name] for name in written}
        return RowChange(table=definition.name, key=key, before=before, after=after, written=written, kinds=kinds)

    def _table_of(self, statement: Insert | Update | Delete) -> TableDefinition:
        if not isinstance(statement.table, TableClause):
            raise ToolRefused("a write to a join or an alias can't be undone: write to the table itself")
        return self._tables.writable(statement.table.fullname)

    def _savepoint(self, **_: object) -> None:
        self._savepoints.append(len(self.changes))

    def _release_savepoint(self, **_: object) -> None:
        self._savepoints.pop()

    def _rollback_savepoint(self, **_: object) -> None:
        """Drop the changes that the tool has rolled back itself, as with ``rows.session.rollback()``."""
        changes_before = self._savepoints.pop()
        del self.changes[changes_before:]
        self.needs_rehearsal = True

    def _refuse_commit(self, **_: object) -> None:
        """Keep the tool from committing its writes without their journal entry."""
        # After a failed commit SQLAlchemy sends no rollback. Dropping the connection discards the transaction.
        self._connection.invalidate()
        raise _ends_transaction()


def check_accounted(tables: TableCatalog) -> None:
    """Raise ``ToolRefused`` if the transaction wrote anything that is neither accounted for nor harmless."""
    uncaptured = tables.dialect.uncaptured_writes(tables.harmless)
    if CATALOG in uncaptured:
        raise ToolRefused("DDL, TRUNCATE and writes to large objects can't be undone: insert, update or delete rows")
    if uncaptured:
        reason = f"a trigger, a rule or raw SQL writes to {', '.join(uncaptured)}, which can't be undone"
        raise ToolRefused(for_developer(reason, f"if that may remain after an undo, declare harmless={uncaptured}"))


def _inserted_keys(result: CursorResult[Any]) -> Sequence[Sequence[object]]:
    """Return the primary keys of all rows that an INSERT has added. The list is empty if any of them is unknown."""
    try:
        reported = result.inserted_primary_key_rows
    except InvalidRequestError:
        # SQLAlchemy does not report the keys if the statement has a RETURNING of its own.
        return []
    keys: list[Sequence[object]] = [key for key in reported if key and None not in key]
    is_complete = len(keys) == len(reported) and len(keys) >= result.rowcount
    return keys if is_complete else []


def _foreign_keys_that_follow_updates(definition: TableDefinition) -> list[ForeignKey]:
    """Return the foreign keys whose ``ON UPDATE`` action may change other rows when this table is updated."""
    following: list[ForeignKey] = []
    for foreign_key in definition.children:
        # A change of the primary key is refused anyway.
        refers_to_primary_key = set(foreign_key.referred) <= set(definition.key)
        if foreign_key.on_update not in PASSIVE and not refers_to_primary_key:
            following.append(foreign_key)
    return following


def _on_delete_statement(foreign_key: ForeignKey, child: TableDefinition) -> Update | Delete:
    """Build the statement that does what a foreign key's ``ON DELETE`` action would do. The caller adds the WHERE."""
    values: dict[str, Any] = dict.fromkeys(foreign_key.columns, None)
    match foreign_key.on_delete:
        case "CASCADE":
            return child.table.delete()
        case "SET NULL":
            return child.table.update().values(values)
        case "SET DEFAULT":
            for name in foreign_key.columns:
                default = child.table.c[name].server_default
                if isinstance(default, DefaultClause):
                    values[name] = default.arg
            return child.table.update().values(values)
        case _:
            # PostgreSQL's SET NULL or SET DEFAULT for only some of the columns is not imitated.
            raise ToolRefused(f"rows of {child.name} refer to this row of {foreign_key.parent}: change them first")


def _check_sql(*, statement: str, context: DefaultExecutionContext, **_: object) -> None:
    """Refuse SQL that would end the call's transaction, and upserts, which may overwrite a row that has no image."""
    if _ENDS_TRANSACTION.search(statement):
        raise _ends_transaction()
    # ``is_crud``: SQLAlchemy has built this INSERT, UPDATE or DELETE. The dialect deals with the writes of raw SQL.
    if context.is_crud and _UPSERTS.search(statement):
        target = statement.partition("(")[0].strip()
        raise ToolRefused(f"an upsert can't be undone ({target}): read the row, then insert or update it")


def _ends_transaction() -> ToolRefused:
    return ToolRefused("a tool must not end its transaction: it is committed when the function returns")


def _key_was_changed(definition: TableDefinition) -> ToolRefused:
    """The refusal for an update after which a row is no longer found under its primary key."""
    key = ", ".join(definition.key)
    return ToolRefused(f"{definition.name}.{key} is the primary key: insert a new row and delete the old one")
