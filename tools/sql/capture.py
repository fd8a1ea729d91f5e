"""Captures the row images of every INSERT, UPDATE and DELETE that SQLAlchemy builds, as Seata's AT mode does.

``Rows``, an ORM session and Core statements all pass through here. The dialect detects what does not.
"""

import re
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import CursorResult, DefaultClause, Delete, Insert, TableClause, Update, and_, event, true
from sqlalchemy.engine.default import DefaultExecutionContext
from sqlalchemy.exc import InvalidRequestError

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.wording import for_developer
from countermand.tools.sql.dialects.base import CATALOG, PASSIVE, ForeignKey
from countermand.tools.sql.tables import Change, Definition, Image, Tables, differing, matches, part, row_name

COUNTS = "countermand_counts"
"""The SQLAlchemy execution option that marks an update as an addition to counters. Its value lists their columns."""

_ENDS_TRANSACTION = re.compile(
    r"(^|;)(\s|--[^\n]*\n|/\*.*?\*/)*+(COMMIT|END|ABORT|ROLLBACK(?! TO SAVEPOINT sa_))\b", re.IGNORECASE | re.DOTALL
)
_UPSERTS = re.compile(r"\b(ON CONFLICT|ON DUPLICATE KEY|(INSERT|UPDATE)\s+(OR\s+)?(REPLACE|IGNORE))\b", re.IGNORECASE)

Parameters = Mapping[str, object]


@dataclass(frozen=True)
class _Target:
    """A row that the running statement changes, and the rows that an ``ON UPDATE`` action would change with it."""

    key: Image
    before: Image | None
    referrers: Mapping[ForeignKey, list[Image]] = field(default_factory=dict[ForeignKey, list[Image]])


class Capture:
    """The changes of one call.

    Attributes:
        changes: In order; an undo reverses them one by one, the last first.
        plain: Whether the undo needs no rehearsal: each statement changed one row of a ``TableVersion.plain`` table.
    """

    def __init__(self, tables: Tables) -> None:
        self.changes: list[Change] = []
        self.plain = True
        self._tables, self._connection = tables, tables.connection
        self._targets: list[_Target] = []
        self._deleting: list[tuple[str, Image]] = []
        self._savepoints: list[int] = []
        self._missed: ToolRefused | None = None

    @contextmanager
    def listening(self) -> Generator[None]:
        """Capture the body's writes. Raises ``ToolRefused`` if it writes anything else that is not harmless."""
        listeners = {
            "before_execute": self._before,
            "after_execute": self._after,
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
        if self._missed:
            raise self._missed
        check_accounted(self._tables)

    def _before(
        self, *, clauseelement: object, multiparams: Sequence[Parameters], params: Parameters, **_: object
    ) -> None:
        statement = clauseelement
        if not isinstance(statement, Update | Delete):
            return
        definition, deleting = self._table_of(statement), isinstance(statement, Delete)
        where = true() if statement.whereclause is None else statement.whereclause
        rows = [
            (part(image, definition.key), image)
            for parameters in multiparams or [params]
            for image in self._tables.images(definition, statement.table, where, parameters, deleting=deleting)
        ]
        if deleting and any(foreign_key.on_delete not in PASSIVE for foreign_key in definition.children):
            for key, _image in rows:
                self._detach(definition, key)
            # Rows of this table may have been among the referrers.
            rows = [(key, image) for key, _image in rows if (image := self._tables.image(definition, key))]
        following = [] if deleting else _following(definition)
        self._targets = [
            _Target(key, image, {foreign_key: self._tables.referrers(foreign_key, key) for foreign_key in following})
            for key, image in rows
        ]

    def _after(self, *, clauseelement: object, result: CursorResult[Any], **_: object) -> None:
        try:
            if isinstance(clauseelement, Insert):
                self._inserted(clauseelement, result)
            elif isinstance(clauseelement, Update | Delete):
                self._changed(clauseelement, result)
        except ToolRefused as refusal:
            # The statement has run, so the call must fail even if the tool catches this.
            self._missed = refusal
            raise

    def _inserted(self, statement: Insert, result: CursorResult[Any]) -> None:
        definition, columns = self._table_of(statement), list(statement.table.primary_key)
        keys: Sequence[Sequence[object]] = []
        with suppress(InvalidRequestError):
            keys = [key or [None] for key in result.inserted_primary_key_rows]
        if not keys or not columns or any(None in key for key in keys) or result.rowcount > len(keys):
            raise ToolRefused(
                f"the keys of the new rows of {definition.name} are unknown: use rows.insert or rows.session.add"
            )
        self.plain &= len(keys) == 1
        for key in keys:
            where = and_(*(column == value for column, value in zip(columns, key, strict=True)))
            images = self._tables.images(definition, statement.table, where)
            if len(images) != 1:
                raise ToolRefused(f"{row_name(definition.name, key)} can't be found after its insert")
            self.changes.append(self._change(definition, None, images[0]))

    def _changed(self, statement: Update | Delete, result: CursorResult[Any]) -> None:
        definition = self._table_of(statement)
        self.plain &= len(self._targets) <= 1
        counters: Sequence[str] = statement.get_execution_options().get(COUNTS, ())
        for target in self._targets:
            after = self._tables.image(definition, target.key)
            if isinstance(statement, Delete) and after is not None:
                raise ToolRefused(
                    f"a trigger or rule keeps {row_name(definition.name, target.key.values())} from being deleted"
                )
            if isinstance(statement, Update) and after is None:
                raise _new_key(definition)
            change = self._change(definition, target.before, after, result.context.compiled_parameters[0])
            cascaded = self._followed(target, change)
            # A counter that other columns or rows are derived from does not commute.
            derived = self._tables.significant(change.table, dict.fromkeys(change.written)).keys() - counters
            if counters and not derived and not cascaded:
                change = change.model_copy(update={"counted": True, "written": counters})
            self.changes.append(change.model_copy(update={"cascaded": cascaded}))
        # SQLite counts the rows of a RETURNING only while they are fetched.
        if result.rowcount != len(self._targets) and (result.rowcount or not result.returns_rows):
            raise ToolRefused(
                f"the statement changed {result.rowcount} rows of {definition.name}, not {len(self._targets)}"
            )

    def _followed(self, target: _Target, parent: Change) -> tuple[Change, ...]:
        """Record what ``ON UPDATE SET`` did to referrers, and return what ``ON UPDATE CASCADE`` did."""
        cascaded: list[Change] = []
        for foreign_key, referrers in target.referrers.items():
            if not referrers or not differing(part(parent.before or {}, foreign_key.referred), parent.after or {}):
                continue
            self.plain, child = False, self._tables.writable(foreign_key.child)
            if any(set(further.referred) & set(foreign_key.columns) for further in child.children):
                raise ToolRefused(
                    f"the change would cascade through {child.name} to further tables, which can't be undone"
                )
            for before in referrers:
                if (child.name, part(before, child.key)) == (parent.table, parent.key):
                    raise ToolRefused(f"the change to {parent.name} cascades in a cycle")
                after = self._tables.image(child, part(before, child.key))
                if after is None:
                    raise _new_key(child)
                changes = cascaded if foreign_key.on_update == "CASCADE" else self.changes
                changes.append(self._change(child, before, after))
        return tuple(cascaded)

    def _change(
        self, definition: Definition, before: Image | None, after: Image | None, assigned: Iterable[str] = ()
    ) -> Change:
        self._tables.dialect.accounted[definition.name] += 1
        self.plain &= definition.version.plain
        row = before or after or {}
        key = part(row, definition.key)
        if None in key.values() or len(key) < len(definition.key):
            raise ToolRefused(f"the primary key of {definition.name} is null or computed: an undo could not find it")
        if before and after:
            row = part(after, [*differing(before, after), *assigned])
        kinds = {name: definition.kinds[name] for name in row}
        return Change(table=definition.name, key=key, before=before, after=after, written=tuple(row), kinds=kinds)

    def _detach(self, definition: Definition, key: Image) -> None:
        """Carry out the ``ON DELETE`` actions of a row ourselves, so that they are captured in a reversible order."""
        if (definition.name, key) in self._deleting:
            raise ToolRefused(f"deleting {row_name(definition.name, key.values())} cascades in a cycle")
        self._deleting.append((definition.name, key))
        try:
            for foreign_key in definition.children:
                if foreign_key.on_delete in PASSIVE:
                    continue
                for referrer in self._tables.referrers(foreign_key, key):
                    child = self._tables.writable(foreign_key.child)
                    child_key = part(referrer, child.key)
                    if (child.name, child_key) != (definition.name, key):
                        self._connection.execute(_on_delete(foreign_key, child).where(matches(child.table, child_key)))
        finally:
            self._deleting.pop()

    def _table_of(self, statement: Insert | Update | Delete) -> Definition:
        if not isinstance(statement.table, TableClause):
            raise ToolRefused("a write to a join or an alias can't be undone: write to the table itself")
        return self._tables.writable(statement.table.fullname)

    def _savepoint(self, **_: object) -> None:
        self._savepoints.append(len(self.changes))

    def _release_savepoint(self, **_: object) -> None:
        self._savepoints.pop()

    def _rollback_savepoint(self, **_: object) -> None:
        del self.changes[self._savepoints.pop() :]
        self.plain = False

    def _refuse_commit(self, **_: object) -> None:
        # After a failed commit SQLAlchemy sends no rollback.
        self._connection.invalidate()
        raise _ends_transaction()


def check_accounted(tables: Tables) -> None:
    """Raise ``ToolRefused`` if the transaction wrote anything that is neither accounted for nor harmless."""
    stray = tables.dialect.stray_writes(tables.harmless)
    if CATALOG in stray:
        raise ToolRefused("DDL, TRUNCATE and writes to large objects can't be undone: insert, update or delete rows")
    if stray:
        reason = f"a trigger, a rule or raw SQL writes to {', '.join(stray)}, which can't be undone"
        raise ToolRefused(for_developer(reason, f"if that may remain after an undo, declare harmless={stray}"))


def _following(definition: Definition) -> list[ForeignKey]:
    """The foreign keys whose rows change with an update. A change of the primary key is refused anyway."""
    acting = (foreign_key for foreign_key in definition.children if foreign_key.on_update not in PASSIVE)
    return [foreign_key for foreign_key in acting if set(foreign_key.referred) - set(definition.key)]


def _on_delete(foreign_key: ForeignKey, child: Definition) -> Update | Delete:
    values: dict[str, Any] = dict.fromkeys(foreign_key.columns)
    match foreign_key.on_delete:
        case "CASCADE":
            return child.table.delete()
        case "SET NULL":
            return child.table.update().values(values)
        case "SET DEFAULT":
            for name in foreign_key.columns:
                if isinstance(default := child.table.c[name].server_default, DefaultClause):
                    values[name] = default.arg
            return child.table.update().values(values)
        case _:
            raise ToolRefused(f"rows of {child.name} refer to this row of {foreign_key.parent}: change them first")


def _check_sql(*, statement: str, context: DefaultExecutionContext, **_: object) -> None:
    if _ENDS_TRANSACTION.search(statement):
        raise _ends_transaction()
    if context.is_crud and _UPSERTS.search(statement):
        target = statement.partition("(")[0].strip()
        raise ToolRefused(f"an upsert can't be undone ({target}): read the row, then insert or update it")


def _ends_transaction() -> ToolRefused:
    return ToolRefused("a tool must not end its transaction: it is committed when the function returns")


def _new_key(definition: Definition) -> ToolRefused:
    key = ", ".join(definition.key)
    return ToolRefused(f"{definition.name}.{key} is the primary key: insert a new row and delete the old one")
