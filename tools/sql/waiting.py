"""Waits for other sagas' marks, between transactions: in order of arrival, bounded, and with deadlock detection.

A commit does not touch the database. Whoever meets a mark asks Temporal whether its saga has ended, so no crash can
leave a row locked.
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

from countermand.saga.history.holders import holds_locks
from countermand.saga.model.errors import ToolBusy, ToolUnavailable
from countermand.saga.model.types import StepContext
from countermand.saga.model.wait_graph import Wait, loses_deadlock
from countermand.tools.sql.bookkeeping import MARKS, WAITS
from countermand.tools.sql.marks import Busy
from countermand.tools.sql.tables import Tables

_log = logging.getLogger(__name__)

T = TypeVar("T")

SWEEP_EVERY = 32
"""Writes between two sweeps. A sweep examines twice as many steps, so that held marks can't pile up."""

_PLACE_SECONDS = 5.0
"""How long the place of a killed worker's call stays in the queue."""

_POLL_SECONDS = (0.02, 0.25)
"""The shortest and the longest pause between two looks at the holders."""


class Transact(Protocol):
    """Runs a function in a transaction."""

    async def __call__(self, work: Callable[[Tables], T], *, writes: bool = True) -> T:
        """Return what ``work`` returns."""
        ...


async def when_free(transact: Transact, work: Callable[[Tables], T], call: StepContext, lock_timeout: timedelta) -> T:
    """Repeat a transaction until no other saga is in its way.

    Raises:
        ToolBusy: One still is after ``lock_timeout``, or the sagas wait for each other. Nothing was changed.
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
    """Release a sample of the marks of ended sagas. Nobody may ever wait for them, but additions read them all."""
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
        """Return when one of the steps in the way is gone."""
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
        """Give up the place; if that fails, it expires."""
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
