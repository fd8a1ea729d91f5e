"""The table of locks: who holds what, and who is next. It knows nothing of Temporal.

Each lock has a queue of rows, in order of arrival. A request is granted when it is first in all of its queues::

    saga A asks for x          granted
    saga B asks for x and y    waits for A
    saga C asks for y          waits for B, although y is free; otherwise B might never get both
    saga A asks for y          granted: behind B, which waits for A, it would wait for itself

The steps of one saga share its position in a queue. If a new request closes a cycle of waits, the sagas involved are
reordered so that each comes after the holders of the locks that it wants. Only if no such order exists is it a
deadlock. No row ever gets ahead of a holder's, so a grant lasts until its rows are deleted.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from graphlib import CycleError
from itertools import chain
from typing import NamedTuple

from sqlalchemy import ColumnElement, Connection, bindparam, delete, exists, func, insert, or_, select, update
from sqlalchemy.orm import aliased

from countermand.saga.audit.database import HiddenEffectRow, LockRow
from countermand.saga.audit.entries import digest
from countermand.saga.locks.messages import LockRelease, LockRequest, LockResponse
from countermand.saga.records.timestamps import EPOCH, microseconds

_MICROSECOND = timedelta(microseconds=1)

_other = aliased(LockRow)
_IS_BEHIND_OTHER = (_other.lock == LockRow.lock) & (_other.position < LockRow.position)


class LockWaiter(NamedTuple):
    """A request that has become the first in a queue, and the workflow that waits for it."""

    workflow: str
    request: str


class QueueEntry(NamedTuple):
    """The columns of a ``LockRow``."""

    request: str
    step: str
    lock: str
    position: int
    owner: str
    workflow: str
    account: str
    requested: int
    first_since: int
    waits_until: int | None
    hidden_for: int

    @property
    def granted(self) -> bool:
        """Whether its call may have been made. Only then does it outlast its workflow, and any timeout."""
        return self.waits_until is None


class LockDecision(NamedTuple):
    """The state of a request, the first entries of other sagas in its queues, and the requests that it has moved up."""

    response: LockResponse
    blockers: Sequence[QueueEntry]
    woken: Sequence[LockWaiter]


# Each request or release runs these, and building a statement takes longer than running it.
_IS_IN_QUEUES = LockRow.lock.in_(bindparam("locks", expanding=True))
_ENTRIES = select(*LockRow.__table__.c[QueueEntry._fields])
_QUEUES = _ENTRIES.where(_IS_IN_QUEUES).order_by(LockRow.position, LockRow.requested)
_MOVE = update(LockRow).where(LockRow.owner == bindparam("moved")).values(position=bindparam("to"))
_UNMARK_OVERTAKEN = update(LockRow).where(_IS_IN_QUEUES, exists().where(_IS_BEHIND_OTHER)).values(first_since=0)
_MARK_FIRST = (
    update(LockRow)
    .where(_IS_IN_QUEUES, LockRow.first_since == 0, ~exists().where(_IS_BEHIND_OTHER))
    .values(first_since=bindparam("now"))
    .returning(LockRow.workflow, LockRow.request)
)
_WAITERS = select(LockRow.owner).join(_other, _IS_BEHIND_OTHER)
_DIRECT_WAITERS = _WAITERS.where(_other.owner == bindparam("owner")).cte(recursive=True)
_ALL_WAITERS = select(_DIRECT_WAITERS.union(_WAITERS.join(_DIRECT_WAITERS, _other.owner == _DIRECT_WAITERS.c.owner)))


@dataclass(frozen=True)
class LockTable:
    """The locks of a namespace, within a transaction that excludes other writers. Every method can be repeated."""

    connection: Connection
    namespace: str

    def request(self, request: LockRequest, now: datetime) -> LockDecision:
        """Queue a request unless it would deadlock."""
        names = {self.digest_of(name): name for name in chain(*request.steps.values())}
        queues = self._queues(names)
        is_new = self._join(queues, request, now)
        woken: list[LockWaiter] = []
        is_deadlock = False
        may_close_cycle = is_new and bool(_blockers_in(queues, request))
        if may_close_cycle and request.owner in (waiters := self._waiting_for(request.owner)):
            try:
                woken = [waiter for waiter in self._reorder(waiters, now) if waiter.request != request.id]
            except CycleError:
                is_deadlock = True
            queues = self._queues(names)

        blockers = _blockers_in(queues, request)
        if not blockers:
            self._set_deadline(request, None)
            hidden_until = self._hidden_until(names)
            grant = LockResponse(state="granted", hidden_until=hidden_until, left=(hidden_until or now) - now)
            return LockDecision(grant, (), woken)

        deadline = _deadline_of(request, blockers)
        self._set_deadline(request, microseconds(deadline))
        if is_deadlock:
            self._delete(LockRow.request == request.id, now)
        shown = max(blockers, key=lambda blocker: blocker.granted)
        response = LockResponse(
            state="deadlocked" if is_deadlock else "waiting",
            lock=names[shown.lock],
            behind=shown.workflow,
            same_user=shown.account == request.user,
            ahead=[entry.owner for entry in queues[shown.lock]].index(request.owner),
            left=deadline - now,
        )
        return LockDecision(response, blockers, woken)

    def restore(self, request: LockRequest) -> None:
        """Add a request that was granted after the database's backup was taken.

        The backup's holder may be ahead of it. The next request drops that one, and then waits for this one.
        """
        queues = self._queues([*map(self.digest_of, chain(*request.steps.values()))])
        self._join(queues, request, request.at)
        self._set_deadline(request, None)

    def release(self, release: LockRelease) -> list[LockWaiter]:
        """Delete the rows that a release names, and return the requests that are next."""
        released = microseconds(release.at)
        for name, until in release.hidden_until.items():
            self._hide(self.digest_of(name), until, release.at)

        is_named = or_(LockRow.request.in_(release.keys), LockRow.step.in_(release.keys))
        return self._delete(is_named & (LockRow.requested <= released), release.at)

    def drop(self, abandoned: QueueEntry, now: datetime) -> list[LockWaiter]:
        """Delete a request that its saga has not released, unless it was granted or extended since it was read."""
        is_unchanged = (LockRow.request == abandoned.request) & (LockRow.waits_until == abandoned.waits_until)
        if abandoned.granted and abandoned.hidden_for and self.connection.scalar(select(exists().where(is_unchanged))):
            # Only its release could have said that its effect is visible.
            self._hide(abandoned.lock, now + abandoned.hidden_for * _MICROSECOND, now)
        return self._delete(is_unchanged, now)

    def digest_of(self, name: str) -> str:
        """Stands for a lock in its rows. The name may contain a customer's data."""
        return digest([self.namespace, name])

    def _queues(self, locks: Collection[str]) -> defaultdict[str, list[QueueEntry]]:
        queues = defaultdict[str, list[QueueEntry]](list)
        for row in self.connection.execute(_QUEUES, {"locks": [*locks]}):
            queues[row.lock].append(QueueEntry(*row))
        return queues

    def _join(self, queues: defaultdict[str, list[QueueEntry]], request: LockRequest, now: datetime) -> bool:
        """Add the entries that a request lacks to its queues, and return whether there were any."""
        added: list[QueueEntry] = []
        for step, names in request.steps.items():
            for lock in map(self.digest_of, names):
                queue = queues[lock]
                if not any((entry.request, entry.step) == (request.id, step) for entry in queue):
                    added.append(_new_entry(request, step, lock, queue, now))
                    queue.append(added[-1])
        if added:
            self.connection.execute(insert(LockRow), [entry._asdict() for entry in added])
        return bool(added)

    def _reorder(self, waiters: set[str], now: datetime) -> list[LockWaiter]:
        """Give the sagas that wait for one saga the same order in all queues. Raises ``CycleError`` in a deadlock.

        Whoever is behind one of them is one of them, so no other saga is overtaken.
        """
        entries = [QueueEntry(*row) for row in self.connection.execute(_ENTRIES.where(LockRow.owner.in_(waiters)))]
        order = enumerate(_holders_first(entries), start=1 + max(entry.position for entry in entries))
        self.connection.execute(_MOVE, [{"moved": owner, "to": position} for position, owner in order])
        locks = [*{entry.lock for entry in entries}]
        self.connection.execute(_UNMARK_OVERTAKEN, {"locks": locks})
        return self._mark_first(locks, now)

    def _set_deadline(self, request: LockRequest, waits_until: int | None) -> None:
        """Record until when a request waits; None grants it."""
        self.connection.execute(update(LockRow).filter_by(request=request.id).values(waits_until=waits_until))

    def _delete(self, which: ColumnElement[bool], now: datetime) -> list[LockWaiter]:
        """Delete some rows, and return the requests that have thereby become first in a queue."""
        freed = self.connection.scalars(delete(LockRow).where(which).returning(LockRow.lock)).all()
        return self._mark_first(freed, now)

    def _mark_first(self, locks: Sequence[str], now: datetime) -> list[LockWaiter]:
        rows = self.connection.execute(_MARK_FIRST, {"locks": locks, "now": microseconds(now)})
        return sorted({LockWaiter(*row) for row in rows})

    def _waiting_for(self, owner: str) -> set[str]:
        """The sagas that wait for a saga, directly or through others. In a cycle of waits, it is one of them."""
        return set(self.connection.scalars(_ALL_WAITERS, {"owner": owner}))

    def _hide(self, lock: str, until: datetime, now: datetime) -> None:
        self.connection.execute(delete(HiddenEffectRow).where(HiddenEffectRow.until <= microseconds(now)))
        self.connection.execute(insert(HiddenEffectRow), {"lock": lock, "until": microseconds(until)})

    def _hidden_until(self, locks: Collection[str]) -> datetime | None:
        until = self.connection.scalar(select(func.max(HiddenEffectRow.until)).where(HiddenEffectRow.lock.in_(locks)))
        return EPOCH + until * _MICROSECOND if until else None


def _blockers_in(queues: Mapping[str, Sequence[QueueEntry]], request: LockRequest) -> list[QueueEntry]:
    return [queue[0] for queue in queues.values() if queue[0].owner != request.owner]


def _holders_first(entries: Sequence[QueueEntry]) -> list[str]:
    """Order sagas by their longest wait, but each after the holders that it waits for. Raises ``CycleError``."""
    holders = {entry.lock: entry.owner for entry in entries if entry.granted}
    waits_for = defaultdict[str, list[str]](list)
    for entry in sorted(entries, key=lambda entry: (entry.granted, entry.requested, entry.position)):
        waits_for[entry.owner] += {holders.get(entry.lock, entry.owner)} - {entry.owner}

    # A dict, because it keeps the order.
    placed: dict[str, None] = {}

    def place(owners: Iterable[str], behind: frozenset[str]) -> None:
        for owner in owners:
            if owner in behind:
                raise CycleError
            if owner not in placed:
                place(waits_for[owner], behind | {owner})
                placed[owner] = None

    place(waits_for, frozenset())
    return [*placed]


def _new_entry(request: LockRequest, step: str, lock: str, queue: Sequence[QueueEntry], now: datetime) -> QueueEntry:
    """An entry at the end of a queue, or at the position that its saga already has there."""
    if own := next((entry for entry in queue if entry.owner == request.owner), None):
        position = own.position
        first_since = own.first_since
    elif queue:
        position = queue[-1].position + 1
        first_since = 0
    else:
        position = 1
        first_since = microseconds(now)
    return QueueEntry(
        request=request.id,
        step=step,
        lock=lock,
        position=position,
        owner=request.owner,
        workflow=request.workflow_id,
        account=request.user,
        requested=microseconds(request.at),
        first_since=first_since,
        waits_until=0,
        hidden_for=request.hidden_for // _MICROSECOND,
    )


def _deadline_of(request: LockRequest, blockers: Sequence[QueueEntry]) -> datetime:
    """A request waits for its timeout from when one of its locks has last got another holder.

    Say six sagas each keep a lock for 12 s. The last waits for a minute, but never 30 s for the same holder.
    """
    last_moved = EPOCH + max(blocker.first_since for blocker in blockers) * _MICROSECOND
    return max(request.at - request.waited, last_moved) + request.timeout
