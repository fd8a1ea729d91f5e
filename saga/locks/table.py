"""A lock table: who holds what, and who is next. It knows nothing of Temporal.

Each lock has a queue, in order of arrival, and a request gets its locks only when it is first in all of their queues::

    saga A asks for x          granted
    saga B asks for x and y    waits for A
    saga C asks for y          waits for B, although y is free; otherwise B might never get both

The steps of one saga share its locks, so a saga never waits for itself.
"""

from collections import defaultdict
from datetime import datetime, timedelta
from typing import Literal, NamedTuple

from pydantic import BaseModel, Field

from countermand.saga.model.lock_names import WaitForEdge
from countermand.saga.model.types import FrozenModel

_TICK = 1e-6
"""The least time between the arrivals of two requests, in seconds."""


class LockRequest(FrozenModel):
    """Asks one table for the locks of some steps, all or none. Repeating it keeps its place in the queue.

    Attributes:
        id: Unique to one wait.
        owner: The saga's execution. Its steps share its locks.
        workflow_id: The workflow that waits: the saga's own, or that of its recovery, revocation or residuals.
        steps: The names of the locks, by step key.
        at: When it was made.
        until: When it stops waiting, unless one of its locks gets another holder before.
        patience: How long it waits for one holder.
        user: A digest of the saga's tenant and user.
        since: When it arrived, in Unix seconds.
        granted: When it got its locks.
    """

    id: str
    owner: str
    workflow_id: str
    steps: dict[str, tuple[str, ...]]
    at: datetime
    until: datetime
    patience: timedelta = timedelta()
    user: str = ""
    since: float = 0
    granted: datetime | None = None

    @property
    def names(self) -> list[str]:
        """The names of all locks that it asks for."""
        return sorted({name for names in self.steps.values() for name in names})


class LockRelease(FrozenModel):
    """Releases lock requests, named by id or step key. ``table`` is the table that granted them, if known.

    Requests made after ``at``, such as a revocation's, are unaffected. So a release may arrive late, or twice.
    ``hidden_until`` says, by the name of a probe lock, until when a lookup may miss the holder's effect.
    """

    keys: tuple[str, ...]
    at: datetime
    table: str = ""
    hidden_until: dict[str, datetime] = Field(default_factory=dict[str, datetime])


class LockResponse(FrozenModel):
    """The state of a request. Unless it is granted, it waits for ``lock``, behind the workflow ``behind``.

    Attributes:
        table: The id of the table that has granted it.
        hidden_until: In a grant, until when a lookup may miss the effect of an earlier holder.
        same_user: Whether ``behind`` acts for the same user, who may then see its id.
        place: Its place among the sagas that wait for that lock, from 1.
        left: How long it may still wait; None if the table has not answered.
        wait: Which sagas it waits for, to find deadlocks.
        holds: The granted requests that block it, so that the asker can check that their sagas still exist.
    """

    request: str
    state: Literal["granted", "waiting", "deadlocked"]
    table: str = ""
    lock: str = ""
    behind: str = ""
    hidden_until: datetime | None = None
    same_user: bool = False
    place: int = 1
    left: timedelta | None = None
    wait: WaitForEdge | None = None
    holds: tuple[LockRequest, ...] = ()


class _QueuePosition(NamedTuple):
    """A saga's position in the queue of one lock.

    Attributes:
        no: How many sagas are ahead of it.
        ahead: The first request of the queue, and the one just before this saga; empty at the head of the queue.
    """

    no: int
    ahead: list[LockRequest]


class _BlockingRequest(NamedTuple):
    """A request that is ahead of another one in the queue of a lock."""

    lock: str
    request: LockRequest


class LockTable(BaseModel):
    """Granted and waiting requests by id, in order of arrival. ``id`` stays the same until the table is lost."""

    id: str
    holds: dict[str, LockRequest] = {}
    waiting: dict[str, LockRequest] = {}
    hidden_until: dict[str, datetime] = {}

    def add(self, request: LockRequest, now: float) -> None:
        """Queue a request, unless it is known."""
        if request.id in self.holds or request.id in self.waiting:
            return
        # Requests of one workflow task have the same ``now``, but their times have to follow their order in the queue.
        # The newest request of a deadlock gives way, and with a tie that could be one which another has queued behind.
        since = now
        for other in self.waiting.values():
            since = max(since, other.since + _TICK)
        self.waiting[request.id] = request.model_copy(update={"since": since})

    def release(self, release: LockRelease) -> None:
        """Drop the requests that a release names, and remove the steps that it names from other requests."""
        self.hidden_until = {name: until for name, until in self.hidden_until.items() if until > release.at}
        for name, until in release.hidden_until.items():
            self.hidden_until[name] = max(until, self.hidden_until.get(name, until))

        keys = set(release.keys)
        for requests in (self.holds, self.waiting):
            affected = [request for request in requests.values() if request.at <= release.at]
            for request in affected:
                remaining = {step_id: names for step_id, names in request.steps.items() if step_id not in keys}
                if request.id in keys or not remaining:
                    del requests[request.id]
                elif len(remaining) < len(request.steps):
                    requests[request.id] = request.model_copy(update={"steps": remaining})

    def advance(self) -> dict[str, LockResponse]:
        """Grant what is free. Returns the state of every request that was waiting."""
        positions = self._positions()
        responses: dict[str, LockResponse] = {}
        for request in list(self.waiting.values()):
            blockers: list[_BlockingRequest] = []
            furthest_position = 0
            for name in request.names:
                position = positions[name, request.owner]
                blockers += [_BlockingRequest(name, other) for other in position.ahead]
                furthest_position = max(furthest_position, position.no)

            if blockers:
                responses[request.id] = self._still_waiting(request, blockers, furthest_position)
            else:
                self.holds[request.id] = self.waiting.pop(request.id)
                responses[request.id] = self.grant_of(request)
        return responses

    def grant_of(self, request: LockRequest) -> LockResponse:
        """The response to a request that holds its locks."""
        hidden_until = max(filter(None, map(self.hidden_until.get, request.names)), default=None)
        return LockResponse(request=request.id, state="granted", table=self.id, hidden_until=hidden_until)

    def _positions(self) -> dict[tuple[str, str], _QueuePosition]:
        """Each saga's position in each queue, by lock name and saga. All of a saga's requests share that position.

        A position names only two of the requests ahead of it. It waits for the others through the one just before it.
        """
        queues = defaultdict[str, list[LockRequest]](list)
        positions: dict[tuple[str, str], _QueuePosition] = {}
        for request in (*self.holds.values(), *self.waiting.values()):
            for name in request.names:
                if (name, request.owner) in positions:
                    continue
                queue = queues[name]
                ahead = [queue[0], queue[-1]] if queue else []
                positions[name, request.owner] = _QueuePosition(no=len(queue), ahead=ahead)
                queue.append(request)
        return positions

    def _still_waiting(self, request: LockRequest, blockers: list[_BlockingRequest], position: int) -> LockResponse:
        """The response to a request that is blocked. It names a saga that holds a lock, or else one that queues."""
        holders = [blocker for blocker in blockers if blocker.request.id in self.holds]
        shown = holders[0] if holders else blockers[0]
        blocking_sagas = sorted({blocker.request.owner for blocker in blockers})
        # One request may block several locks.
        holds_by_id = {holder.request.id: holder.request for holder in holders}
        return LockResponse(
            request=request.id,
            state="waiting",
            lock=shown.lock,
            behind=shown.request.workflow_id,
            place=position,
            same_user=shown.request.user == request.user,
            wait=WaitForEdge(request.since, request.owner, tuple(blocking_sagas)),
            holds=tuple(holds_by_id.values()),
        )

    def extend_waits(self, now: datetime) -> None:
        """Let each request wait for its ``patience`` from when one of its locks has last got another holder.

        Say six sagas each keep a lock for 12 s. The last waits for a minute, but never 30 s for the same holder.
        """
        for hold in self.holds.values():
            if hold.granted is None:
                self.holds[hold.id] = hold.model_copy(update={"granted": now})

        # A saga may hold a lock through several requests. It has been the holder since the first of them.
        first_holds: dict[str, LockRequest] = {}
        for hold in self.holds.values():
            for name in hold.names:
                first_holds.setdefault(name, hold)

        for request in self.waiting.values():
            holds = [first_holds[name] for name in request.names if name in first_holds]
            grant_times = [hold.granted for hold in holds if hold.granted and hold.owner != request.owner]
            if not grant_times:
                continue
            until = max(grant_times) + request.patience
            if until > request.until:
                self.waiting[request.id] = request.model_copy(update={"until": until})
