"""Lets a call wait for other sagas' row locks: in order of arrival, for a limited time, and with deadlock detection.

A call waits between transactions, so it holds none of the database's own locks meanwhile. If saga A has changed a row
that saga B needs:

1. B's transaction hits A's row lock, raises ``RowLockBusy``, and is rolled back.
2. B joins the queue, which is the table ``WAITS``, and polls.
3. A commits, which does not touch this database. B learns from Temporal that A has ended, and releases A's locks.
4. B runs its transaction again.

Because the waiting call releases the locks, no crash of their owner can leave a row locked.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Protocol, TypeVar

from sqlalchemy import func, select
from temporalio import activity

from countermand.saga.history.runs import holds_locks
from countermand.saga.model.errors import ToolBusy, ToolUnavailable
from countermand.saga.model.lock_names import WaitForEdge, loses_deadlock
from countermand.saga.model.types import StepContext
from countermand.tools.sql.bookkeeping import ROW_LOCKS, WAITS
from countermand.tools.sql.row_locks import RowLockBusy
from countermand.tools.sql.tables import TableCatalog

_log = logging.getLogger(__name__)

T = TypeVar("T")

SWEEP_EVERY = 32
"""Writes between two sweeps. A sweep examines twice as many steps, so that held locks can't pile up."""

_ENTRY_SECONDS = 5.0
"""How long an entry in the queue is valid unless it is renewed, so that the call of a killed worker drops out."""

_FIRST_PAUSE_SECONDS = 0.02
_LONGEST_PAUSE_SECONDS = 0.25


class RunInTransaction(Protocol):
    """Runs a function in a transaction."""

    async def __call__(self, work: Callable[[TableCatalog], T], *, writes: bool = True) -> T:
        """Return what ``work`` returns."""
        ...


async def when_free(
    transact: RunInTransaction, work: Callable[[TableCatalog], T], call: StepContext, lock_timeout: timedelta
) -> T:
    """Run ``work`` in a transaction, and wait and retry for as long as another saga's locks block it.

    Raises:
        ToolBusy: The call is still blocked after ``lock_timeout``, or has lost a deadlock. Nothing was changed.
    """
    waiter = _LockWaiter(transact, call, lock_timeout)
    blockers: tuple[str, ...] = ()
    try:
        while True:
            try:
                return await transact(work)
            except RowLockBusy as busy:
                if await _release_ended(transact, busy.holders):
                    # A holder had already ended, so the call may be free now.
                    continue
                blockers = busy.blocking_sagas
                await waiter.wait(busy)
    except ToolBusy:
        _log.warning("Saga %s gave up waiting for a row held by %s", call.saga_id, ", ".join(blockers))
        raise
    finally:
        await waiter.leave()


async def sweep(transact: RunInTransaction) -> None:
    """Check a random sample of the steps that hold locks, and release the locks of those whose sagas have ended.

    Otherwise, locks that block no call would pile up and slow down additions to a counter, which read all its locks.
    """
    columns = (ROW_LOCKS.c.step_key, ROW_LOCKS.c.saga_id)
    holding_steps = select(*columns).where(ROW_LOCKS.c.held).group_by(*columns)
    sample = holding_steps.order_by(func.random()).limit(2 * SWEEP_EVERY)
    held = await transact(lambda tables: tables.connection.execute(sample).all(), writes=False)
    await _release_ended(transact, {lock.step_key: lock.saga_id for lock in held})


async def _release_ended(transact: RunInTransaction, saga_by_step: Mapping[str, str]) -> bool:
    """Release the locks of the steps whose sagas have ended. Returns whether there were any such steps."""
    open_sagas = await _still_open(set(saga_by_step.values()))
    ended_steps = [step_key for step_key, saga_id in saga_by_step.items() if saga_id not in open_sagas]
    if not ended_steps:
        return False

    release = ROW_LOCKS.update().where(ROW_LOCKS.c.step_key.in_(ended_steps)).values(held=False)
    await transact(lambda tables: tables.connection.execute(release))
    return True


async def _still_open(saga_ids: set[str]) -> set[str]:
    """Ask Temporal which of these sagas may still undo a step: those that run, or whose rollback is unfinished."""
    if not activity.in_activity():
        # Outside an activity, as in a test of the tool, calls belong to no saga.
        return set()
    asked = list(saga_ids)
    still_holding = await asyncio.gather(*(holds_locks(activity.client(), saga_id) for saga_id in asked))
    return {saga_id for saga_id, holds in zip(asked, still_holding, strict=True) if holds}


class _LockWaiter:
    """One call's position in the queue. The call keeps it however often its transaction is tried."""

    def __init__(self, transact: RunInTransaction, call: StepContext, timeout: timedelta) -> None:
        self._transact = transact
        self._call = call
        self._timeout = timeout
        self._since = time.time()
        self._deadline = self._since + timeout.total_seconds()
        # When the call's entry was last written; 0 if the call has never had to wait.
        self._renewed = 0.0

    async def wait(self, busy: RowLockBusy) -> None:
        """Join the queue, and wait until one of the blocking steps no longer blocks the call.

        Raises:
            ToolBusy: The time is up, or the call has lost a deadlock.
        """
        await self._transact(lambda tables: self._enqueue(tables, busy))
        pause = _FIRST_PAUSE_SECONDS
        while True:
            if time.time() >= self._deadline:
                raise ToolBusy.timed_out(busy.lock.name, self._timeout)
            if time.time() > self._renewed + _ENTRY_SECONDS / 3:
                # Renew the entry well before it expires.
                await self._transact(lambda tables: self._enqueue(tables, busy))

            await asyncio.sleep(pause)
            pause = min(1.5 * pause, _LONGEST_PAUSE_SECONDS)

            if await _release_ended(self._transact, busy.holders):
                return
            if not await self._transact(lambda tables: self._still_blocked(tables, busy), writes=False):
                return

    async def leave(self) -> None:
        """Remove the call from the queue. If the database is unavailable, the queue entry expires by itself."""
        if self._renewed:
            with suppress(ToolUnavailable):
                await self._transact(self._dequeue)

    def _enqueue(self, tables: TableCatalog, busy: RowLockBusy) -> None:
        """Write or renew the call's entry. Other waiters read its ``waits_for`` to detect deadlocks."""
        self._renewed = time.time()
        self._dequeue(tables)

        # Say call B began after this call, but joined the queue first, and so is in ``busy.ahead``. The queue is
        # ordered by ``since``, so from now on B waits for this call. If this entry also named B as a blocker, the two
        # would look like a deadlock.
        earlier = select(WAITS.c.saga_id).where(WAITS.c.step_key.in_(busy.ahead), WAITS.c.since < self._since)
        blockers = {*busy.holders.values(), *tables.connection.scalars(earlier)}
        tables.connection.execute(
            WAITS.insert().values(
                step_key=self._call.step_id,
                saga_id=self._call.saga_id,
                resource=busy.lock.resource,
                shared=busy.lock.shared,
                waits_for=sorted(blockers),
                since=self._since,
                until=self._renewed + _ENTRY_SECONDS,
            )
        )

    def _dequeue(self, tables: TableCatalog) -> None:
        """Delete the call's entry, and the expired entries that killed workers have left."""
        own_or_expired = (WAITS.c.step_key == self._call.step_id) | (WAITS.c.until < time.time())
        tables.connection.execute(WAITS.delete().where(own_or_expired))

    def _still_blocked(self, tables: TableCatalog, busy: RowLockBusy) -> bool:
        """Whether every step that blocked the call still does. Raises ``ToolBusy`` if the call loses a deadlock."""
        queue = tables.connection.execute(select(WAITS).where(WAITS.c.until > time.time())).all()

        if busy.holders:
            # A holder's locks go when its step is undone, or when another waiter releases them.
            holding = select(ROW_LOCKS.c.step_key).where(ROW_LOCKS.c.held, ROW_LOCKS.c.step_key.in_(busy.holders))
            still_holding = set(tables.connection.scalars(holding))
            if not still_holding.issuperset(busy.holders):
                return False

        still_ahead = {
            entry.step_key for entry in queue if entry.resource == busy.lock.resource and entry.since < self._since
        }
        if not still_ahead.issuperset(busy.ahead):
            return False

        own_wait = WaitForEdge(self._since, self._call.saga_id, busy.blocking_sagas)
        all_waits = [WaitForEdge(entry.since, entry.saga_id, tuple(entry.waits_for)) for entry in queue]
        if loses_deadlock(own_wait, all_waits):
            raise ToolBusy.deadlocked(busy.lock.name)
        return True
