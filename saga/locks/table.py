"""A lock table: who holds what, and who is next. It knows nothing of Temporal."""

from collections import defaultdict
from datetime import datetime
from typing import Literal

from pydantic import BaseModel

from countermand.saga.model.types import Frozen
from countermand.saga.model.wait_graph import Wait


class Request(Frozen):
    """Asks one table for the locks of some steps, all or none. Repeating it keeps its place in the queue.

    Attributes:
        id: Unique to one wait.
        owner: The saga's execution. Its steps share its locks.
        workflow_id: The workflow that waits: the saga's own, or that of its recovery, revocation or residuals.
        steps: The names of the locks, by step key.
        at: When it was made.
        until: When it stops waiting.
        user: A digest of the saga's tenant and user.
        since: When it arrived, in Unix seconds.
    """

    id: str
    owner: str
    workflow_id: str
    steps: dict[str, tuple[str, ...]]
    at: datetime
    until: datetime
    user: str = ""
    since: float = 0

    @property
    def names(self) -> list[str]:
        """All its locks."""
        return sorted({name for names in self.steps.values() for name in names})


class Release(Frozen):
    """Names requests by their ids or their steps' keys, and the ``table`` that has granted them, if that is known.

    It spares requests that were made after ``at``, such as a revocation's. So it may arrive late, or twice.
    """

    keys: tuple[str, ...]
    at: datetime
    table: str = ""


class Answer(Frozen):
    """The state of a request. Unless it is granted, it waits for ``lock``, behind the workflow ``behind``."""

    request: str
    state: Literal["granted", "waiting", "deadlocked"]
    table: str = ""
    lock: str = ""
    behind: str = ""
    same_user: bool = False
    wait: Wait | None = None
    holds: tuple[Request, ...] = ()


class LockTable(BaseModel):
    """Granted and waiting requests by id, in order of arrival. ``id`` stays the same until the table is lost."""

    id: str
    holds: dict[str, Request] = {}
    waiting: dict[str, Request] = {}

    def add(self, request: Request, now: float) -> None:
        """Queue a request, unless it is known."""
        if request.id not in self.holds and request.id not in self.waiting:
            # Without ties, the newest request of a deadlock is never one that another has queued behind.
            since = max([now, *(other.since + 1e-6 for other in self.waiting.values())])
            self.waiting[request.id] = request.model_copy(update={"since": since})

    def release(self, release: Release) -> None:
        """Drop the requests that it names, and the steps that it names from other requests."""
        keys = set(release.keys)
        for requests in (self.holds, self.waiting):
            for request in [request for request in requests.values() if request.at <= release.at]:
                if request.id in keys or request.steps.keys() <= keys:
                    del requests[request.id]
                elif not keys.isdisjoint(request.steps):
                    steps = {key: names for key, names in request.steps.items() if key not in keys}
                    requests[request.id] = request.model_copy(update={"steps": steps})

    def advance(self) -> dict[str, Answer]:
        """Grant what is free. Returns the state of every request that was waiting."""
        queues = defaultdict[str, list[Request]](list)
        ahead: dict[tuple[str, str], list[Request]] = {}
        # A saga has one place in a lock's queue. It waits for the first one there, and for the one before it.
        for request in (*self.holds.values(), *self.waiting.values()):
            for name in request.names:
                if (name, request.owner) not in ahead:
                    ahead[name, request.owner] = queues[name][:1] + queues[name][-1:]
                    queues[name].append(request)
        return {
            request.id: self._decide(request, [(n, other) for n in request.names for other in ahead[n, request.owner]])
            for request in [*self.waiting.values()]
        }

    def _decide(self, request: Request, blockers: list[tuple[str, Request]]) -> Answer:
        if not blockers:
            self.holds[request.id] = self.waiting.pop(request.id)
            return Answer(request=request.id, state="granted", table=self.id)
        lock, first = min(blockers, key=lambda blocker: blocker[1].id not in self.holds)
        return Answer(
            request=request.id,
            state="waiting",
            lock=lock,
            behind=first.workflow_id,
            same_user=first.user == request.user,
            wait=Wait(request.since, request.owner, tuple(sorted({other.owner for _, other in blockers}))),
            holds=tuple({other.id: other for _, other in blockers if other.id in self.holds}.values()),
        )
