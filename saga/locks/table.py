"""The table of locks: who holds what, and who is next. It knows nothing of Temporal.

Each lock has a queue of rows, in order of arrival. A request is granted when it is first in all of its queues::

    saga A asks for x          granted
    saga B asks for x and y    waits for A
    saga C asks for y          waits for B, although y is free; otherwise B might never get both
    saga A asks for y          refused: A would wait for B, which waits for A

The steps of one saga share its position in a queue, so a saga never waits for itself. No row ever gets ahead of
another saga's. So a grant lasts until its rows are deleted, and only a new request can cause a deadlock.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import NamedTuple

from sqlalchemy import ColumnElement, Connection, bindparam, delete, exists, func, insert, or_, select, update
from sqlalchemy.orm import aliased

from countermand.saga.audit.database import HiddenEffectRow, LockRow
from countermand.saga.audit.entries import digest
from countermand.saga.locks.messages import LockRelease, LockRequest, LockResponse
from countermand.saga.records.statements import EPOCH, microseconds

_MICROSECOND = timedelta(microseconds=1)

_other = aliased(LockRow)
_IS_BEHIND_OTHER = (_other.lock == LockRow.lock) & (_other.position < LockRow.position)
_IS_FIRST = LockRow.lock.in_(bindparam("locks", expanding=True)) & ~exists().where(_IS_BEHIND_OTHER)

# Each request runs these, and building a statement takes longer than running it.
_QUEUE = select(LockRow.request, LockRow.step, LockRow.owner, LockRow.position).filter_by(lock=bindparam("lock"))
_IS_QUEUED = select(exists().where(LockRow.request == bindparam("request")))
_MARK_FIRST = (
    update(LockRow)
    .where(_IS_FIRST, LockRow.first_since.is_(None))
    .values(first_since=bindparam("now"))
    .returning(LockRow.workflow, LockRow.request)
)


class Waiter(NamedTuple):
    """A request that has become the first in a queue, and the workflow that waits for it."""

    workflow: str
    request: str


class Blocker(NamedTuple):
    """A request of another saga that is first in a queue. The fields are columns of ``LockRow``."""

    lock: str
    request: str
    workflow: str
    account: str
    granted: bool
    first_since: int
    hidden_for: int


_BLOCKERS = (
    select(*LockRow.__table__.c[Blocker._fields])
    .where(_IS_FIRST, LockRow.owner != bindparam("owner"))
    .order_by(LockRow.granted.desc(), LockRow.first_since, LockRow.lock)
)


@dataclass(frozen=True)
class LockTable:
    """The locks of a namespace, within a transaction that excludes other writers. Every method can be repeated."""

    connection: Connection
    namespace: str

    def request(self, request: LockRequest, now: datetime) -> tuple[LockResponse, Sequence[Blocker]]:
        """Queue a request unless it would deadlock, and return its state with the requests that block it."""
        is_new = not self.connection.scalar(_IS_QUEUED, {"request": request.id})
        names = self.enqueue(request, now)
        rows = self.connection.execute(_BLOCKERS, {"locks": [*names], "owner": request.owner})
        blockers = [Blocker(*row) for row in rows]
        if not blockers:
            self.grant(request)
            return LockResponse(state="granted", hidden_until=self._hidden_until(names)), ()

        shown = blockers[0]
        is_deadlock = is_new and self._waits_for_itself(request.owner)
        response = LockResponse(
            state="deadlocked" if is_deadlock else "waiting",
            lock=names[shown.lock],
            behind=shown.workflow,
            same_user=shown.account == request.user,
            ahead=self._count_ahead(request),
            left=_deadline_of(request, blockers) - now,
        )
        if is_deadlock:
            self._delete(LockRow.request == request.id, now)
        return response, blockers

    def enqueue(self, request: LockRequest, now: datetime) -> dict[str, str]:
        """Add the rows that a request lacks. Returns the names of its locks, by their digests."""
        names: dict[str, str] = {}
        for step, locks in request.steps.items():
            for name in locks:
                lock = self.digest_of(name)
                names[lock] = name
                self._join_queue(lock, step, request)
        self._mark_first(names, now)
        return names

    def grant(self, request: LockRequest) -> None:
        """Record that a request's call may have been made, so that its locks outlast its workflow."""
        self.connection.execute(update(LockRow).filter_by(request=request.id).values(granted=True))

    def release(self, release: LockRelease) -> list[Waiter]:
        """Delete the rows that a release names, and return the requests that are next."""
        released = microseconds(release.at)
        self.connection.execute(delete(HiddenEffectRow).where(HiddenEffectRow.until <= released))
        for name, until in release.hidden_until.items():
            self._hide(self.digest_of(name), microseconds(until))

        is_named = or_(LockRow.request.in_(release.keys), LockRow.step.in_(release.keys))
        return self._delete(is_named & (LockRow.requested <= released), release.at)

    def drop(self, abandoned: Blocker, now: datetime) -> list[Waiter]:
        """Delete a request that its saga has not released, unless it was granted since it was read."""
        is_unchanged = (LockRow.request == abandoned.request) & (LockRow.granted == abandoned.granted)
        if abandoned.granted and abandoned.hidden_for and self.connection.scalar(select(exists().where(is_unchanged))):
            # Only its release could have said that its effect is visible.
            self._hide(abandoned.lock, microseconds(now) + abandoned.hidden_for)
        return self._delete(is_unchanged, now)

    def digest_of(self, name: str) -> str:
        """Stands for a lock in its rows. The name may contain a customer's data."""
        return digest([self.namespace, name])

    def _join_queue(self, lock: str, step: str, request: LockRequest) -> None:
        queue = self.connection.execute(_QUEUE, {"lock": lock}).all()
        if any((row.request, row.step) == (request.id, step) for row in queue):
            return
        positions = {row.owner: row.position for row in queue}
        at_end = max(positions.values(), default=0) + 1
        columns: dict[str, object] = {
            "request": request.id,
            "step": step,
            "lock": lock,
            "position": positions.get(request.owner, at_end),
            "owner": request.owner,
            "workflow": request.workflow_id,
            "account": request.user,
            "requested": microseconds(request.at),
            "granted": False,
            "hidden_for": request.hidden_for // _MICROSECOND,
        }
        self.connection.execute(insert(LockRow), columns)

    def _delete(self, which: ColumnElement[bool], now: datetime) -> list[Waiter]:
        freed = self.connection.scalars(delete(LockRow).where(which).returning(LockRow.lock)).all()
        return self._mark_first(freed, now)

    def _mark_first(self, locks: Collection[str], now: datetime) -> list[Waiter]:
        """Record the time in the rows that have just become first in these queues, and return their requests."""
        rows = self.connection.execute(_MARK_FIRST, {"locks": [*locks], "now": microseconds(now)})
        return sorted({Waiter(*row) for row in rows})

    def _count_ahead(self, request: LockRequest) -> int:
        others = select(func.count(_other.owner.distinct())).join_from(LockRow, _other, _IS_BEHIND_OTHER)
        return self.connection.execute(others.where(LockRow.request == request.id)).scalar_one()

    def _waits_for_itself(self, owner: str) -> bool:
        """Whether a saga is among those that wait for it, directly or through others."""
        waiters = select(LockRow.owner).join(_other, _IS_BEHIND_OTHER)
        reached = waiters.where(_other.owner == owner).cte(recursive=True)
        reached = reached.union(waiters.join(reached, _other.owner == reached.c.owner))
        return self.connection.execute(select(exists().where(reached.c.owner == owner))).scalar_one()

    def _hide(self, lock: str, until: int) -> None:
        self.connection.execute(insert(HiddenEffectRow), {"lock": lock, "until": until})

    def _hidden_until(self, locks: Collection[str]) -> datetime | None:
        until = self.connection.scalar(select(func.max(HiddenEffectRow.until)).where(HiddenEffectRow.lock.in_(locks)))
        return EPOCH + until * _MICROSECOND if until else None


def _deadline_of(request: LockRequest, blockers: Sequence[Blocker]) -> datetime:
    """A request waits for its timeout from when one of its locks has last got another holder.

    Say six sagas each keep a lock for 12 s. The last waits for a minute, but never 30 s for the same holder.
    """
    # A saga may hold a lock through several requests. It has been the holder since the first of them.
    held_since: dict[str, int] = {}
    for blocker in blockers:
        held_since.setdefault(blocker.lock, blocker.first_since)
    last_moved = EPOCH + max(held_since.values()) * _MICROSECOND
    return max(request.at - request.waited, last_moved) + request.timeout
