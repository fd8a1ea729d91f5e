"""Saga-level locks on rows and unique values, which keep other sagas from making an open saga's step irreversible.

A call's transaction commits at once, but its saga may be rolled back minutes later. Suppose that saga A inserts a
customer, and saga B adds an order for that customer: A's undo can no longer delete the row. So each call stores locks
in the table ``ROW_LOCKS``. A call that meets a conflicting lock raises ``RowLockBusy``, and waits for that saga
(``lock_waits.py``).

- A changed row is locked exclusively, and so is a unique value that appears or disappears.
- References to such a value share its lock: many sagas may add orders for one customer.
- Additions to a counter share the row's lock, by the escrow method (O'Neil, 1986): an addition is allowed if the
  constraints hold whichever of the open sagas are undone. With ``CHECK (balance >= 0)`` and a balance of 10, of which
  an open saga has added 8, a debit of 2 is allowed, and a debit of 3 has to wait.

A lock is held until its saga is found to have ended. Its row then stays as a record of who wrote last, for revocations.
"""

import hashlib
import json
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import product
from typing import Any

from sqlalchemy import ColumnElement, Connection, Row, select
from sqlalchemy.exc import DBAPIError

from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.ids import parse_step_id
from countermand.saga.model.types import StepContext
from countermand.tools.sql.bookkeeping import ROW_LOCKS, WAITS, is_rejection
from countermand.tools.sql.row_images import RowChange, RowImage, as_parameters, matches, only_columns, plus, row_name
from countermand.tools.sql.tables import TableCatalog

_StoredLock = Row[*tuple[Any, ...]]
"""A lock that a step acquired: a row of ``ROW_LOCKS``."""

_LocksByResource = Mapping[str, list[_StoredLock]]

_PER_QUERY = 5_000
"""Resources in one statement; databases limit the number of parameters."""


@dataclass(frozen=True)
class RowLock:
    """A lock on a row or on a unique value.

    ``resource`` is a digest that identifies the row or the value. A row's lock also carries the ``change`` to the row.
    """

    resource: str
    name: str
    shared: bool
    change: RowChange | None = field(default=None, repr=False)  # a logged exception must not show the row

    def conflicts_with(self, other: _StoredLock) -> bool:
        """Whether this lock excludes another step's lock on, or wait for, the same resource."""
        return not (self.shared and other.shared)


@dataclass(frozen=True)
class _CounterIncrement:
    """An amount that an open saga has added to a counter, and that its undo would subtract."""

    stored: _StoredLock
    column: str
    amount: Decimal


@dataclass
class RowLockBusy(Exception):
    """Raised when a call has to wait for other sagas before it can take a lock.

    Attributes:
        lock: The lock that the call needs.
        holders: The steps that hold a conflicting lock, as a mapping from step id to saga id.
        ahead: The conflicting steps that are ahead of the call in the queue, in the same form.
    """

    lock: RowLock
    holders: Mapping[str, str] = field(default_factory=dict[str, str])
    ahead: Mapping[str, str] = field(default_factory=dict[str, str])

    @property
    def blocking_sagas(self) -> tuple[str, ...]:
        """The ids of all sagas for which the call waits."""
        return tuple(sorted({*self.holders.values(), *self.ahead.values()}))


def acquire_row_locks(tables: TableCatalog, call: StepContext, changes: Sequence[RowChange]) -> None:
    """Lock the rows and unique values that a call changed.

    The database's own row locks make the conflict check and the acquisition atomic.

    Raises:
        RowLockBusy: The changes conflict with those of another saga.
        ToolRefused: The changes conflict with those of a later step of this saga.
    """
    locks = list(row_locks_of(tables, changes))
    if not locks:
        return

    held = _find_stored_locks(tables.connection, locks, ROW_LOCKS.c.held)
    _check_queue(tables.connection, call, locks, held)
    _check_order(call, locks, held)
    _check_holders(tables, call, locks, held)

    tables.connection.execute(ROW_LOCKS.insert(), [_as_row(tables, call, lock) for lock in locks])


def _as_row(tables: TableCatalog, call: StepContext, lock: RowLock) -> dict[str, object]:
    """Return the row of ``ROW_LOCKS`` by which a call holds a lock."""
    written: list[str] = []
    amounts: dict[str, Decimal] = {}
    if lock.change:
        written = tables.significant(lock.change.table, lock.change.written)
        amounts = lock.change.amounts
    return {
        "resource": lock.resource,
        "shared": lock.shared,
        "written": written,
        "amounts": amounts,
        "saga_id": call.saga_id,
        "step_key": call.step_id,
        "held": True,
    }


def check_refusal(tables: TableCatalog, call: StepContext) -> None:
    """Raise ``RowLockBusy`` if a refused call saw rows that another open saga has changed.

    That change may have caused the refusal and may still be undone, so the call has to wait and try again.
    """
    locks = [
        RowLock(_digest("row", row.table, row.key), row_name(row.table, row.key.values()), shared=False)
        for row in tables.locked
    ]
    held = _find_stored_locks(tables.connection, locks, ROW_LOCKS.c.held)
    _check_queue(tables.connection, call, locks, held)

    # Additions to a counter are left out: a call that finds too little in stock is refused without waiting.
    held_exclusively: dict[str, list[_StoredLock]] = {}
    for resource, others in held.items():
        held_exclusively[resource] = [other for other in others if not other.shared]
    _check_holders(tables, call, locks, held_exclusively)


def check_last_writer(tables: TableCatalog, call: StepContext, changes: Sequence[RowChange]) -> None:
    """Check, before a committed step is undone, that no other saga has since written the same columns of its rows.

    Comparing values is not enough, because the other saga may have written identical values.

    Raises:
        RowLockBusy: Another saga wrote the columns and still holds its locks, so its write may yet be undone.
        UndoConflict: Another saga wrote the columns and has ended.
    """
    own = tables.connection.execute(select(ROW_LOCKS).where(ROW_LOCKS.c.step_key == call.step_id).limit(1)).first()
    if own is None or own.held:
        # The step has changed nothing, or its locks have kept other sagas away all the time.
        return

    locks = list(row_locks_of(tables, changes))
    by_later_sagas = (ROW_LOCKS.c.no > own.no) & (ROW_LOCKS.c.saga_id != call.saga_id)
    later = _find_stored_locks(tables.connection, locks, by_later_sagas)
    for lock in locks:
        if lock.change is None:
            # This lock is on a unique value. Only that of a row has columns to compare.
            continue
        for other in later[lock.resource]:
            same_columns = set(lock.change.written) & set(other.written)
            if not same_columns or not lock.conflicts_with(other):
                continue
            if other.held:
                raise RowLockBusy(lock, holders=_saga_by_step([other]))
            raise UndoConflict(f"{lock.name} was changed since by {other.step_key}")


def remove_row_locks(tables: TableCatalog, call: StepContext, changes: Sequence[RowChange]) -> None:
    """Remove the locks of a step that was just undone.

    Raises:
        RowLockBusy: The step's saga had committed and released its locks, and the undo conflicts with an open saga.
    """
    of_this_step = ROW_LOCKS.c.step_key == call.step_id
    were_still_held = tables.connection.execute(ROW_LOCKS.delete().where(of_this_step, ROW_LOCKS.c.held)).rowcount > 0
    if were_still_held:
        return

    # This is a revocation, so other sagas have been free to use the rows. One of them may have written since the first
    # check; now the undo has locked the rows.
    check_last_writer(tables, call, changes)
    # The undo is a write like any other, and must not get in the way of an open saga's undo.
    locks = list(row_locks_of(tables, [change.inverse() for change in changes]))
    held = _find_stored_locks(tables.connection, locks, ROW_LOCKS.c.held)
    _check_holders(tables, call, locks, held)

    tables.connection.execute(ROW_LOCKS.delete().where(of_this_step))


def row_locks_of(tables: TableCatalog, changes: Iterable[RowChange]) -> Iterator[RowLock]:
    """Yield the locks of the rows that were changed, of their unique values, and of the rows that they refer to."""
    for change in changes:
        definition = tables.get(change.table)
        yield RowLock(_digest("row", change.table, change.key), change.name, shared=change.counted, change=change)

        for columns, condition_columns in definition.unique.items():
            # A soft delete frees a value of a partial index by changing only a column of the index's condition.
            if change.affects([*columns, *condition_columns]):
                yield from _value_locks(change, columns, change.table, columns, shared=False)

        for foreign_key in definition.parents:
            if change.affects(foreign_key.columns):
                yield from _value_locks(
                    change, foreign_key.columns, foreign_key.parent, foreign_key.referred, shared=True
                )

        yield from row_locks_of(tables, change.cascaded)


def _value_locks(
    change: RowChange, columns: Sequence[str], table: str, unique_columns: Sequence[str], *, shared: bool
) -> Iterator[RowLock]:
    """Yield a lock for each unique value that a change writes to ``columns`` or removes from them.

    ``table`` and ``unique_columns`` name the unique key that the values belong to. For a foreign key, that is the
    parent's key, so that a reference to a value and a change of that value lock the same resource.
    """
    old = list(only_columns(change.old_values, columns).values())
    new = list(only_columns(change.new_values, columns).values())
    distinct = [old] if old == new else [old, new]

    for values in distinct:
        # An insert has no old values, and a delete has no new ones. NULL is not unique, and refers to nothing.
        if len(values) != len(unique_columns) or None in values:
            continue
        # The index may ignore case or padding. If it does not, treating such values as one costs only a wait.
        folded: RowImage = {
            name: str(value).strip().casefold() for name, value in zip(unique_columns, values, strict=True)
        }
        yield RowLock(_digest("value", table, folded), row_name(table, values), shared)


def _check_queue(connection: Connection, call: StepContext, locks: Sequence[RowLock], held: _LocksByResource) -> None:
    """Raise ``RowLockBusy`` if a conflicting call queued earlier, so that calls are served in order of arrival."""
    wanted: dict[str, RowLock] = {}
    # Exclusive locks come last, so that they replace shared locks on the same resource.
    for lock in sorted(locks, key=lambda lock: not lock.shared):
        # A saga does not queue for a resource that it already holds: the queue is waiting for that very saga.
        already_holds = any(other.saga_id == call.saga_id for other in held[lock.resource])
        if not already_holds:
            wanted[lock.resource] = lock

    # Of the conflicting calls ahead in the queue, this call waits for the last.
    busy = None
    queue = select(WAITS).where(WAITS.c.until > time.time()).order_by(WAITS.c.since)
    for wait in connection.execute(queue).all():
        if wait.step_key == call.step_id:
            break
        lock = wanted.get(wait.resource)
        if lock and wait.saga_id != call.saga_id and lock.conflicts_with(wait):
            busy = RowLockBusy(lock, ahead={wait.step_key: wait.saga_id})
    if busy:
        raise busy


def _check_order(call: StepContext, locks: Sequence[RowLock], held: _LocksByResource) -> None:
    """Refuse a call if a later step of its saga, running in parallel, already holds a conflicting lock.

    A rollback undoes the later step first, and that undo would find its rows changed by this call.
    """
    for lock in locks:
        for other in held[lock.resource]:
            if _is_later_step(other.step_key, call) and lock.conflicts_with(other):
                raise ToolRefused(f"a parallel call changed {lock.name} first: call this tool again")


def _is_later_step(step_id: str, call: StepContext) -> bool:
    """Whether an id is that of a step of the call's own saga, with a higher number than the call's."""
    step = parse_step_id(step_id)
    if step is None:
        return False
    is_same_saga = step.saga_id == call.saga_id and step.execution == call.execution
    return is_same_saga and step.step_no > call.step_no


def _check_holders(tables: TableCatalog, call: StepContext, locks: Sequence[RowLock], held: _LocksByResource) -> None:
    """Raise ``RowLockBusy`` if another saga holds a conflicting lock, or the call would break that saga's undo."""
    for lock in locks:
        others = [other for other in held[lock.resource] if other.saga_id != call.saga_id]
        blocking = [other for other in others if lock.conflicts_with(other)]
        if others and not blocking and lock.change:
            # All these sagas share the lock of a row, so they add to its counters.
            blocking = _endangered_additions(tables, lock.change, others)
        if blocking:
            raise RowLockBusy(lock, holders=_saga_by_step(blocking))


def _endangered_additions(tables: TableCatalog, change: RowChange, others: Sequence[_StoredLock]) -> list[_StoredLock]:
    """Return the locks of other sagas' additions to a row whose undo would violate a constraint after ``change``.

    The list is empty if the row stays valid whichever additions are undone. Only the worst cases are tried: a counter
    is lowest if all its credits are undone, and highest if all its debits are.
    """
    additions: list[_CounterIncrement] = []
    for other in others:
        for column, amount in other.amounts.items():
            additions.append(_CounterIncrement(other, column, Decimal(amount)))

    counters = set(change.amounts) | {addition.column for addition in additions}
    # A migration may have dropped a column since an addition.
    existing = sorted(counters.intersection(tables.get(change.table).stored))

    for is_lowest in _worst_cases(change, existing):
        undone: list[_CounterIncrement] = []
        for addition in additions:
            is_credit = addition.amount > 0
            # For a counter's lowest value its credits are undone, and for its highest its debits.
            if addition.column in is_lowest and is_credit == is_lowest[addition.column]:
                undone.append(addition)
        if undone and not _accepts_without(tables, change, undone):
            return [addition.stored for addition in undone]
    return []


def _worst_cases(change: RowChange, counters: Sequence[str]) -> Iterator[dict[str, bool]]:
    """Yield each combination of the counters' extremes. True stands for a counter's lowest value, False its highest."""
    if len(counters) == 1 and len(change.amounts) == 1:
        # With one counter, one extreme is enough. After a debit only the lowest value can be invalid: the highest was
        # valid before the debit, and is lower now. After a credit it is the reverse.
        counter = counters[0]
        is_debit = change.amounts[counter] < 0
        yield {counter: is_debit}
        return
    for extremes in product((True, False), repeat=len(counters)):
        yield dict(zip(counters, extremes, strict=True))


def _accepts_without(tables: TableCatalog, change: RowChange, additions: Sequence[_CounterIncrement]) -> bool:
    """Whether the database would accept the changed row if ``additions`` were undone.

    Only the database knows the row's constraints, so the subtraction is tried in a savepoint, and rolled back.
    """
    definition = tables.get(change.table)
    row = tables.image(definition, change.key) or {}
    values = only_columns(row, [addition.column for addition in additions])
    if not values:
        # The row is gone, as when the call has deleted it after its addition. No undo could subtract from it.
        return False
    for addition in additions:
        values[addition.column] = plus(values[addition.column], addition.amount.copy_negate())

    try:
        with tables.connection.begin_nested() as savepoint:
            update = definition.table.update().where(matches(definition.table, change.key))
            tables.connection.execute(update.values(as_parameters(values)))
            savepoint.rollback()
    except DBAPIError as error:
        if is_rejection(error):
            return False
        raise
    return True


def _find_stored_locks(
    connection: Connection, locks: Sequence[RowLock], where: ColumnElement[bool]
) -> _LocksByResource:
    """Read the rows of ``ROW_LOCKS`` that meet a condition, for each resource of ``locks``."""
    stored: dict[str, list[_StoredLock]] = {lock.resource: [] for lock in locks}
    resources = list(stored)
    for start in range(0, len(resources), _PER_QUERY):
        in_batch = ROW_LOCKS.c.resource.in_(resources[start : start + _PER_QUERY])
        for row in connection.execute(select(ROW_LOCKS).where(where, in_batch)):
            stored[row.resource].append(row)
    return stored


def _saga_by_step(locks: Iterable[_StoredLock]) -> dict[str, str]:
    return {lock.step_key: lock.saga_id for lock in locks}


def _digest(kind: str, table: str, values: RowImage) -> str:
    """Return the ``resource`` of a row or of a unique value: a name of fixed length, however long the values are."""
    texts = sorted((name, str(value)) for name, value in values.items())
    return hashlib.sha256(json.dumps([kind, table, texts]).encode()).hexdigest()
