"""A row of the table of calls.

A call's ``status`` says what is known of its effect::

    NO_EFFECT ──expect_effect()──► MAY_LAND ──record_reply()──► HAS_RESULT, or back to NO_EFFECT
        └────────────────────record_reply()─────────────────────────┘

These four words are independent of that status, and of each other::

    running      a caller in this process waits for the call
    unclaimed    the graph no longer has its result, so an equal call may ``take`` it
    shared       any code within a task may take it, and not only the branch that has made it
    superseded   it does not count at the run's end

So a call can be unclaimed and running at once: its node has timed out, and the call's reply is still on its way.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from operator import not_
from typing import Self

from langchain_core.messages import ToolMessage
from pydantic import BaseModel, ConfigDict, Field

from countermand.agents.langgraph.approvals import (
    AnsweredApproval,
    ApprovalAnswer,
    ApprovalRequestRef,
    EditDecision,
    ReviewDecision,
)
from countermand.agents.langgraph.task_positions import (
    BLOCKED,
    ChildCounts,
    ChildTaskId,
    TaskPosition,
    without_numbers,
)
from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.serialization import canonical
from countermand.saga.model.types import FrozenModel, JsonObject, OptionalMode, StoredModel, Text


class CallStatus(StrEnum):
    """What is known of a call's effect."""

    NO_EFFECT = "no_effect"
    MAY_LAND = "may_land"
    HAS_RESULT = "has_result"


class RestChoice(StrEnum):
    """Whether the customer may keep a saga's other effects if a call is refused, and what they have chosen."""

    NOT_OFFERED = "not_offered"
    OFFERED = "offered"
    KEEP = "keep"
    UNDO = "undo"


@dataclass(frozen=True)
class CallSite:
    """Where a call is made, and by whom.

    Attributes:
        position: The task that makes the call.
        by_model: Whether a model has asked for it. The calls of one message are parallel, so none is another's retry.
        is_inner: Whether the model has asked through a composite tool, which makes one call after the other.
        only_call: Whether the task exists only for this call. An equal call from that task is a middleware's retry.
        injected: The digests of the arguments that the calling code has injected.
        outer_call_id: The id of the model's call within whose tool it is made, if any.
        ranks: See ``TaskContext.ranks``.
    """

    position: TaskPosition
    by_model: bool = False
    is_inner: bool = False
    only_call: bool = False
    injected: dict[str, str] = field(default_factory=dict[str, str])
    outer_call_id: str = ""
    ranks: tuple[ChildTaskId | None, ...] = ()


class RefusalForm(FrozenModel):
    """How a call's refusal has reached its caller, so that a repeat in any process can take the same path.

    Attributes:
        raised: The qualified name of the error's class.
        attributes: The error's attributes that are JSON, with their secrets masked. ``args`` is a list, or its text.
        response: The status and the masked body of the error's HTTP response, if it has one.
        returned: The recorded value that it has returned instead.
        was_undone: The call has had an effect before it failed, and that is undone.
    """

    raised: str = ""
    attributes: JsonObject = Field(default={})
    response: tuple[int, Text] | None = None
    returned: JsonObject | None = None
    was_undone: bool = Field(default=False, exclude_if=not_)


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


class PrecedingCalls(StoredModel):
    """The identities of the earlier calls to which a new call relates.

    Attributes:
        refused: The tool's refused calls to which this call can be a reaction.
        read_by_model: Those whose refusals its model has read.
        invalid: The call that this one retries with other arguments, if any: they were invalid, or not approved.
        skipped: The effects that were unclaimed, except those of parallel tasks.
    """

    refused: tuple[str, ...] = ()
    read_by_model: tuple[str, ...] = ()
    invalid: str = ""
    skipped: tuple[str, ...] = ()


class ApprovalHistory(FrozenModel):
    """A call's latest approval request, and the answers to all its requests. An edit may lead to another request."""

    request: ApprovalRequestRef | None = None
    answers: tuple[AnsweredApproval, ...] = ()


class CallRow(BaseModel):
    """One call. Its fields are replaced, and never changed in place, so a shallow comparison detects changes.

    Attributes:
        identity: The call's name in the saga, which all its repeats share.
        fingerprint: The digest of the arguments; empty if they were invalid.
        description: The call with its arguments, for a model or a person.
        call_ids: The ids that models gave to the call and its repeats. They only connect it with their messages.
        outer_call_id: The id of the model's call within whose tool it was made last, if any.
        original_tool: The tool that the model has called, if a reviewer has changed that.
        is_pivot: The call is irreversible, and not queued.
        may_be_refused: A refusal rolls nothing back, by the tool's ``optional`` or its caller's ``rollback`` option.
        rest: With ``optional="ask"``, the customer decides that; see ``open_question.py``.
        made: When the call was last made, by the clock that dates the run's checkpoints.
        running: A caller in this process waits for the call.
        answers: The places of its answers among those of its task; see ``calls/questions.py``.
        interrupts: In a row of 0.7.1 or earlier, only how many answers it has.
        refusal: Why the call was refused; empty if it was not.
        is_held_back: It was refused only because another call had failed.
        is_undecided: It was refused only because the reply to its approval was neither yes nor no.
        refusal_form: How its code has got that refusal.
        replays_refusal: Its latest repeat gets the refusal again, and makes no request.
        siblings_started: ``TaskContext.siblings_started`` when it was refused. Any further child can react to that.
        read_by: The graphs whose models have read the refusal.
        has_invalid_id: The policy refused the call for an id that its user does not have.
        superseded: The call does not count at the run's end: it is a read or a composite call, ``once_per`` found it
            done before, or its refusal was tried again, or was judged by an earlier saga.
        committed_in: The earlier saga that has the call's result, if it is not this run's own.
        is_from_earlier_turn: The call precedes a pause that has committed, and the paused task may repeat it.
        position: The task that has made or taken the call last.
        unclaimed: The graph no longer has the call's result, so an equal call may take it.
        has_failed: It is unclaimed because its code has failed, and has not started again.
        was_unread: It is unclaimed because nothing has read its result, as after a handoff in the same message.
        stored_in: The tasks whose stored results may include it. LangGraph may give those back without another call.
        shared_within: The depth of the task whose whole code may take the call. See ``branch``.
        returned_to: The depth of the task to which the call's subgraph has returned.
    """

    model_config = ConfigDict(serialize_by_alias=True)

    # What was requested.
    identity: str
    tool: str
    fingerprint: str
    description: str = ""
    traits: ToolTraits = Field(default_factory=ToolTraits)
    digests: ArgumentDigests = Field(default_factory=ArgumentDigests)
    preceding: PrecedingCalls = Field(default_factory=PrecedingCalls)
    call_ids: tuple[str, ...] = ()
    outer_call_id: str = ""
    original_tool: str = ""
    is_pivot: bool = False
    may_be_refused: bool = False
    rest: RestChoice = RestChoice.NOT_OFFERED

    # What was attempted.
    made: datetime
    running: bool = Field(default=False, exclude=True)
    approval: ApprovalHistory = Field(default_factory=ApprovalHistory)
    answers: tuple[int, ...] = ()
    interrupts: int = 0
    status: CallStatus = CallStatus.NO_EFFECT
    refusal: Text = ""
    is_held_back: bool = False
    is_undecided: bool = False
    refusal_form: RefusalForm = RefusalForm()
    replays_refusal: bool = Field(default=False, exclude=True)
    siblings_started: tuple[ChildCounts, ...] = ()
    read_by: tuple[str, ...] = ()
    has_invalid_id: bool = False
    superseded: bool = False
    committed_in: str = ""
    is_from_earlier_turn: bool = False

    # Which tasks have the result.
    position: TaskPosition
    unclaimed: bool = Field(default=False, alias="released")
    has_failed: bool = False
    was_unread: bool = Field(default=False, alias="dropped")
    stored_in: tuple[TaskPosition, ...] = Field(default=(), alias="held_by")
    shared_within: int | None = Field(default=None, alias="rewound_depth")
    returned_to: int | None = None

    @property
    def done(self) -> bool:
        """Whether the call has a result, or may have its effect at any time."""
        return self.status is not CallStatus.NO_EFFECT

    @property
    def has_result(self) -> bool:
        """Whether a repeat of the call gets a result at once."""
        return self.status is CallStatus.HAS_RESULT

    @property
    def may_have_effect(self) -> bool:
        """Whether the call has an effect of its own, or is about to."""
        return (self.done or self.running) and not self.superseded

    @property
    def is_own_effect(self) -> bool:
        """Whether the call has an effect for which its run is responsible, and not an earlier saga."""
        return self.done and not (self.superseded or self.committed_in)

    @property
    def counts(self) -> bool:
        """Whether the call is part of the run's work so far. It is not, once its code has started again."""
        return self.has_failed or not self.unclaimed

    @property
    def is_refused(self) -> bool:
        """Whether the call has ended without an effect, and was not tried again. An interrupted call counts too."""
        return self.counts and not (self.done or self.running or self.superseded)

    @property
    def is_blocked(self) -> bool:
        """Whether the call was not made, because something else has answered it, or because its run has ended."""
        return bool(self.position) and self.position[-1].path == BLOCKED

    @property
    def depends_on_release(self) -> bool:
        """Whether a release has to keep the call's tool as it is, to undo the call or to recognize its repeat."""
        # Unless ``is_shared``, a tool is declared only while its node runs.
        is_in_stored_result = self.is_from_earlier_turn and len(self.position) > 1
        return self.traits.is_shared and not (self.superseded or is_in_stored_result)

    @property
    def branch(self) -> TaskPosition:
        """The task that may come back for the call, so that no parallel task may take it."""
        return self.position[: self.shared_within]

    def has_other_injected(self, site: CallSite) -> bool:
        """Whether this call was made with other injected arguments, as for another passenger."""
        return any(self.digests.state.get(name, value) != value for name, value in site.injected.items())

    def is_answered_in(self, messages: Sequence[object]) -> bool:
        """Whether some messages have this call's result or refusal."""
        return not answered_ids(messages).isdisjoint(self.call_ids)

    def differences(self, other: CallRow) -> set[str]:
        """The names of the arguments in which two calls differ, including those that only one of them has."""
        return self._differences_from(other.digests.values)

    def distance_to(self, args: JsonObject) -> int:
        """In how many arguments the call differs from one with these."""
        return len(self._differences_from(digests_by_name(args)))

    def is_alternative_to(self, tool: str, args: JsonObject) -> bool:
        """Whether another call differs from this one only in the tool's ``alternatives``."""
        alternatives = self.traits.alternatives
        is_allowed = alternatives is None or self._differences_from(digests_by_name(args)) <= alternatives
        return tool == self.tool and is_allowed

    def _differences_from(self, values: Mapping[str, str]) -> set[str]:
        return {name for name, _ in self.digests.values.items() ^ values.items()}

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

    def take_decision(self, decisions: Mapping[str, ApprovalAnswer]) -> None:
        """Take the decision on this call's latest approval request from a resumed run's ``decisions``, by interrupt id.

        Only the first decision on a request counts, so a repeated resume can't turn a rejection into an approval.
        """
        request = self.approval.request
        decided = {earlier.question.interrupt_id for earlier in self.approval.answers}
        if request is None or request.interrupt_id in decided:
            return
        if decision := request.decision_among(decisions):
            self.answer_approval(request, decision)

    def answer_approval(self, request: ApprovalRequestRef, decision: ReviewDecision | EditDecision) -> None:
        """Record the decision on an approval request, which the call's next request takes to the saga."""
        answer = AnsweredApproval(question=request, decision=decision)
        self.approval = ApprovalHistory(request=request, answers=(*self.approval.answers, answer))

    def declare(self, optional: OptionalMode | None, *, excused: bool) -> None:
        """Record what a refusal means: by its tool's ``optional``, and whether its caller has ``excused`` it."""
        self.may_be_refused = excused or optional is True
        if optional == "ask" and self.rest is RestChoice.NOT_OFFERED:
            self.rest = RestChoice.OFFERED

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

    def record_edit(self, original_fingerprint: str) -> None:
        """Record that a reviewer replaced the model's arguments."""
        self.digests = self.digests.model_copy(update={"edited_from": original_fingerprint})

    def await_approval(self, request: ApprovalRequestRef) -> None:
        """Record the approval request with which the call interrupts its run."""
        self.approval = ApprovalHistory(request=request, answers=self.approval.answers)

    def dump(self) -> JsonObject:
        """Serialize the row."""
        return self.model_dump(mode="json", exclude_defaults=True)

    def settled_by(self, saga_id: str) -> Self:
        """A copy of the row for a later saga of the same thread.

        That saga reuses the call's result, which stays the effect of ``saga_id``. It does not judge a refusal again.
        """
        if self.done:
            return self.model_copy(update={"committed_in": self.committed_in or saga_id})
        return self.model_copy(update={"superseded": True})

    def repeat(self, position: TaskPosition, *, replays_refusal: bool) -> None:
        """Record that a task makes the call again."""
        self.replays_refusal = replays_refusal
        # Otherwise the repeat has an outcome of its own, which decides again whether the call counts.
        self.superseded &= replays_refusal
        self.take(position)
        self.returned_to = None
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
            self.stored_in = ()
        self.status = CallStatus.HAS_RESULT if has_result else CallStatus.NO_EFFECT
        self.refusal = refusal
        self.has_invalid_id = has_invalid_id

    def refuse(self, refusal: str) -> None:
        """Record that the call has ended before it reached the saga."""
        self.refusal = refusal
        self.running = False

    def cut_short(self) -> None:
        """Record that a composite call has stopped before its end. It counts as refused until it is made again."""
        self.record_reply(has_result=False, refusal="")
        self.superseded = False

    def add_id(self, call_id: str | None) -> None:
        """Keep the id that a model has given to the call, if one has."""
        if call_id is not None and call_id not in self.call_ids:
            self.call_ids = (*self.call_ids, call_id)

    def take(self, position: TaskPosition) -> None:
        """Record that the task at a position makes the call now, or has a stored result which includes it."""
        if without_numbers(position) != without_numbers(self.position):
            # Another task takes the call over. It never received the tool's resume values, so it has none to skip.
            self.answers = ()
            self.interrupts = 0
        if position != self.position:
            self.returned_to = None
        self.position = position
        self.shared_within = None
        self.unclaimed = self.has_failed = self.was_unread = False

    def unclaim(self, *, has_failed: bool = False) -> None:
        """Record that the graph no longer has the result. The call's task may have stored it, and give it back."""
        if not self.unclaimed:
            self.stored_in = tuple(dict.fromkeys((*self.stored_in, self.position)))
            self.unclaimed = True
            self.has_failed = has_failed

    def unclaim_for_good(self) -> None:
        """Unclaim the call, because the code around it has failed, and will store no result."""
        self.unclaim(has_failed=True)
        self.stored_in = tuple(task for task in self.stored_in if task != self.position)

    def share_within(self, parent: TaskPosition) -> None:
        """Let any code within ``parent``, a task around the call, take it.

        Otherwise only the call's own branch may, since two parallel branches that each book a seat want two seats.
        """
        self.shared_within = min(len(parent), len(self.branch))


def answered_ids(messages: Iterable[object]) -> set[str]:
    """The ids of the calls whose results or refusals are among some messages."""
    return {message.tool_call_id for message in messages if isinstance(message, ToolMessage)}


def fingerprint_of(args: JsonObject | None) -> str:
    """The digest of a call's arguments, in which 20 equals 20.0; empty if they are invalid."""
    return "" if args is None else digest(canonical(args).decode())[-24:]


def digests_by_name(args: JsonObject) -> dict[str, str]:
    """The digest of each of a call's arguments."""
    return {name: fingerprint_of({name: value})[-8:] for name, value in args.items()}


def _unnamed_digests(args: JsonObject) -> frozenset[str]:
    return frozenset(fingerprint_of({"": value})[-8:] for value in args.values())
