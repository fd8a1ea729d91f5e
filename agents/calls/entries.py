"""One call in a transaction's memo, and when a later call counts as a reaction to a refused one.

A call's ``status`` says what is known of its effect. Only these methods change it::

    NO_EFFECT     a new call; or after answer() with a refusal
    MAY_LAND      after expect_effect(): the call is pending, or its caller was cancelled
    HAS_RESULT    after answer() with a result

    NO_EFFECT ──expect_effect()──► MAY_LAND ──answer()──► HAS_RESULT, or back to NO_EFFECT
        └────────────────────answer()─────────────────────────┘

Three other things are independent of the status. A call is ``running`` from its start, or from ``repeat()``, until
``finish()`` or ``refuse()``. It is ``released`` from ``await_repeat()`` until a task claims it. And after
``supersede()``, it does not count at the run's end. So a call can be released and running at once: its node has timed
out, and the call's reply is still on its way.
"""

import json
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from enum import StrEnum

from pydantic import BaseModel, Field

from countermand.agents.calls.approvals import Answer, Edit, Question, Verdict
from countermand.agents.calls.positions import HANDLER, Position, without_numbers
from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import JsonObject, Text


class Status(StrEnum):
    """What is known of a call's effect."""

    NO_EFFECT = "no_effect"
    MAY_LAND = "may_land"
    HAS_RESULT = "has_result"


class Entry(BaseModel):
    """One call in the memo.

    Attributes:
        args: The digest of its arguments; empty if they were invalid.
        held_by: The tasks within a ``@task`` or a subgraph that have made it, and whose results may be used again.
        job: The digest of the human messages of the subagent whose model has asked for it.
        made: When it was last made, by the clock that dates the run's checkpoints.
        call_ids: The ids that models have given to it and its repeats. They only connect it with their messages.
        shown: The call with its arguments, for a model or a person.
        values: A digest of each argument.
        mismatched: The names in which the arguments differed from the tool's parameters, as with ``**kwargs``.
        state: A digest of each field of the graph's state that its tool has got.
        may_differ: The arguments in which it may differ from a refused call that it replaces.
        after: The refused calls of its tool to which it can be a reaction.
        skips: The effects that the graph had forgotten when it first made this call, except those of parallel tasks.
        interrupts: How many answers the tool's own code has used.
        pivots: It is irreversible, and not queued.
        queued: It waits in the outbox for the commit.
        shared: Every process of its release has its tool. One that lacks the tool can't continue its run.
        locks: It takes a lock, or may.
        released: The graph has lost its result, and has to make the call again.
        superseded: It does not count at the end: it is a read, was done before, or was refused and then tried again.
        excused: Its refusal is left to the agent or block that made it.
        committed_in: The earlier saga that has committed it, if the run is replayed.
        question: Its last request for approval.
        answers: The answers to its requests. An edit may be followed by another request.
    """

    identity: str
    position: Position
    tool: str
    args: str
    made: datetime
    held_by: tuple[Position, ...] = ()
    job: str = ""
    call_ids: tuple[str, ...] = ()
    shown: str = ""
    values: dict[str, str] = {}
    mismatched: frozenset[str] = frozenset()
    state: dict[str, str] = {}
    may_differ: frozenset[str] = frozenset()
    after: tuple[str, ...] = ()
    skips: tuple[str, ...] = ()
    interrupts: int = 0
    pivots: bool = False
    queued: bool = False
    shared: bool = False
    locks: bool = False
    status: Status = Status.NO_EFFECT
    released: bool = False
    superseded: bool = False
    excused: bool = False
    committed_in: str = ""
    question: Question | None = None
    answers: tuple[Answer, ...] = ()
    running: bool = Field(default=False, exclude=True)
    refusal: Text = ""

    @property
    def done(self) -> bool:
        """Whether it has a result, or may have its effect at any time."""
        return self.status is not Status.NO_EFFECT

    @property
    def has_result(self) -> bool:
        """Whether a repeat gets its result at once."""
        return self.status is Status.HAS_RESULT

    @property
    def is_refused(self) -> bool:
        """Whether it has ended without an effect, and was not tried again."""
        return not (self.done or self.running or self.superseded or self.released)

    def differences(self, other: "Entry") -> set[str]:
        """The arguments in which two calls differ."""
        return {name for name, _ in self.values.items() ^ other.values.items()}

    def check_state(self, state: dict[str, str]) -> None:
        """Note the digests of the state that the call reads. A field that no checkpoint keeps may be missing.

        Raises:
            CountermandError: The call has a result or a request for approval, and that was for another state.
        """
        changed = sorted(name for name, value in state.items() if self.state.get(name) != value)
        if changed and (self.done or self.question):
            raise CountermandError(
                f"{self.tool} was called before with the same arguments, but {changed[0]!r} in the graph's state has "
                "changed since: pass that value as an argument, or send new input"
            )
        self.state = self.state | state

    def take(self, decisions: Mapping[str, Verdict | Edit]) -> None:
        """Keep the first answer to the question that this call has asked last. ``decisions`` are by interrupt id."""
        question = self.question
        if question is None or any(earlier.question == question for earlier in self.answers):
            return
        if decision := decisions.get(question.interrupt_id):
            self.answers = (*self.answers, Answer(question=question, decision=decision))

    def repeat(self, position: Position) -> None:
        """Record that the task at a position makes the call again."""
        self.claim(position)
        self.running = True
        self.superseded = False
        self.made = datetime.now(UTC)

    def expect_effect(self) -> None:
        """Record that the call may have its effect at any time, so that the run has to account for it."""
        if self.status is Status.NO_EFFECT:
            self.status = Status.MAY_LAND

    def answer(self, *, has_result: bool, refusal: str) -> None:
        """Record the saga's reply. A call that has interrupted its run has neither a result nor a refusal."""
        if has_result and self.refusal:
            # The stored results of other tasks have its earlier refusal, and know nothing of its effect.
            self.drop_holders(lambda holder: holder != self.position)
        self.status = Status.HAS_RESULT if has_result else Status.NO_EFFECT
        self.refusal = refusal

    def refuse(self, refusal: str) -> None:
        """Record that the call has ended before it reached the saga."""
        self.refusal = refusal
        self.finish()

    def finish(self) -> None:
        """Record that no caller waits for the call any more."""
        self.running = False

    def supersede(self) -> None:
        """Leave the call out when the run is judged."""
        self.superseded = True

    def await_repeat(self) -> None:
        """Release the call: the graph no longer has its result, and an equal call may claim it."""
        self.released = True

    def abandon(self) -> None:
        """Release the call, because the code that made it has failed. A refusal stays a refusal."""
        if self.done or self.running:
            self.await_repeat()
        self.drop_holders(lambda holder: holder == self.position)

    def add_id(self, call_id: str | None) -> None:
        """Keep the id that a model has given to the call, if one has."""
        if call_id is not None and call_id not in self.call_ids:
            self.call_ids = (*self.call_ids, call_id)

    def claim(self, position: Position) -> None:
        """Record that the task at a position makes the call now, or has a stored result which includes it."""
        if without_numbers(position) != without_numbers(self.position):
            # The answers that the call has used are those of another task.
            self.interrupts = 0
        self.position = position
        self.released = False
        if len(position) > 1 and position not in self.held_by:
            self.held_by = (*self.held_by, position)

    def release(self, is_lost: Callable[[Position], bool]) -> None:
        """Release the call if the result of its task is lost for good, as ``is_lost`` says of a position."""
        if is_lost(self.position):
            self.await_repeat()
        self.drop_holders(is_lost)

    def drop_holders(self, is_lost: Callable[[Position], bool]) -> None:
        """Forget the holders whose results will not be used again."""
        self.held_by = tuple(holder for holder in self.held_by if not is_lost(holder))


def without_alternative(entries: list[Entry]) -> list[Entry]:
    """Return the refused calls that no later call has replaced.

    Each refusal is matched with the most similar later call that succeeded or is running. One such call can replace
    several refusals only if each of them followed the previous ones.
    """
    successes = [entry for entry in entries if (entry.done or entry.running) and not entry.superseded]
    replaced: dict[str, list[Entry]] = {success.identity: [] for success in successes}
    unmatched: list[Entry] = []

    for refusal in (entry for entry in entries if entry.is_refused):
        candidates = [
            success
            for success in successes
            if refusal.identity in success.after
            and all(earlier.identity in refusal.after for earlier in replaced[success.identity])
            # A call with invalid arguments is superseded by the next try. No call is an alternative to it.
            and refusal.args
            and refusal.differences(success) <= success.may_differ
        ]
        closest = min(candidates, key=lambda success, refusal=refusal: len(refusal.differences(success)), default=None)
        (replaced[closest.identity] if closest else unmatched).append(refusal)
    return unmatched


def fingerprint_of(args: JsonObject | None) -> str:
    """The digest of a call's arguments; empty if they are invalid."""
    return "" if args is None else digest(json.dumps(args, sort_keys=True))[-24:]


def follows(later: Entry, earlier: Entry, *, by_model: bool) -> bool:
    """Return True if ``later`` ran after ``earlier``, not in parallel, and so can be a reaction to its outcome."""
    for level, other in zip(later.position, earlier.position, strict=False):
        if level.graph != other.graph:
            # Another run, such as one of a batch, has not seen the refusal.
            return later.args == earlier.args
        if level != other:
            return (level.step, level.path.startswith(HANDLER)) > (other.step, other.path.startswith(HANDLER))
    return not (by_model and later.position)
