"""Marks: locks on rows and unique values, which keep other sagas from making an open saga's step irreversible.

A changed row is marked exclusively, and so is a unique value that appears or disappears. References to such a value
share its mark. So do additions to a counter, by the escrow method (O'Neil, 1986): an addition is allowed if the
constraints hold whichever of the open sagas are undone.
"""

import asyncio
import hashlib
import json
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from itertools import product
from typing import Any, Protocol, TypeVar

from sqlalchemy import ColumnElement, Connection, Row, func, select
from sqlalchemy.exc import DBAPIError
from temporalio import activity

from countermand.saga.history.runs import holds_locks
from countermand.saga.model.errors import ToolBusy, ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.ids import parse_key
from countermand.saga.model.locks import Wait, loses_deadlock
from countermand.saga.model.types import StepContext
from countermand.tools.sql.bookkeeping import MARKS, WAITS, is_rejection
from countermand.tools.sql.tables import Change, Image, Tables, bound, matches, part, plus, row_name

_Placed = Row[*tuple[Any, ...]]
"""A row of ``MARKS``."""

_PER_QUERY = 5_000
"""Resources in one statement; databases limit the number of parameters."""

_log = logging.getLogger(__name__)

T = TypeVar("T")

SWEEP_EVERY = 32
"""Writes between two sweeps. A sweep examines twice as many steps, so that held marks can't pile up."""

_PLACE_SECONDS = 5.0
"""How long the place of a killed worker's call stays in the queue."""

_POLL_SECONDS = (0.02, 0.25)
"""The shortest and the longest pause between two looks at the holders."""


@dataclass(frozen=True)
class Mark:
    """A claim on a row or on a unique value.

    ``resource`` is a digest that identifies the row or the value. A row's mark also carries the ``change`` to the row.
    """

    resource: str
    name: str
    shared: bool
    change: Change | None = field(default=None, repr=False)  # a logged exception must not show the row


@dataclass
class Busy(Exception):
    """Raised when a call has to wait for other sagas before it can take a mark.

    Attributes:
        mark: The mark that the call needs.
        holders: The steps that hold a conflicting mark, as a mapping from step key to saga id.
        ahead: The conflicting steps that are ahead of the call in the queue, in the same form.
    """

    mark: Mark
    holders: Mapping[str, str] = field(default_factory=dict[str, str])
    ahead: Mapping[str, str] = field(default_factory=dict[str, str])


def place_marks(tables: Tables, call: StepContext, changes: Sequence[Change]) -> None:
    """Mark the rows and unique values that a call has changed.

    The database's own row locks make the conflict check and the marking atomic.

    Raises:
        Busy: The changes conflict with those of another saga.
        ToolRefused: The changes conflict with those of a later step of this saga.
    """
    marks = list(marks_of(tables, changes))
    if not marks:
        return
    held = _by_resource(tables.connection, marks, MARKS.c.held)
    _check_queue(tables.connection, call, marks, held)
    _check_order(call, marks, held)
    _check_holders(tables, call, marks, held)
    rows = [
        {
            "resource": mark.resource,
            "shared": mark.shared,
            "written": [*tables.significant(mark.change.table, dict.fromkeys(mark.change.written))]
            if mark.change
            else [],
            "amounts": mark.change.amounts if mark.change else {},
            "saga_id": call.saga_id,
            "step_key": call.step_key,
            "held": True,
        }
        for mark in marks
    ]
    tables.connection.execute(MARKS.insert(), rows)


def check_refusal(tables: Tables, call: StepContext) -> None:
    """Raise ``Busy`` if a refused call saw rows that another open saga has changed.

    That change may have caused the refusal and may still be undone, so the call has to wait and try again.
    """
    marks = [
        Mark(_digest("row", table, key), row_name(table, key.values()), shared=False) for table, key in tables.locked
    ]
    held = _by_resource(tables.connection, marks, MARKS.c.held)
    _check_queue(tables.connection, call, marks, held)
    exclusive = {resource: [other for other in others if not other.shared] for resource, others in held.items()}
    _check_holders(tables, call, marks, exclusive)


def check_last_writer(tables: Tables, call: StepContext, changes: Sequence[Change]) -> None:
    """Check, before a committed step is undone, that no other saga has since written the same columns of its rows.

    Comparing values is not enough, because the other saga may have written identical values.

    Raises:
        Busy: Another saga wrote the columns and still holds its marks, so its write may yet be undone.
        UndoConflict: Another saga wrote the columns and has ended.
    """
    own = tables.connection.execute(select(MARKS).where(MARKS.c.step_key == call.step_key).limit(1)).first()
    if own is None or own.held:
        return
    marks = list(marks_of(tables, changes))
    later = _by_resource(tables.connection, marks, (MARKS.c.no > own.no) & (MARKS.c.saga_id != call.saga_id))
    for mark in marks:
        for other in later[mark.resource]:
            if mark.change and set(mark.change.written) & set(other.written) and not (mark.shared and other.shared):
                if other.held:
                    raise Busy(mark, holders=_sagas([other]))
                raise UndoConflict(f"{mark.name} was changed since by {other.step_key}")


def remove_marks(tables: Tables, call: StepContext, changes: Sequence[Change]) -> None:
    """Remove the marks of a step that was just undone.

    Raises:
        Busy: The step's saga had committed and released its marks, and the undo conflicts with an open saga.
    """
    own = MARKS.c.step_key == call.step_key
    if not tables.connection.execute(MARKS.delete().where(own, MARKS.c.held)).rowcount:
        # Again, now that the rows are locked.
        check_last_writer(tables, call, changes)
        marks = list(marks_of(tables, [change.inverse() for change in changes]))
        _check_holders(tables, call, marks, _by_resource(tables.connection, marks, MARKS.c.held))
        tables.connection.execute(MARKS.delete().where(own))


def marks_of(tables: Tables, changes: Iterable[Change]) -> Iterator[Mark]:
    """The marks of the rows that were changed, of their unique values, and of the rows that they refer to."""
    for change in changes:
        definition = tables.get(change.table)
        yield Mark(_digest("row", change.table, change.key), change.name, change.counted, change)
        for columns, condition in definition.unique.items():
            # A soft delete frees a value of a partial index without changing it.
            if change.affects([*columns, *condition]):
                yield from _value_marks(change, columns, change.table, columns, shared=False)
        for foreign_key in definition.parents:
            if change.affects(foreign_key.columns):
                yield from _value_marks(
                    change, foreign_key.columns, foreign_key.parent, foreign_key.referred, shared=True
                )
        yield from marks_of(tables, change.cascaded)


def _value_marks(
    change: Change, columns: Sequence[str], table: str, unique: Sequence[str], *, shared: bool
) -> Iterator[Mark]:
    """Yield a mark for each unique value that a change writes to ``columns`` or removes from them.

    ``table`` and ``unique`` name the unique key that the values belong to; for a foreign key, this is the parent's key.
    """
    before, after = (list(part(row or {}, columns).values()) for row in (change.before, change.after))
    for values in (before, after) if before != after else (before,):
        if len(values) == len(unique) and None not in values:
            # The index may ignore case or padding. If it does not, this costs only a wait.
            folded: Image = {name: str(value).strip().casefold() for name, value in zip(unique, values, strict=True)}
            yield Mark(_digest("value", table, folded), row_name(table, values), shared)


def _check_queue(
    connection: Connection, call: StepContext, marks: Sequence[Mark], held: Mapping[str, list[_Placed]]
) -> None:
    """Raise ``Busy`` if a conflicting call began to wait earlier, unless this saga already holds the resource."""
    wanted = {
        mark.resource: mark
        for mark in sorted(marks, key=lambda mark: not mark.shared)
        if all(other.saga_id != call.saga_id for other in held[mark.resource])
    }
    busy = None
    for wait in connection.execute(select(WAITS).where(WAITS.c.until > time.time()).order_by(WAITS.c.since)).all():
        if wait.step_key == call.step_key:
            break
        mark = wanted.get(wait.resource)
        if mark and wait.saga_id != call.saga_id and not (mark.shared and wait.shared):
            busy = Busy(mark, ahead={wait.step_key: wait.saga_id})
    if busy:
        raise busy


def _check_order(call: StepContext, marks: Sequence[Mark], held: Mapping[str, list[_Placed]]) -> None:
    """Refuse a call if a later step of its saga, running in parallel, already holds a conflicting mark.

    A rollback undoes the later step first, and that undo would find its rows changed by this call.
    """
    for mark in marks:
        for other in held[mark.resource]:
            step = parse_key(other.step_key)
            later = step and step[:2] == (call.saga_id, call.execution) and step.step_no > call.step_no
            if later and not (mark.shared and other.shared):
                raise ToolRefused(f"a parallel call changed {mark.name} first: call this tool again")


def _check_holders(tables: Tables, call: StepContext, marks: Sequence[Mark], held: Mapping[str, list[_Placed]]) -> None:
    for mark in marks:
        others = [other for other in held[mark.resource] if other.saga_id != call.saga_id]
        blocking = [other for other in others if not (mark.shared and other.shared)]
        if others and not blocking and mark.change:
            blocking = _endangered(tables, mark.change, others)
        if blocking:
            raise Busy(mark, holders=_sagas(blocking))


def _endangered(tables: Tables, change: Change, additions: Sequence[_Placed]) -> list[_Placed]:
    """Return the other sagas' additions to a counter whose undo would violate a constraint after ``change``.

    The list is empty if the row stays valid whichever additions are undone.
    """
    amounts = [(other, name, Decimal(amount)) for other in additions for name, amount in other.amounts.items()]
    definition = tables.get(change.table)
    columns = sorted({*change.amounts, *(name for _, name, _ in amounts)} & {*definition.stored})
    # Each counter at its lowest or its highest. A single counter has moved away from one of its bounds.
    extremes = product((True, False), repeat=len(columns))
    if len(columns) == len(change.amounts) == 1:
        extremes = [(change.amounts[columns[0]] < 0,)]
    for extreme in extremes:
        lowest = dict(zip(columns, extreme, strict=True))
        undone = [(other, name, amount) for other, name, amount in amounts if (amount > 0) == lowest.get(name)]
        if undone and not _accepts_without(tables, change, [(name, amount) for _, name, amount in undone]):
            return [other for other, _, _ in undone]
    return []


def _accepts_without(tables: Tables, change: Change, amounts: Sequence[tuple[str, Decimal]]) -> bool:
    """Return True if the database would accept the changed row with ``amounts`` subtracted from its columns."""
    definition = tables.get(change.table)
    values = part(tables.image(definition, change.key) or {}, dict(amounts))
    if not values:
        return False
    for name, amount in amounts:
        values[name] = plus(values[name], amount.copy_negate())
    try:
        with tables.connection.begin_nested() as savepoint:
            update = definition.table.update().where(matches(definition.table, change.key))
            tables.connection.execute(update.values(bound(values)))
            savepoint.rollback()
    except DBAPIError as error:
        if is_rejection(error):
            return False
        raise
    return True


def _by_resource(connection: Connection, marks: Sequence[Mark], where: ColumnElement[bool]) -> dict[str, list[_Placed]]:
    placed: dict[str, list[_Placed]] = {mark.resource: [] for mark in marks}
    resources = list(placed)
    for start in range(0, len(resources), _PER_QUERY):
        chosen = MARKS.c.resource.in_(resources[start : start + _PER_QUERY])
        for row in connection.execute(select(MARKS).where(where, chosen)):
            placed[row.resource].append(row)
    return placed


def _sagas(marks: Iterable[_Placed]) -> dict[str, str]:
    return {mark.step_key: mark.saga_id for mark in marks}


def _digest(kind: str, table: str, values: Image) -> str:
    texts = sorted((name, str(value)) for name, value in values.items())
    return hashlib.sha256(json.dumps([kind, table, texts]).encode()).hexdigest()


# Waits for other sagas' marks, between transactions: in order of arrival, bounded, and with deadlock detection.
#
# A commit does not touch the database. Whoever meets a mark asks Temporal whether its saga has ended, so no crash can
# leave a row locked.


class Transact(Protocol):
    """Runs a function in a transaction."""

    async def __call__(self, work: Callable[[Tables], T], *, writes: bool = True) -> T:
        """Return what ``work`` returns."""
        ...


async def when_free(transact: Transact, work: Callable[[Tables], T], call: StepContext, lock_timeout: timedelta) -> T:
    """Run ``work`` in a transaction, and wait and retry for as long as another saga's marks block it.

    Raises:
        ToolBusy: The call is still blocked after ``lock_timeout``, or has lost a deadlock. Nothing was changed.
    """
    waiter = _Waiter(transact, call, lock_timeout)
    blockers: tuple[str, ...] = ()
    try:
        while True:
            try:
                return await transact(work)
            except Busy as busy:
                if not await _release_ended(transact, busy.holders):
                    blockers = _blockers(busy)
                    await waiter.wait(busy)
    except ToolBusy:
        _log.warning("Saga %s gave up waiting for a row held by %s", call.saga_id, ", ".join(blockers))
        raise
    finally:
        await waiter.leave()


async def sweep(transact: Transact) -> None:
    """Check a random sample of the steps that hold marks, and release the marks of those whose sagas have ended.

    Otherwise, marks that block no call would pile up and slow down additions to a counter, which read all its marks.
    """
    step = (MARKS.c.step_key, MARKS.c.saga_id)
    sample = select(*step).where(MARKS.c.held).group_by(*step).order_by(func.random()).limit(2 * SWEEP_EVERY)
    held = await transact(lambda tables: tables.connection.execute(sample).all(), writes=False)
    await _release_ended(transact, {mark.step_key: mark.saga_id for mark in held})


async def _release_ended(transact: Transact, steps: Mapping[str, str]) -> bool:
    """Release the marks of those steps whose sagas have ended; returns whether there were any."""
    # Outside an activity, as in a test of the tool, calls belong to no saga.
    sagas = list(set(steps.values())) if activity.in_activity() else []
    answers = await asyncio.gather(*(holds_locks(activity.client(), saga_id) for saga_id in sagas))
    holding = dict(zip(sagas, answers, strict=True))
    ended = [step_key for step_key, saga_id in steps.items() if not holding.get(saga_id)]
    if ended:
        release = MARKS.update().where(MARKS.c.step_key.in_(ended)).values(held=False)
        await transact(lambda tables: tables.connection.execute(release))
    return bool(ended)


class _Waiter:
    """One call's place in the queue."""

    def __init__(self, transact: Transact, call: StepContext, timeout: timedelta) -> None:
        self._transact, self._call, self._timeout = transact, call, timeout
        self._since = time.time()
        self._until = self._since + timeout.total_seconds()
        self._renewed = 0.0

    async def wait(self, busy: Busy) -> None:
        """Join the queue, and wait until one of the blocking steps no longer blocks the call."""
        await self._transact(lambda tables: self._enqueue(tables, busy))
        pause, longest = _POLL_SECONDS
        while True:
            if time.time() >= self._until:
                raise ToolBusy.timed_out(busy.mark.name, self._timeout)
            if time.time() > self._renewed + _PLACE_SECONDS / 3:
                await self._transact(lambda tables: self._enqueue(tables, busy))
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, longest)
            if await _release_ended(self._transact, busy.holders):
                return
            if not await self._transact(lambda tables: self._still_blocked(tables, busy), writes=False):
                return

    async def leave(self) -> None:
        """Remove the call from the queue. If the database is unavailable, the queue entry expires by itself."""
        if self._renewed:
            with suppress(ToolUnavailable):
                await self._transact(self._dequeue)

    def _enqueue(self, tables: Tables, busy: Busy) -> None:
        self._renewed = time.time()
        self._dequeue(tables)
        # A call that began later may have queued first. It will wait for this one, which must not wait for it too.
        earlier = select(WAITS.c.saga_id).where(WAITS.c.step_key.in_(busy.ahead), WAITS.c.since < self._since)
        blockers = {*busy.holders.values(), *tables.connection.scalars(earlier)}
        tables.connection.execute(
            WAITS.insert().values(
                step_key=self._call.step_key,
                saga_id=self._call.saga_id,
                resource=busy.mark.resource,
                shared=busy.mark.shared,
                waits_for=sorted(blockers),
                since=self._since,
                until=self._renewed + _PLACE_SECONDS,
            )
        )

    def _dequeue(self, tables: Tables) -> None:
        own_or_expired = (WAITS.c.step_key == self._call.step_key) | (WAITS.c.until < time.time())
        tables.connection.execute(WAITS.delete().where(own_or_expired))

    def _still_blocked(self, tables: Tables, busy: Busy) -> bool:
        waits = tables.connection.execute(select(WAITS).where(WAITS.c.until > time.time())).all()
        held = select(MARKS.c.step_key).where(MARKS.c.held, MARKS.c.step_key.in_(busy.holders))
        if busy.holders and busy.holders.keys() - set(tables.connection.scalars(held)):
            return False
        ahead = {wait.step_key for wait in waits if wait.resource == busy.mark.resource and wait.since < self._since}
        if busy.ahead.keys() - ahead:
            return False
        graph = [Wait(wait.since, wait.saga_id, tuple(wait.waits_for)) for wait in waits]
        if loses_deadlock(Wait(self._since, self._call.saga_id, _blockers(busy)), graph):
            raise ToolBusy.deadlocked(busy.mark.name)
        return True


def _blockers(busy: Busy) -> tuple[str, ...]:
    return tuple(sorted({*busy.holders.values(), *busy.ahead.values()}))
