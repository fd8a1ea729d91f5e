"""What a client and its transaction send to each other.

The client is the code that drives the saga from outside Temporal, such as a user's graph::

    ApplicationSagaInput    starts the saga
    CallRequest             returns a SagaReply
    PauseRequest            stores the client state; the client that resumes the saga gets it in ResumeState
    EndRequest              returns a TransactionResult

Each of these stays in the saga's history, so most fields are left out while they have their defaults.
"""

import uuid
from datetime import timedelta
from enum import StrEnum
from operator import not_
from typing import Annotated, Literal

from pydantic import BaseModel, Field, field_serializer

from countermand.saga.audit.entries import Salted
from countermand.saga.ledger.handover import StoppedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.model_usage import ModelUsage
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import ApprovalRequest, CauseKind, PendingStep, ReplacedCall, SagaReport
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.types import (
    ID_PATTERN,
    FrozenModel,
    JsonObject,
    Principal,
    RecordedContext,
    SagaOptions,
    StoredModel,
)
from countermand.saga.policy.limits import InheritedSpending, SessionPolicyState, StepExpense

UNDECLARED = "undeclared"
"""The client state key for the names of the tools that the client has run outside the saga."""

RISK = "risk"
"""The client state key that says why no other client could continue from the checkpoint."""

DECISION = "decision"
"""The client state key that says how the agent, or a check, wants the saga to end: a ``RequestedOutcome``."""

CONTINUES_KEPT = "continues_kept"
"""The client state key for the calls of its run that release 0.6 has left in another saga: an ``InheritedSpending``."""

RollbackMode = Literal["on_refusal", "on_error", "on_request"]
"""What rolls a run back; see ``Countermand.wrap``."""

ClientNumber = Annotated[int, Field(exclude_if=not_)]
"""A saga that starts its own clients numbers them from 1, and rejects all but the latest. Any other client has 0."""

LeaseToken = Annotated[str, Field(exclude_if=not_)]
"""Identifies a client as the holder of its saga's lease. Empty for a client that the saga has started itself."""

TAKEN_OVER = "TakenOver"
"""The type of the error with which a saga rejects a client that does not hold its lease."""

RUN_IN_PROGRESS = "RunInProgress"
"""The type of the error with which a saga rejects a request that has to wait for the holder of its lease."""


def new_lease_token(queue: str) -> str:
    """Return a token that also names the task queue of its holder's process."""
    return f"{uuid.uuid4().hex[:12]}@{queue}"


def queue_of_holder(token: str) -> str:
    """The task queue that a token names; empty for one of 0.7.1 or earlier."""
    return token.partition("@")[2]


class HolderStatus(StrEnum):
    """What a saga knows of the life of its lease's holder; see ``holder_watch.py``."""

    UNASKED = "unasked"
    WATCHED = "watched"
    SILENT = "silent"


class LeaseHolder(FrozenModel):
    """Who holds a saga's lease."""

    token: str
    status: HolderStatus


class ApplicationSagaInput(FrozenModel):
    """The start input of an ``ApplicationSaga``: its lease, policy, principal and options.

    Attributes:
        lease: How long the client may be silent until it counts as gone.
        agent: The client's name in steps and in the audit log.
        thread: The thread of the graph that it runs, by which it can be chosen for a revocation.
        earlier: What the client's earlier transactions did.
        resumes: The saga so far, if its run had stopped and is resumed.
        inherited_spending: The calls and expenses of that saga, as its limits count them.
        rollback: What undoes its finished calls.
        client: The client's number, if the saga starts its clients itself. Each request has it too.
        holder: The token of the client that starts the saga, and so holds its lease.
        traceparent: The W3C trace context of the run that starts the saga.
    """

    lease: timedelta = Field(gt=timedelta())
    agent: str | None = Field(default=None, pattern=ID_PATTERN)
    session: str | None = None
    thread: str = Field(default="", exclude_if=not_)
    policy: Policy = Field(default_factory=Policy)
    principal: Principal = Principal()
    earlier: SessionPolicyState = Field(default_factory=SessionPolicyState)
    resumes: StoppedSaga | None = Field(default=None, exclude_if=not_)
    inherited_spending: InheritedSpending = Field(
        default=InheritedSpending(), exclude_if=lambda spending: not spending.calls
    )
    options: SagaOptions = SagaOptions()
    rollback: RollbackMode = Field(default="on_refusal", exclude_if=lambda rollback: rollback == "on_refusal")
    client: ClientNumber = 0
    holder: LeaseToken = ""
    traceparent: str = Field(default="", exclude_if=not_)


class ModelDecision(FrozenModel):
    """A call of a model that the client has made, with the digests of its prompt and of its reply.

    Attributes:
        id: Identifies the model call, so that it counts once even if several requests carry it.
    """

    id: str
    agent: str | None = None
    model: str
    prompt: Salted
    reply: Salted
    usage: ModelUsage = ModelUsage(requests=1)


class RefusedCall(FrozenModel):
    """A call that its client has refused itself, so that the saga only logs it.

    Attributes:
        id: Lets it be logged once, even if several requests carry it.
        tool: Empty if the model made the name up.
        args: The digest of its arguments.
    """

    id: str
    tool: str
    args: Salted
    rule: str


class ChoiceAboutRest(FrozenModel):
    """A customer's answer to whether the saga ``keeps`` its effects despite a refusal. ``question`` is a digest."""

    id: str
    question: Salted
    keeps: bool


ClientDecision = ModelDecision | RefusedCall | ChoiceAboutRest


class ClientRequest(FrozenModel):
    """The common fields of a client's call, pause and end requests.

    Attributes:
        decisions: The model calls and the refusals that were made before it.
        client: The sender's number.
        holder: The sender's lease token. A request to end another run's saga has none.
    """

    decisions: tuple[ClientDecision, ...] = Field(default=(), exclude_if=not_)
    client: ClientNumber = 0
    holder: LeaseToken = ""


class ClientStateDelta(FrozenModel):
    """Changes to the state that a client stores in its saga, so that another process can resume the run.

    Parallel requests arrive in any order. So each has all ``changes`` that are not acknowledged, and the saga ignores
    a delta that arrives after one with a higher ``number`` from the same ``writer``.
    """

    writer: str = ""
    number: int = 0
    changes: JsonObject = Field(default={})


class RequestedOutcome(BaseModel):
    """How a model, or a check, wants an open saga to end. An interrupt or a crash may come before that end."""

    commit: bool = False
    abort_reason: str = ""
    failed_check: str = ""

    def request_commit(self) -> None:
        """Ask for a commit, although ``keep_open`` would hold the saga open."""
        self.commit = True

    def abort(self, reason: str) -> None:
        """Ask for a rollback."""
        self.abort_reason = reason

    def fail_check(self, reason: str) -> None:
        """Record that the application's ``check`` rejected the run."""
        self.failed_check = reason

    @property
    def is_requested(self) -> bool:
        """Whether a commit or a rollback was requested."""
        return self.commit or self.is_rollback

    @property
    def is_rollback(self) -> bool:
        """Whether a rollback was requested."""
        return bool(self.abort_reason or self.failed_check)


class CallDetails(FrozenModel):
    """The ``details`` of a call.

    Attributes:
        identity: A call with the identity of one that is done gets its result; after a refusal, it is made again.
        queue: The task queue of the calling process; None if any worker of the saga can make the call.
        environment: Digests of the calling process's environment, if other processes must match it.
        traceparent: The W3C trace context of the calling run.
        seen: The part of the client's reads that the policy needs for this call.
        reason: Why its user has refused the call.
        is_edited: Its user has approved the call with arguments of their own.
        unwritten: The arguments of an edited call whose values its user has not written, such as defaults.
        ask: A rule of the client's own by which the call needs an approval.
        agent: The agent that chose the call; by default the transaction's.
        shares_task: A person has answered this model call, and its task reruns for each parallel call's answer.
        waited_for_locks: How much of its ``lock_timeout`` the call has used in its process.
        can_pause: Its run can be interrupted, and resumed later.
        blocks_caller: The tool's code runs in the thread that waits for the call, so no timeout frees that thread.
        policy: The client's, unless the saga is known to have the same. A later release may have further rules.
        new_names: The names of the client's renamed tools, by their former names.
    """

    identity: str
    tool: ToolDescriptor
    queue: str | None = None
    environment: tuple[tuple[str, str], ...] = ()
    traceparent: str = Field(default="", exclude_if=not_)
    seen: SessionPolicyState = Field(default_factory=SessionPolicyState)
    reason: str = ""
    is_edited: bool = Field(default=False, exclude_if=not_)
    unwritten: tuple[str, ...] = Field(default=(), exclude_if=not_)
    ask: str | None = None
    context: RecordedContext = ()
    agent: str | None = None
    shares_task: bool = False
    waited_for_locks: timedelta = timedelta()
    can_pause: bool = False
    blocks_caller: bool = False
    policy: Policy = Field(default_factory=Policy)
    new_names: dict[str, str] = Field(default={})


class CallRequest(ClientRequest):
    """A call of a tool.

    Attributes:
        id: Unique in the transaction: a request that is sent again gets the first reply, without a second effect.
        approved: The answer of the client's user, if the client has asked. It does not count under ``four_eyes``.
        question: The id of the approval that it answers. A grant counts only for that one.
    """

    id: str
    tool: str
    args: JsonObject
    approved: bool | None = None
    question: str = Field(default="", exclude_if=not_)
    details: CallDetails
    state_delta: ClientStateDelta = ClientStateDelta()

    @field_serializer("details")
    def _without_defaults(self, details: CallDetails) -> JsonObject:
        """Each request stays in the history, and most of its details have their defaults."""
        return details.model_dump(mode="json", exclude_defaults=True)


class EndRequest(ClientRequest):
    """How the client ends its transaction. With an idempotency key, a repeated request gets the ``answer``.

    A ``commit`` with a ``reason`` is that of a run with incomplete work, whose saga ends as ``kept``.

    With ``after_calls``, the client has calls without a reply. Those that have made an attempt end before the rollback.
    """

    commit: bool
    after_calls: bool = Field(default=False, exclude_if=not_)
    reason: str = ""
    kind: CauseKind = CauseKind.ABORTED
    advice: str = Field(default="", exclude_if=not_)
    replacements: tuple[ReplacedCall, ...] = Field(default=(), exclude_if=not_)
    answer: JsonObject = Field(default={}, exclude_if=not_)


class TransactionResult(StoredModel):
    """How a transaction ended, and the state for the client's next one."""

    report: SagaReport
    session: SessionPolicyState
    answer: JsonObject = Field(default={}, exclude_if=not_)
    repeated: tuple[RecordedStep, ...] = Field(default=(), exclude_if=not_)


class SagaReply(FrozenModel):
    """The result of a request, or why there is none.

    ``repeated``: the result is an earlier call's (``once_per``). ``invalid_id``: the error is an ``UnownedResourceId``.
    ``result_in``: the call was made before the saga was resumed, and this run of its workflow has the result.
    ``was_undone``: the call has failed after an effect, which its undo has removed.
    """

    result: JsonObject | None = None
    result_in: str = Field(default="", exclude_if=not_)
    error: str = ""
    invalid_id: bool = Field(default=False, exclude_if=not_)
    was_undone: bool = Field(default=False, exclude_if=not_)
    approval: ApprovalRequest | None = None
    pending: PendingStep | None = None
    repeated: bool = Field(default=False, exclude_if=lambda repeated: not repeated)
    ended: TransactionResult | None = None


class PauseRequest(ClientRequest):
    """Changes to the client state. With a ``deadline``, the transaction waits that long to be resumed.

    ``for_message``: the client's run has ended, and the next run may continue the transaction.
    """

    state_delta: ClientStateDelta = ClientStateDelta()
    seen: SessionPolicyState
    deadline: timedelta | None = None
    for_message: bool = False


class ResumeRequest(FrozenModel):
    """Asks for a saga's lease.

    Attributes:
        holder: The token of the new client.
        force: Take the lease even if its holder seems to be active, as ``invoke(None)`` does after a crash.
    """

    holder: str
    force: bool


class ResumeState(FrozenModel):
    """What a client needs to continue: its stored state, and the identities of the calls that are done.

    ``spent`` has the prices of the saga's calls that count against limits. ``cut_off`` has the ids of the activities
    that a silent holder was running, and whose calls can be sent again at once.
    """

    client_state: JsonObject = Field(default={})
    done: tuple[str, ...] = ()
    spent: tuple[StepExpense, ...] = Field(default=(), exclude_if=not_)
    principal: Principal = Principal()
    rollback: RollbackMode = Field(default="on_refusal", exclude_if=lambda rollback: rollback == "on_refusal")
    ended: TransactionResult | None = None
    cut_off: tuple[str, ...] = Field(default=(), exclude_if=not_)
    paused: bool = False
    awaits_message: bool = False
