"""Keeps the saga's copy of the client state up to date, without a round trip of its own.

The saga stores a run's calls as client state, a dict of JSON values, for the process that resumes the run. Each call or
pause request carries the values that changed. Parallel requests may arrive in any order, or not at all. So a change is
sent again with each of them, until a request that carried it has succeeded::

    request 1    {A}       still on its way
    request 2    {A, B}    succeeds
    request 3    {C}       if request 1 arrives now, the saga ignores its delta, since it has seen a higher number
"""

import uuid
from typing import NamedTuple

from pydantic import JsonValue

from countermand.saga.model.types import JsonObject
from countermand.saga.workflows.messages import ClientStateDelta


class _UnacknowledgedChange(NamedTuple):
    """The new value of a key, and the number of the first request that has carried it."""

    first_request: int
    value: JsonValue


class ClientStateSync:
    """Detects changes to the client state, and resends them until acknowledged. Its owner's lock protects it."""

    def __init__(self) -> None:
        # The saga compares the numbers of one writer only, since a process that resumes the run counts from 1 again.
        self._writer = uuid.uuid4().hex[:8]
        self._requests = 0
        self._last_state: JsonObject = {}
        self._unacknowledged: dict[str, _UnacknowledgedChange] = {}

    def has_sent(self, key: str) -> bool:
        """Whether the saga has a run-level value under this key, or is about to get one."""
        return key in self._last_state

    def assume_sent(self, key: str, value: JsonValue) -> None:
        """Record that the saga already has a value, from the process that drove it before."""
        self._last_state[key] = value

    def take_changed(self, state: JsonObject) -> JsonObject:
        """Return the run-level values that differ from last time, and remember all of them for the next time."""
        changed = {key: value for key, value in state.items() if self._last_state.get(key) != value}
        self._last_state = state
        return changed

    def for_next_request(self, changes: JsonObject) -> ClientStateDelta:
        """Number a request, and give it these changes together with all earlier ones that are not acknowledged."""
        self._requests += 1
        for key, value in changes.items():
            self._unacknowledged[key] = _UnacknowledgedChange(self._requests, value)
        pending = {key: change.value for key, change in self._unacknowledged.items()}
        return ClientStateDelta(writer=self._writer, number=self._requests, changes=pending)

    def acknowledge(self, request: int) -> None:
        """Stop repeating the changes that a successful request has carried. Those of later requests remain."""
        self._unacknowledged = {
            key: change for key, change in self._unacknowledged.items() if change.first_request > request
        }
