"""The lock table: who holds what, and who is next. It knows nothing of Temporal."""

from collections.abc import Collection
from datetime import datetime
from typing import Literal

from pydantic import BaseModel

from countermand.saga.model.types import Frozen
from countermand.saga.model.wait_graph import Wait, loses_deadlock


class Request(Frozen):
    """Asks for the locks of some steps, all or none. Repeating it keeps its place in the queue.

    Attributes:
        id: Unique to one wait.
        owner: The saga's execution. Its steps share its locks.
        workflow_id: The workflow that waits: the saga's own, or that of its recovery, revocation or residuals.
        steps: The names of the locks, by step key.
        until: When it stops waiting.
        user: A digest of the saga's tenant and user.
    """

    id: str
    owner: str
    workflow_id: str
    steps: dict[str, tuple[str, ...]]
    until: datetime
    user: str = ""

    @property
    def names(self) -> set[str]:
        """All its locks."""
        return {name for names in self.steps.values() for name in names}


class Hold(Frozen):
    """The locks of one step."""

    step_key: str
    owner: str
    workflow_id: str
    names: tuple[str, ...]
    user: str = ""


class Answer(Frozen):
    """The state of a request. Unless it is granted, it waits for ``lock``, behind the workflow ``behind``."""

    request: str
    state: Literal["granted", "waiting", "deadlocked"]
    lock: str = ""
    behind: str = ""
    same_user: bool = False
    holds: tuple[Hold, ...] = ()


class LockTable(BaseModel):
    """Holds by step key, and waiting requests by id, in order of arrival."""

    holds: dict[str, Hold] = {}
    waiting: dict[str, Request] = {}

    def release(self, step_keys: Collection[str]) -> None:
        """Drop the holds and requests of some steps."""
        for key in step_keys:
            self.holds.pop(key, None)
        self.waiting = {
            key: request for key, request in self.waiting.items() if request.steps.keys().isdisjoint(step_keys)
        }

    def advance(self) -> list[tuple[Request, Answer]]:
        """Grant what is free, and refuse the newest request of each deadlock. Returns the state of every request."""
        holders = {name: hold for hold in self.holds.values() for name in hold.names}
        holding = {hold.owner for hold in holders.values()}
        last_in_queue: dict[str, Request] = {}
        waits: list[Wait] = []
        answers: list[tuple[Request, Answer]] = []
        for place, request in enumerate([*self.waiting.values()]):
            owner = request.owner
            needed = sorted(name for name in request.names if name not in holders or holders[name].owner != owner)
            held = {name: holders[name] for name in needed if name in holders}
            ahead = {name: last_in_queue[name] for name in needed if name in last_in_queue}
            # Queueing behind a saga that waits for this one would be a needless deadlock.
            ahead = {
                name: other
                for name, other in ahead.items()
                if other.owner != owner
                and not (owner in holding and loses_deadlock(Wait(place, owner, (other.owner,)), waits))
            }
            blockers = [*held.items(), *ahead.items()]
            if not blockers:
                holders |= {name: hold for hold in self._grant(request) for name in hold.names}
                holding.add(owner)
                answers.append((request, Answer(request=request.id, state="granted")))
                continue
            wait = Wait(place, owner, tuple(blocker.owner for _, blocker in blockers))
            state = "deadlocked" if owner in holding and loses_deadlock(wait, waits) else "waiting"
            if state == "waiting":
                waits.append(wait)
                last_in_queue |= dict.fromkeys(needed, request)
            else:
                del self.waiting[request.id]
            (lock, first), holds = blockers[0], tuple(dict.fromkeys(held.values()))
            behind, same_user = first.workflow_id, first.user == request.user
            answer = Answer(request=request.id, state=state, lock=lock, behind=behind, same_user=same_user, holds=holds)
            answers.append((request, answer))
        return answers

    def _grant(self, request: Request) -> list[Hold]:
        del self.waiting[request.id]
        for key, names in request.steps.items():
            self.holds[key] = Hold(
                step_key=key, owner=request.owner, workflow_id=request.workflow_id, names=names, user=request.user
            )
        return [self.holds[key] for key in request.steps]
