"""Lets a call wait for other sagas' marks: in order of arrival, for a limited time, and with deadlock detection.

A call waits *between* transactions, so it holds none of the database's own locks meanwhile. If saga A has changed a row
that saga B needs:

1. B's transaction meets A's mark, raises ``Busy``, and is rolled back.
2. B joins the queue, which is the table ``WAITS``, and polls.
3. A commits, which does not touch this database. B learns from Temporal that A has ended, and releases A's marks.
4. B runs its transaction again.

Because the waiting call releases the marks, no crash of their owner can leave a row locked.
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
from countermand.saga.model.locks import Wait, loses_deadlock
from countermand.saga.model.types import StepContext
from countermand.tools.sql.bookkeeping import MARKS, WAITS
from countermand.tools.sql.marks import Busy
from countermand.tools.sql.tables import Tables

_log = logging.getLogger(__name__)

T = TypeVar("T")

SWEEP_EVERY = 32
"""Writes between two sweeps. A sweep examines twice as many steps, so that held marks can't pile up."""

_ENTRY_SECONDS = 5.0
"""How long an entry in the queue is valid unless it is renewed, so that the call of a killed worker drops out."""

_FIRST_PAUSE_SECONDS = 0.02
_LONGEST_PAUSE_SECONDS = 0.25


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


async def sweep(transact: Transact) -> None:
    """Check a random sample of the steps that hold marks, and release the marks of those whose sagas have ended.

    Otherwise, marks that block no call would pile up and slow down additions to a counter, which read all its marks.
    """
    columns = (MARKS.c.step_key, MARKS.c.saga_id)
    holding_steps = select(*columns).where(MARKS.c.held).group_by(*columns)
    sample = holding_steps.order_by(func.random()).limit(2 * SWEEP_EVERY)
    held = await transact(lambda tables: tables.connection.execute(sample).all(), writes=False)
    await _release_ended(transact, {mark.step_key: mark.saga_id for mark in held})


async def _release_ended(transact: Transact, saga_by_step: Mapping[str, str]) -> bool:
    """Release the marks of the steps whose sagas have ended. Returns whether there were any such steps."""
    open_sagas = await _still_open(set(saga_by_step.values()))
    ended_steps = [step_key for step_key, saga_id in saga_by_step.items() if saga_id not in open_sagas]
    if not ended_steps:
        return False

    release = MARKS.update().where(MARKS.c.step_key.in_(ended_steps)).values(held=False)
    await transact(lambda tables: tables.connection.execute(release))
    return True


async def _still_open(saga_ids: set[str]) -> set[str]:
    """Ask Temporal which of these sagas may still undo a step: those that run, or whose rollback is unfinished."""
    if not activity.in_activity():
        # Outside an activity, as in a test of the tool, calls belong to no saga.
        return set()
    asked = list(saga_ids)
    answers = await asyncio.gather(*(holds_locks(activity.client(), saga_id) for saga_id in asked))
    return {saga_id for saga_id, holds in zip(asked, answers, strict=True) if holds}


class _Waiter:
    """One call's place in the queue. The call keeps that place however often its transaction is tried."""

    def __init__(self, transact: Transact, call: StepContext, timeout: timedelta) -> None:
        self._transact = transact
        self._call = call
        self._timeout = timeout
        self._since = time.time()
        self._deadline = self._since + timeout.total_seconds()
        # When the call's entry was last written; 0 if the call has never had to wait.
        self._renewed = 0.0

    async def wait(self, busy: Busy) -> None:
        """Join the queue, and wait until one of the blocking steps no longer blocks the call.

        Raises:
            ToolBusy: The time is up, or the call has lost a deadlock.
        """
        await self._transact(lambda tables: self._enqueue(tables, busy))
        pause = _FIRST_PAUSE_SECONDS
        while True:
            if time.time() >= self._deadline:
                raise ToolBusy.timed_out(busy.mark.name, self._timeout)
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

    def _enqueue(self, tables: Tables, busy: Busy) -> None:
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
                resource=busy.mark.resource,
                shared=busy.mark.shared,
                waits_for=sorted(blockers),
                since=self._since,
                until=self._renewed + _ENTRY_SECONDS,
            )
        )

    def _dequeue(self, tables: Tables) -> None:
        """Delete the call's entry, and the expired entries that killed workers have left."""
        own_or_expired = (WAITS.c.step_key == self._call.step_id) | (WAITS.c.until < time.time())
        tables.connection.execute(WAITS.delete().where(own_or_expired))

    def _still_blocked(self, tables: Tables, busy: Busy) -> bool:
        """Whether every step that blocked the call still does. Raises ``ToolBusy`` if the call loses a deadlock."""
        queue = tables.connection.execute(select(WAITS).where(WAITS.c.until > time.time())).all()

        if busy.holders:
            # A holder's marks go when its step is undone, or when another waiter releases them.
            holding = select(MARKS.c.step_key).where(MARKS.c.held, MARKS.c.step_key.in_(busy.holders))
            still_holding = set(tables.connection.scalars(holding))
            if not still_holding.issuperset(busy.holders):
                return False

        still_ahead = {
            entry.step_key for entry in queue if entry.resource == busy.mark.resource and entry.since < self._since
        }
        if not still_ahead.issuperset(busy.ahead):
            return False

        own_wait = Wait(self._since, self._call.saga_id, busy.blocking_sagas)
        all_waits = [Wait(entry.since, entry.saga_id, tuple(entry.waits_for)) for entry in queue]
        if loses_deadlock(own_wait, all_waits):
            raise ToolBusy.deadlocked(busy.mark.name)
        return True
