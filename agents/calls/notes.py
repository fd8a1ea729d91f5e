"""Keeps the saga's copy of a memo up to date, without a round trip of its own.

The saga stores the memo as *notes*, a dict of JSON values, for the process that resumes the run. Each request to the
saga carries the notes that have changed. Parallel requests may arrive in any order, or not at all. So a change is sent
again with every request, until a request that carried it has succeeded::

    request 1    {A}       still on its way
    request 2    {A, B}    succeeds
    request 3    {C}       if request 1 arrives now, the saga ignores its notes, since it has seen a higher number
"""

import uuid
from typing import NamedTuple

from pydantic import JsonValue

from countermand.saga.driven.messages import Notes
from countermand.saga.model.types import JsonObject


class _Change(NamedTuple):
    """The new value of a note, and the number of the first request that has carried it."""

    first_request: int
    note: JsonValue


class NoteSender:
    """Finds the notes that have changed, and repeats them until they are acknowledged. The memo's lock protects it."""

    def __init__(self) -> None:
        # The saga compares the numbers of one writer only, since a process that resumes the run counts from 1 again.
        self._writer = uuid.uuid4().hex[:8]
        self._requests = 0
        self._last_notes: JsonObject = {}
        self._last_calls: dict[str, tuple[object, ...]] = {}
        self._unacknowledged: dict[str, _Change] = {}

    def has_sent(self, key: str) -> bool:
        """Whether the saga has a note about the run under this key, or is about to get one."""
        return key in self._last_notes

    def assume_sent(self, key: str, note: JsonValue) -> None:
        """Record that the saga has a note already, from the process that drove it before."""
        self._last_notes[key] = note

    def take_changed(self, notes: JsonObject) -> JsonObject:
        """Return the notes about the run that differ from last time, and remember all of them for the next time."""
        changed = {key: note for key, note in notes.items() if self._last_notes.get(key) != note}
        self._last_notes = notes
        return changed

    def take_if_changed(self, identity: str, fields: tuple[object, ...]) -> bool:
        """Return whether the fields of a call differ from last time, and remember them for the next time."""
        if self._last_calls.get(identity) == fields:
            return False
        self._last_calls[identity] = fields
        return True

    def for_next_request(self, changes: JsonObject) -> Notes:
        """Number a request, and give it these changes together with all earlier ones that are not acknowledged."""
        self._requests += 1
        for key, note in changes.items():
            self._unacknowledged[key] = _Change(self._requests, note)
        pending = {key: change.note for key, change in self._unacknowledged.items()}
        return Notes(writer=self._writer, number=self._requests, changes=pending)

    def acknowledge(self, request: int) -> None:
        """Stop repeating the changes that a successful request has carried. Those of later requests remain."""
        self._unacknowledged = {
            key: change for key, change in self._unacknowledged.items() if change.first_request > request
        }
