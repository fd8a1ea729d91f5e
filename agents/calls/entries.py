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

A call's *holders* are the tasks in ``held_by``. LangGraph has stored their results, which include the call's, and may
use those again without making the call. ``memo.py`` has an example.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from functools import partial

from langchain_core.messages import ToolMessage
from pydantic import BaseModel, Field

from countermand.agents.calls.approvals import Answer, Edit, Question, Verdict
from countermand.agents.calls.positions import (
    HANDLER,
    Position,
    are_parallel,
    first_difference,
    is_from_step,
    is_within,
    without_numbers,
)
from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import JsonObject, Text


class Status(StrEnum):
    """What is known of a call's effect."""

    NO_EFFECT = "no_effect"
    MAY_LAND = "may_land"
    HAS_RESULT = "has_result"


@dataclass(frozen=True)
class CallSite:
    """Where a call is made, and by whom.

    Attributes:
        position: The task that makes the call.
        by_model: Whether a model has asked for it. The calls of one message are parallel, so none is another's retry.
        is_inner: Whether the model has asked through a composite tool, which makes one call after the other.
        only_call: Whether the task exists only for this call. An equal call from that task is a middleware's retry.
        job: If a subagent's model has asked for the call, the digest of that subagent's instructions.
        injected: The digests of the arguments that the calling code has injected.
        messages: The messages of its graph's state.
    """

    position: Position
    by_model: bool = False
    is_inner: bool = False
    only_call: bool = False
    job: str = ""
    injected: dict[str, str] = field(default_factory=dict[str, str])
    messages: Sequence[object] = ()


class Entry(BaseModel):
    """One call in the memo.

    Attributes:
        identity: The call's name in the saga, which all its repeats share.
        position: The task that has made or claimed the call last.
        args: The digest of the arguments; empty if they were invalid.
        made: When the call was last made, by the clock that dates the run's checkpoints.
        held_by: The tasks within a ``@task`` or a subgraph that have made the call, and whose stored results may be
            used again.
        rewound_depth: The depth of a graph around the call that has gone back to an earlier superstep. See ``branch``.
        job: That of its ``CallSite``.
        call_ids: The ids that models have given to the call and its repeats. They only connect it with their messages.
        shown: The call with its arguments, for a model or a person.
        values: A digest of each argument.
        parameters: A digest of the type and the default of each parameter that the tool had.
        state: A digest of each field of the graph's state, and each injected argument, that the tool has got.
        may_differ: The tool's ``alternatives``: the arguments in which the call may differ from a refused call that it
            replaces.
        after: The identities of the tool's refused calls to which this call can be a reaction.
        corrects: Those of them that it replaces as a correction, if it names the same ``ids`` (see ``refusals.py``).
        follows_invalid: The identity of the call with invalid arguments of which this is the next try, if it is one.
        ids: A digest of each id in its arguments.
        has_invalid_id: The policy has refused the call for an id that its user does not have.
        edited_from: The digest of the model's own arguments, if a reviewer has edited them.
        skips: The identities of the effects that were lost, and not yet repeated, when this call was first made.
        interrupts: How many answers the tool's own code has got from ``interrupt()``.
        pivots: The call is irreversible, and not queued.
        queued: The call waits in the outbox for the commit.
        shared: Every process of the call's release has the tool. A process that lacks it can't continue the run.
        by_namesake: The tool is not the one that its name stands for in the graph or the application.
        locks: The call takes a lock, or may.
        released: The graph no longer has the call's result, and has to make the call again.
        dropped: The call is released although nothing has failed, as by a handoff in the same message.
        missing_in: The graphs of agents whose state lacks the result of this model's call, because of a handoff. A
            retry adds its own graph, and a resumed task may go back to the earlier one.
        superseded: The call does not count at the run's end: it is a read, ``once_per`` has found it done before, or
            it was refused and then tried again.
        excused: A refusal of the call rolls nothing back, by the ``rollback`` option of the code that made it.
        committed_in: The earlier saga that has the call's result, if the run is replayed or continued.
        question: The call's last request for approval.
        answers: The answers to its requests. An edit may be followed by another request.
        running: A caller in this process waits for the call.
        refusal: Why the call was refused; empty if it was not.
    """

    identity: str
    position: Position
    tool: str
    args: str
    made: datetime
    held_by: tuple[Position, ...] = ()
    rewound_depth: int | None = None
    job: str = ""
    call_ids: tuple[str, ...] = ()
    shown: str = ""
    values: dict[str, str] = {}
    parameters: dict[str, str] = {}
    state: dict[str, str] = {}
    may_differ: frozenset[str] = frozenset()
    after: tuple[str, ...] = ()
    corrects: tuple[str, ...] = ()
    follows_invalid: str = ""
    ids: frozenset[str] = frozenset()
    has_invalid_id: bool = False
    edited_from: str = ""
    skips: tuple[str, ...] = ()
    interrupts: int = 0
    pivots: bool = False
    queued: bool = False
    shared: bool = False
    by_namesake: bool = False
    locks: bool = False
    status: Status = Status.NO_EFFECT
    released: bool = False
    dropped: bool = False
    missing_in: tuple[tuple[Position, str], ...] = ()
    superseded: bool = False
    excused: bool = False
    committed_in: str = ""
    question: Question | None = None
    answers: tuple[Answer, ...] = ()
    running: bool = Field(default=False, exclude=True)
    refusal: Text = ""

    @property
    def done(self) -> bool:
        """Whether the call has a result, or may have its effect at any time."""
        return self.status is not Status.NO_EFFECT

    @property
    def has_result(self) -> bool:
        """Whether a repeat of the call gets a result at once."""
        return self.status is Status.HAS_RESULT

    @property
    def is_refused(self) -> bool:
        """Whether the call has ended without an effect, and was not tried again. An interrupted call counts too."""
        return not (self.done or self.running or self.superseded or self.released)

    @property
    def branch(self) -> Position:
        """The task to which the call belongs, so that no parallel task may claim it.

        A graph that goes back to an earlier superstep may divide its work differently, as when a model repeats its
        calls in another order. The call then belongs to the task around that graph.
        """
        return self.position[: self.rewound_depth]

    def has_other_injected(self, site: CallSite) -> bool:
        """Whether this call was made with other injected arguments, as for another passenger."""
        return any(self.state.get(name, value) != value for name, value in site.injected.items())

    def replays_refusal(self, site: CallSite) -> bool:
        """Whether a repeat gets this call's refusal again, instead of another try.

        Say a composite tool was refused the Ritz, booked the Plaza, and then paused. If the Ritz is free when its code
        runs again, that code must still take the same path.
        """
        return site.is_inner and bool(self.refusal) and not self.done

    def is_hidden_from(self, site: CallSite) -> bool:
        """Whether a handoff has kept the result from the model that makes a later call, in the same graph of agents."""
        if not site.by_model or self.has_other_injected(site):
            return False
        # An agent's tasks are two levels below ``parent``. Deeper ones belong to subagents, which have their own jobs.
        is_same_team = any(
            is_within(site.position, parent, graph) and len(site.position) <= len(parent) + 2
            for parent, graph in self.missing_in
        )
        if not is_same_team or site.position == self.position or are_parallel(site.position, self.position):
            return False
        results = [message for message in site.messages if isinstance(message, ToolMessage)]
        return not any(result.tool_call_id in self.call_ids for result in results)

    def differences(self, other: "Entry") -> set[str]:
        """The names of the arguments in which two calls differ, including those that only one of them has."""
        names = self.values.keys() | other.values.keys()
        return {name for name in names if self.values.get(name) != other.values.get(name)}

    def check_state(self, state: dict[str, str]) -> None:
        """Check that a repeat of the call reads the same state as before, and note the digests of that state.

        With another state it is really another call, which must get neither the first one's result nor its approval.
        A field that is missing now is no change, since checkpoints don't keep every field.

        Raises:
            CountermandError: The call has a result or a request for approval, and the state has changed since.
        """
        changed = sorted(name for name, value in state.items() if self.state.get(name) != value)
        if changed and (self.done or self.question):
            raise CountermandError(
                f"{self.tool} was called before with the same arguments, but {changed[0]!r} in the graph's state has "
                "changed since, or was injected with another value: pass it as an argument, or send new input"
            )
        self.state = self.state | state

    def take(self, decisions: Mapping[str, Verdict | Edit]) -> None:
        """Take the answer to this call's last question out of a resumed run's ``decisions``, by interrupt id.

        Only the first answer to a question counts, so a repeated resume can't turn a rejection into an approval.
        """
        question = self.question
        if question is None or any(earlier.question == question for earlier in self.answers):
            return
        if decision := decisions.get(question.interrupt_id):
            self.answers = (*self.answers, Answer(question=question, decision=decision))

    def note_arguments(self, args: JsonObject, shown: str) -> None:
        """Describe the call by arguments that do not identify it: invalid ones, or those of an approver's edit."""
        self.values = digests_by_name(args)
        self.shown = shown

    def repeat(self, site: CallSite) -> None:
        """Record that a task makes the call again."""
        if not self.replays_refusal(site):
            # The repeat has an outcome of its own, which decides again whether the call counts.
            self.superseded = False
        self.claim(site.position)
        self.running = True
        self.made = datetime.now(UTC)

    def expect_effect(self) -> None:
        """Record that the call may have its effect at any time, so that the run has to account for it."""
        if self.status is Status.NO_EFFECT:
            self.status = Status.MAY_LAND

    def answer(self, *, has_result: bool, refusal: str, has_invalid_id: bool = False) -> None:
        """Record the saga's reply. A call that has interrupted its run has neither a result nor a refusal."""
        if has_result and self.refusal:
            # The call was refused before. The stored results of other tasks have that refusal, and not this effect.
            self.drop_holders(lambda holder: holder != self.position)
        self.status = Status.HAS_RESULT if has_result else Status.NO_EFFECT
        self.refusal = refusal
        self.has_invalid_id = has_invalid_id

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

    def cut_short(self) -> None:
        """Record that a composite call has stopped before its end. It counts as refused until it is made again."""
        self.answer(has_result=False, refusal="")
        self.superseded = False

    def await_repeat(self) -> None:
        """Release the call: the graph no longer has its result, and an equal call may claim it."""
        self.released = True

    def abandon(self) -> None:
        """Release the call, because the code that made it has failed and will store no result.

        A refused call is not released, so that its refusal still counts if nothing tries it again.
        """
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
            # Another task takes the call over. It never got the answers to the tool's questions, so it must skip none.
            self.interrupts = 0
        self.position = position
        self.rewound_depth = None
        self.released = False
        self.dropped = False
        # A position with several levels is within a ``@task`` or a subgraph. Only those have a stored result that their
        # parent can get when it runs again.
        if len(position) > 1 and position not in self.held_by:
            self.held_by = (*self.held_by, position)

    def release(self, is_lost: Callable[[Position], bool]) -> None:
        """Release the call if its task's result is lost for good, and drop the holders whose results are lost too."""
        if is_lost(self.position):
            self.await_repeat()
        self.drop_holders(is_lost)

    def rewind(self, parent: Position, graph: str, step: int) -> None:
        """Release the call if it was made in or after a superstep that a graph is going to plan again."""
        is_lost = partial(is_from_step, parent=parent, graph=graph, step=step)
        if is_lost(self.position):
            self.rewound_depth = min(len(parent), len(self.branch))
        self.release(is_lost)

    def drop_holders(self, is_lost: Callable[[Position], bool]) -> None:
        """Drop the holders whose results will not be used again."""
        self.held_by = tuple(holder for holder in self.held_by if not is_lost(holder))


def fingerprint_of(args: JsonObject | None) -> str:
    """The digest of a call's arguments; empty if they are invalid."""
    return "" if args is None else digest(json.dumps(args, sort_keys=True))[-24:]


def digests_by_name(args: JsonObject) -> dict[str, str]:
    """The digest of each of a call's arguments."""
    return {name: fingerprint_of({name: value})[-8:] for name, value in args.items()}


def follows(later: Entry, earlier: Entry, *, by_model: bool) -> bool:
    """Whether ``later`` ran after ``earlier``, and not in parallel, so that it can be a reaction to that outcome."""
    apart = first_difference(later.position, earlier.position)
    if apart is None:
        # One task has made both. Its own code makes one call after the other, but the calls of a model's message are
        # parallel. In a block, which has no position, they may be those of several messages.
        is_in_graph = bool(later.position)
        return not (by_model and is_in_graph)

    own, theirs = apart
    if own.graph != theirs.graph:
        # Another graph run, such as one of a batch, has not seen the refusal. It can only be trying the same call.
        return later.args == earlier.args
    if own.step != theirs.step:
        return own.step > theirs.step
    # Within one superstep, only an error handler comes after another task.
    return own.path.startswith(HANDLER) and not theirs.path.startswith(HANDLER)


def claim_order(entry: Entry, site: CallSite) -> tuple[bool, ...]:
    """The sort key of the equal calls that a task could claim. The task takes the lowest.

    A call with other injected arguments comes last. Before it comes a refused call, since claiming that would make a
    new effect while another one is lost. Of the rest, the task prefers a call that a handoff has hidden from it, then
    its own call, and then the call that it made under other child numbers in an earlier attempt.
    """
    position = site.position
    was_refused = bool(entry.refusal) and not entry.done and not entry.replays_refusal(site)
    is_not_hidden = not entry.is_hidden_from(site)
    is_at_other_position = entry.position != position
    is_of_other_task = without_numbers(entry.position) != without_numbers(position)
    return entry.has_other_injected(site), was_refused, is_not_hidden, is_at_other_position, is_of_other_task


def first_try_among(refused: list[Entry], fingerprint: str) -> Entry | None:
    """Find the refused call of which a new call is the second try. One new call makes up for one refusal at most.

    That is a call with the same arguments, or else one with invalid arguments, which the model has now corrected.
    """
    equal = [entry for entry in refused if entry.args == fingerprint]
    invalid = [entry for entry in refused if not entry.args]
    candidates = equal or invalid
    return candidates[0] if candidates else None
