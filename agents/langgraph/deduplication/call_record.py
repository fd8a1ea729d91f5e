"""One record of the call log, and when a later call counts as a reaction to a refused one.

A call's ``status`` says what is known of its effect. Only these methods change it::

    NO_EFFECT     a new call; or after record_reply() with a refusal
    MAY_LAND      after expect_effect(): the call is pending, or its caller was cancelled
    HAS_RESULT    after record_reply() with a result

    NO_EFFECT ──expect_effect()──► MAY_LAND ──record_reply()──► HAS_RESULT, or back to NO_EFFECT
        └────────────────────record_reply()─────────────────────────┘

Three other things are independent of the status. A call is ``running`` from its start, or from ``repeat()``, until
``finish()`` or ``refuse()``. It is ``released`` from ``await_repeat()`` until a task claims it. And after
``supersede()``, it does not count at the run's end. So a call can be released and running at once: its node has timed
out, and the call's reply is still on its way.

LangGraph stores the results of the tasks in ``held_by``, which include the call's, and may
use those again without making the call. ``call_log.py`` has an example.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from functools import partial

from langchain_core.messages import ToolMessage
from pydantic import BaseModel, Field

from countermand.agents.langgraph.approvals import AnsweredApproval, ApprovalRequestRef, EditDecision, ReviewDecision
from countermand.agents.langgraph.task_positions import (
    HANDLER,
    TaskPosition,
    first_difference,
    is_from_step,
    node_of,
    without_numbers,
)
from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import CountermandError, ToolError
from countermand.saga.model.serialization import canonical
from countermand.saga.model.types import FrozenModel, JsonObject, Text


class CallStatus(StrEnum):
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
        injected: The digests of the arguments that the calling code has injected.
        messages: The messages of its graph's state, if a model has asked for the call.
        refusals_in_prompt: The identities of the refused calls whose answers were in its graph's last prompt.
    """

    position: TaskPosition
    by_model: bool = False
    is_inner: bool = False
    only_call: bool = False
    injected: dict[str, str] = field(default_factory=dict[str, str])
    messages: Sequence[object] = ()
    refusals_in_prompt: Collection[str] = ()


@dataclass
class ToolAttemptResult:
    """What the tool's code did in its last attempt in this process. All fields are empty if none ran here.

    Attributes:
        returned: The value that it has returned; a list, because that value may be None.
        refused: The value that it has returned to say that it refuses, in the same form.
        raised: The exception that it has raised.
        meaning: What that exception means for the step.
    """

    returned: list[object] = field(default_factory=list[object])
    refused: list[object] = field(default_factory=list[object])
    raised: BaseException | None = None
    meaning: ToolError | None = None


class ToolTraits(FrozenModel):
    """What a call's tool declares. With this, a process can judge the call without having the tool.

    Attributes:
        parameters: A digest of the type and the default of each parameter.
        alternatives: The arguments in which a call may differ from a refused call that it replaces; None for all.
        uses_outbox: The call waits in the outbox for the commit.
        takes_locks: The call takes a lock, or may.
        is_shared: Every process of the call's release has the tool. A process that lacks it can't continue the run.
        is_shadowed: The tool's name resolves to another tool in the graph or the application.
        defined_as: The qualified name of the tool's code.
    """

    parameters: dict[str, str] = Field(default_factory=dict[str, str])
    alternatives: frozenset[str] | None = None
    uses_outbox: bool = False
    takes_locks: bool = False
    is_shared: bool = False
    is_shadowed: bool = False
    defined_as: str = ""


class ArgumentDigests(FrozenModel):
    """Digests of a call's inputs, by which it is compared with similar calls.

    Attributes:
        values: A digest of each argument.
        state: A digest of each field of the graph's state, and each injected argument, that the tool received.
        unnamed: For the call of a tool that does not exist, a digest of each argument without its name.
        edited_from: The fingerprint of the model's own arguments, if a reviewer edited them.
    """

    values: dict[str, str] = Field(default_factory=dict[str, str])
    state: dict[str, str] = Field(default_factory=dict[str, str])
    unnamed: frozenset[str] | None = None
    edited_from: str = ""


class PrecedingCalls(FrozenModel):
    """The identities of the earlier calls to which a new call relates.

    Attributes:
        refused: The tool's refused calls to which this call can be a reaction.
        read_by_model: Those whose refusals its model has read.
        invalid: The call with invalid arguments that this call retries, if any.
        skipped: The effects whose results the graph had lost, and not yet asked for again.
        fallbacks: If the call was refused and is tried again, the lost effects that may have taken its place.
    """

    refused: tuple[str, ...] = ()
    read_by_model: tuple[str, ...] = ()
    invalid: str = ""
    skipped: tuple[str, ...] = ()
    fallbacks: tuple[str, ...] = ()


class ApprovalHistory(FrozenModel):
    """A call's latest approval request, and the answers to all its requests. An edit may lead to another request."""

    request: ApprovalRequestRef | None = None
    answers: tuple[AnsweredApproval, ...] = ()


class CallRecord(BaseModel):
    """One call in the call log. Its methods replace field values, so a shallow comparison detects changes.

    Attributes:
        identity: The call's name in the saga, which all its repeats share.
        fingerprint: The digest of the arguments; empty if they were invalid.
        description: The call with its arguments, for a model or a person.
        call_ids: The ids that models gave to the call and its repeats. They only connect it with their messages.
        precedes_requests: The call was made before every open request of a model, and so answers none of them.
        original_tool: The tool that the model has called, if a reviewer has changed that.
        is_pivot: The call is irreversible, and not queued.
        may_be_refused: A refusal rolls nothing back, by the tool's ``optional`` or its caller's ``rollback`` option.
        made: When the call was last made, by the clock that dates the run's checkpoints.
        running: A caller in this process waits for the call.
        interrupts: How many resume values the tool's own ``interrupt()`` calls consumed.
        refusal: Why the call was refused; empty if it was not.
        has_invalid_id: The policy refused the call for an id that its user does not have.
        superseded: The call does not count at the run's end: it is a read or a composite call, ``once_per`` found it
            done before, or it was refused and then tried again.
        committed_in: The earlier saga that has the call's result, if the run is replayed or continued.
        is_from_earlier_turn: The call precedes a pause that has committed, and the paused task may repeat it.
        position: The task that made or claimed the call last.
        held_by: The tasks within a ``@task`` or a subgraph that made the call, and whose stored results may be reused.
        rewound_depth: The depth of a graph around the call that went back to an earlier superstep. See ``branch``.
        released: The graph no longer has the call's result, and has to make the call again.
        dropped: The call is released although nothing failed, as by a handoff in the same message.
    """

    # What was requested.
    identity: str
    tool: str
    fingerprint: str
    description: str = ""
    traits: ToolTraits = Field(default_factory=ToolTraits)
    digests: ArgumentDigests = Field(default_factory=ArgumentDigests)
    preceding: PrecedingCalls = Field(default_factory=PrecedingCalls)
    call_ids: tuple[str, ...] = ()
    precedes_requests: bool = False
    original_tool: str = ""
    is_pivot: bool = False
    may_be_refused: bool = False

    # What was attempted.
    made: datetime
    running: bool = Field(default=False, exclude=True)
    approval: ApprovalHistory = Field(default_factory=ApprovalHistory)
    interrupts: int = 0
    status: CallStatus = CallStatus.NO_EFFECT
    refusal: Text = ""
    has_invalid_id: bool = False
    superseded: bool = False
    committed_in: str = ""
    is_from_earlier_turn: bool = False

    # Which tasks have the result.
    position: TaskPosition
    held_by: tuple[TaskPosition, ...] = ()
    rewound_depth: int | None = None
    released: bool = False
    dropped: bool = False

    @property
    def done(self) -> bool:
        """Whether the call has a result, or may have its effect at any time."""
        return self.status is not CallStatus.NO_EFFECT

    @property
    def has_result(self) -> bool:
        """Whether a repeat of the call gets a result at once."""
        return self.status is CallStatus.HAS_RESULT

    @property
    def is_refused(self) -> bool:
        """Whether the call has ended without an effect, and was not tried again. An interrupted call counts too."""
        return not (self.done or self.running or self.superseded or self.released)

    @property
    def depends_on_release(self) -> bool:
        """Whether a release has to keep the call's tool as it is, to undo the call or to recognize its repeat."""
        # Unless ``is_shared``, a tool is declared only while its node runs.
        is_settled = self.superseded or (self.is_from_earlier_turn and bool(self.held_by))
        return self.traits.is_shared and not is_settled

    @property
    def branch(self) -> TaskPosition:
        """The task to which the call belongs, so that no parallel task may claim it.

        A graph that goes back to an earlier superstep may divide its work differently, as when a model repeats its
        calls in another order. The call then belongs to the task around that graph.
        """
        return self.position[: self.rewound_depth]

    def has_other_injected(self, site: CallSite) -> bool:
        """Whether this call was made with other injected arguments, as for another passenger."""
        return any(self.digests.state.get(name, value) != value for name, value in site.injected.items())

    def replays_refusal(self, site: CallSite) -> bool:
        """Whether a repeat gets this call's refusal again, instead of another try.

        Say a composite tool was refused the Ritz, booked the Plaza, and then paused. If the Ritz is free when its code
        runs again, that code must still take the same path.
        """
        return site.is_inner and bool(self.refusal) and not self.done

    def is_answered_in(self, messages: Sequence[object]) -> bool:
        """Whether some messages have this call's result or refusal."""
        return any(isinstance(message, ToolMessage) and message.tool_call_id in self.call_ids for message in messages)

    def was_read_before(self, site: CallSite) -> bool:
        """Whether the model of a later call has read this refusal. After a pause, only the state shows that."""
        return self.identity in site.refusals_in_prompt or self.is_answered_in(site.messages)

    def differences(self, other: "CallRecord") -> set[str]:
        """The names of the arguments in which two calls differ, including those that only one of them has."""
        names = self.digests.values.keys() | other.digests.values.keys()
        return {name for name in names if self.digests.values.get(name) != other.digests.values.get(name)}

    def may_stand_in_for(self, refused: "CallRecord") -> bool:
        """Whether this later call may be what the code did in place of a refused one, as far as declarations say."""
        alternatives = refused.traits.alternatives
        # Without a list, nothing rules a fallback out. A list narrows only the calls of its own tool.
        return not alternatives or self.tool != refused.tool or self.differences(refused) <= alternatives

    def check_state(self, state: dict[str, str]) -> None:
        """Check that a repeat of the call reads the same state as before, and record the digests of that state.

        With another state it is really another call, which must get neither the first one's result nor its approval.
        A field that is missing now is no change, since checkpoints don't keep every field.

        Raises:
            CountermandError: The call has a result or a request for approval, and the state has changed since.
        """
        changed = sorted(name for name, value in state.items() if self.digests.state.get(name) != value)
        if changed and (self.done or self.approval.request):
            raise CountermandError(
                f"{self.tool} was called before with the same arguments, but {changed[0]!r} in the graph's state has "
                "changed since, or was injected with another value: pass it as an argument, or send new input"
            )
        self.digests = self.digests.model_copy(update={"state": self.digests.state | state})

    def take(self, decisions: Mapping[str, ReviewDecision | EditDecision]) -> None:
        """Take the decision on this call's latest approval request from a resumed run's ``decisions``, by interrupt id.

        Only the first decision on a request counts, so a repeated resume can't turn a rejection into an approval.
        """
        request = self.approval.request
        if request is None or any(earlier.question == request for earlier in self.approval.answers):
            return
        if decision := decisions.get(request.interrupt_id):
            answer = AnsweredApproval(question=request, decision=decision)
            self.approval = ApprovalHistory(request=request, answers=(*self.approval.answers, answer))

    def record_arguments(self, args: JsonObject, description: str) -> None:
        """Describe the call by arguments that do not identify it: invalid ones, or those of an approver's edit."""
        self.digests = self.digests.model_copy(update={"values": digests_by_name(args)})
        self.description = description

    def record_unknown_tool(self, args: JsonObject) -> None:
        """Record that no tool has the call's name."""
        self.digests = self.digests.model_copy(update={"unnamed": _unnamed_digests(args)})

    def is_renamed_by(self, args: JsonObject) -> bool:
        """Whether this call of an unknown tool is made again with these arguments, whose names may differ too."""
        return self.digests.unnamed is not None and self.digests.unnamed <= _unnamed_digests(args)

    def describe(self, description: str) -> None:
        """Record how the call is shown."""
        self.description = description

    def bind_tool(self, traits: ToolTraits) -> None:
        """Record that the call reached its tool."""
        self.traits = traits

    def apply_rollback_option(self, *, may_be_refused: bool) -> None:
        """Record whether the code that makes the call may continue after its refusal."""
        self.may_be_refused = may_be_refused

    def link_to(self, preceding: PrecedingCalls) -> None:
        """Record the earlier calls to which a new call relates."""
        self.preceding = preceding

    def precede_requests(self) -> None:
        """Record that a model has asked for the call's tool only after this call."""
        self.precedes_requests = True

    def replace_call_of(self, tool: str) -> None:
        """Record that the call was made in place of a model's call of another tool."""
        self.original_tool = tool

    def record_edit(self, original_fingerprint: str) -> None:
        """Record that a reviewer replaced the model's arguments."""
        self.digests = self.digests.model_copy(update={"edited_from": original_fingerprint})

    def invalidate_arguments(self) -> None:
        """Mark the arguments as invalid, so that the tool's next call counts as their correction."""
        self.fingerprint = ""

    def await_approval(self, request: ApprovalRequestRef) -> None:
        """Record the approval request with which the call interrupts its run."""
        self.approval = ApprovalHistory(request=request, answers=self.approval.answers)

    def prepare_to_send(self, *, is_pivot: bool) -> None:
        """Record whether the saga can only go forward once this call is sent."""
        self.is_pivot = is_pivot

    def record_interrupts(self, count: int) -> None:
        """Record how many resume values a repeat has to skip, since it does not run the tool's code."""
        self.interrupts = count

    def restore(self, *, tool: str, closed_saga: str) -> None:
        """Adapt a stored record to the run that loads it.

        Args:
            tool: The tool's current name. A node that runs again after a rename must find the call under that name.
            closed_saga: The saga that stored the record, if it has ended. A repeat gets the result from there.
        """
        self.tool = tool
        if self.done and not self.committed_in:
            self.committed_in = closed_saga

    def drop_result(self) -> None:
        """Release a call whose result nothing in the run has read, although nothing failed."""
        self.dropped = True
        self.abandon()

    def shift(self, moved: Callable[[TaskPosition], TaskPosition]) -> None:
        """Follow the call's tasks to their new positions."""
        self.position = moved(self.position)
        self.held_by = tuple(moved(holder) for holder in self.held_by)

    def move_to(self, position: TaskPosition) -> None:
        """Attribute the call to another task, without claiming it."""
        self.position = position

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
        if self.status is CallStatus.NO_EFFECT:
            self.status = CallStatus.MAY_LAND

    def record_reply(self, *, has_result: bool, refusal: str, has_invalid_id: bool = False) -> None:
        """Record the saga's reply. A call that has interrupted its run has neither a result nor a refusal."""
        if has_result and self.refusal:
            # The call was refused before. The stored results of other tasks have that refusal, and not this effect.
            self.drop_holders(lambda holder: holder != self.position)
        self.status = CallStatus.HAS_RESULT if has_result else CallStatus.NO_EFFECT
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
        self.record_reply(has_result=False, refusal="")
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

    def claim(self, position: TaskPosition) -> None:
        """Record that the task at a position makes the call now, or has a stored result which includes it."""
        if without_numbers(position) != without_numbers(self.position):
            # Another task takes the call over. It never received the tool's resume values, so it has none to skip.
            self.interrupts = 0
        self.position = position
        self.rewound_depth = None
        self.released = False
        self.dropped = False
        # A position with several levels is within a ``@task`` or a subgraph. Only those have a stored result that their
        # parent can get when it runs again.
        if len(position) > 1 and position not in self.held_by:
            self.held_by = (*self.held_by, position)

    def release(self, is_lost: Callable[[TaskPosition], bool]) -> None:
        """Release the call if its task's result is lost for good, and drop the holders whose results are lost too."""
        if is_lost(self.position):
            self.await_repeat()
        self.drop_holders(is_lost)

    def rewind(self, parent: TaskPosition, graph: str, step: int) -> None:
        """Release the call if it was made in or after a superstep that a graph is going to plan again."""
        is_lost = partial(is_from_step, parent=parent, graph=graph, step=step)
        if is_lost(self.position):
            self.rewound_depth = min(len(parent), len(self.branch))
        self.release(is_lost)

    def drop_holders(self, is_lost: Callable[[TaskPosition], bool]) -> None:
        """Drop the holders whose results will not be used again."""
        self.held_by = tuple(holder for holder in self.held_by if not is_lost(holder))


def fingerprint_of(args: JsonObject | None) -> str:
    """The digest of a call's arguments, in which 20 equals 20.0; empty if they are invalid."""
    return "" if args is None else digest(canonical(args).decode())[-24:]


def digests_by_name(args: JsonObject) -> dict[str, str]:
    """The digest of each of a call's arguments."""
    return {name: fingerprint_of({name: value})[-8:] for name, value in args.items()}


def _unnamed_digests(args: JsonObject) -> frozenset[str]:
    return frozenset(fingerprint_of({"": value})[-8:] for value in args.values())


def follows(later: CallRecord, earlier: CallRecord, site: CallSite) -> bool:
    """Whether ``later`` ran after ``earlier``, and not in parallel, so that it can be a reaction to that outcome."""
    if earlier.identity in site.refusals_in_prompt and node_of(later.position) == node_of(earlier.position):
        # One node runs the agent's whole loop, and has asked its model between the two calls.
        return True

    apart = first_difference(later.position, earlier.position)
    if apart is None:
        # One task has made both. Its own code makes one call after the other, but the calls of a model's message are
        # parallel. In a block, which has no position, they may be those of several messages.
        is_in_graph = bool(later.position)
        is_in_message = site.by_model and not site.is_inner
        return not (is_in_message and is_in_graph)

    own, theirs = apart
    if own.graph != theirs.graph:
        # Another graph run, as in ``graph.batch()``, has not seen the refusal. It can only be trying the same call.
        return later.fingerprint == earlier.fingerprint
    if own.step != theirs.step:
        return own.step > theirs.step
    # Within one superstep, only an error handler comes after another task.
    return own.path.startswith(HANDLER) and not theirs.path.startswith(HANDLER)


def claim_order(record: CallRecord, site: CallSite) -> tuple[bool, ...]:
    """The sort key of the equal calls that a task could claim. The task takes the lowest.

    A call with other injected arguments comes last. Before it comes a refused call, since claiming that would make a
    new effect while another one is lost. Of the rest, the task prefers its own call, and then the call that it made
    under other child numbers in an earlier attempt.
    """
    position = site.position
    was_refused = bool(record.refusal) and not record.done and not record.replays_refusal(site)
    is_at_other_position = record.position != position
    is_of_other_task = without_numbers(record.position) != without_numbers(position)
    return record.has_other_injected(site), was_refused, is_at_other_position, is_of_other_task


def first_try_among(refused: list[CallRecord], fingerprint: str) -> CallRecord | None:
    """Find the refused call of which a new call is the second try. One new call makes up for one refusal at most.

    That is a call with the same arguments, or else one with invalid arguments, which the model has now corrected.
    """
    equal = [record for record in refused if record.fingerprint == fingerprint]
    invalid = [record for record in refused if not record.fingerprint]
    candidates = equal or invalid
    return candidates[0] if candidates else None
