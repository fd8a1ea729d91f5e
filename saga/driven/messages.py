"""What a client and its transaction send to each other.

The *client* is the code that drives the saga from outside Temporal, such as a user's graph::

    OpenTransaction    starts the saga
    CallRequest        is answered with a Reply; so is a ModelRequest
    Pause              stores the client's notes; the client that resumes the saga gets them as Progress
    EndRequest         is answered with Ended

Each of these stays in the saga's history, so most fields are left out while they have their defaults.
"""

from dataclasses import fields
from datetime import timedelta
from operator import not_
from typing import Annotated, Any, Literal, NoReturn, cast

from pydantic import BaseModel, Field, RootModel, TypeAdapter, field_serializer
from typing_extensions import override

from countermand.saga.audit.entries import Salted
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import ApprovalRequest, CauseKind, PendingStep, Replacement, SagaReport
from countermand.saga.model.tool import ToolSpec
from countermand.saga.model.types import ID_PATTERN, Frozen, JsonObject, Principal, RecordedContext, SagaOptions
from countermand.saga.model.usage import ModelBudgets, Usage
from countermand.saga.policy.approvals import describe_undo
from countermand.saga.policy.limits import Carried, Expense, SessionState

AnyObject = RootModel[JsonObject]

_OF_MODELS = {"args", "result", "description"}
"""The fields of a ``ToolSpec`` that are pydantic models, or are only for a language model to read."""

_LEFT_OUT = {"trust": {"owns"}, "monitoring": {"list_effects", "money"}}
"""The options that a description can't have, by their group.

``owns`` and ``list_effects`` hold functions. ``money`` needs a field of the result's model, which a description lacks.
"""

# The fields of a ``ToolSpec`` that a workflow needs. The others, such as its functions, have ``repr=False``.
_DATA = [field for field in fields(ToolSpec) if field.repr and field.name not in _OF_MODELS]
_ADAPTERS = {field.name: TypeAdapter[Any](cast("Any", field.type)) for field in _DATA}

UNDECLARED = "undeclared"
"""The key of the note with the names of the tools that the client has run outside the saga."""

RISK = "risk"
"""The key of the note that says why no other client could continue from the checkpoint."""

DECISION = "decision"
"""The key of the note that says how the agent, or a check, wants the saga to end: a ``Wish``."""

CONTINUES_KEPT = "continues_kept"
"""The key of the note that says that the client's run was stopped before, and an earlier saga has kept its calls."""

Rollback = Literal["on_refusal", "on_error", "on_request"]
"""What rolls a run back; see ``Countermand.wrap``."""

ClientNumber = Annotated[int, Field(exclude_if=not_)]
"""A saga that starts its own clients numbers them from 1, and rejects all but the latest. Any other client has 0."""

LeaseToken = Annotated[str, Field(exclude_if=not_)]
"""Identifies a client as the holder of its saga's lease. Empty for a client that the saga has started itself."""

TAKEN_OVER = "TakenOver"
"""The type of the error with which a saga rejects a client that does not hold its lease."""

RUN_IN_PROGRESS = "RunInProgress"
"""The type of the error with which a saga rejects a request that has to wait for the holder of its lease."""


# A tool without its code. A workflow that is given one replays on any worker, and after the tool has changed.


class DescribedTool(Frozen):
    """A serializable tool: its non-default ``options``, the names of its ``functions``, and what its undo does.

    It has the JSON schema of its ``result`` only where that may be simulated.
    """

    options: JsonObject
    functions: tuple[str, ...]
    undo: str
    result: JsonObject = Field(default={}, exclude_if=not_)

    def as_tool(self) -> ToolSpec:
        """Build a ``ToolSpec`` with stub functions, for a workflow, which only schedules them by name."""

        def runs_elsewhere(*_args: object) -> NoReturn:
            raise NotImplementedError("a described tool has no code")

        # A request for approval says what the undo does, and takes that from the undo's docstring.
        runs_elsewhere.__doc__ = self.undo
        options: dict[str, Any] = dict.fromkeys(("forward", *self.functions), runs_elsewhere)
        for name, value in self.options.items():
            options[name] = _ADAPTERS[name].validate_python(value)
        result = _with_schema(self.result) if self.result else AnyObject
        # Without ``dynamic``, the saga would insist on the very tool object that its worker serves.
        return ToolSpec(description="", args=AnyObject, result=result, dynamic=True, **options)


def _with_schema(schema: JsonObject) -> type[AnyObject]:
    """A model that accepts any object but reports this schema, from which a dry run makes up a result."""

    class Result(AnyObject):
        @classmethod
        @override
        def model_json_schema(cls, *_args: object, **_kwargs: object) -> JsonObject:
            return schema

    return Result


def describe(tool: ToolSpec, result: JsonObject | None = None) -> DescribedTool:
    """Return a tool's serializable description, which is all that a workflow needs."""
    options: JsonObject = {}
    for field in _DATA:
        value = getattr(tool, field.name)
        if value == field.default:
            continue
        adapter = _ADAPTERS[field.name]
        dumped = adapter.dump_python(value, mode="json", exclude=_LEFT_OUT.get(field.name), exclude_defaults=True)
        # A group of options, such as ``Execution``, is empty if all of them have their defaults.
        if dumped != {}:
            options[field.name] = dumped
    functions = tuple(name for name in ("undo", "probe", "price") if getattr(tool, name))
    return DescribedTool(options=options, functions=functions, undo=describe_undo(tool), result=result or {})


class OpenTransaction(Frozen):
    """The start input of an ``ApplicationSaga``: its lease, policy, principal and options.

    Attributes:
        lease: How long the client may be silent until it counts as gone.
        agent: The client's name in steps and in the audit log.
        thread: The thread of the graph that it runs, by which it can be chosen for a revocation.
        earlier: What the client's earlier transactions did.
        carried: If this saga finishes the run of one that stopped after its pivot, that saga's calls and expenses.
        rollback: What undoes its finished calls.
        dry_run: Its effects are simulated, and its report has the plan.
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
    earlier: SessionState = Field(default_factory=SessionState)
    carried: Carried = Field(default=Carried(), exclude_if=lambda carried: not carried.calls)
    options: SagaOptions = SagaOptions()
    rollback: Rollback = Field(default="on_refusal", exclude_if=lambda rollback: rollback == "on_refusal")
    dry_run: bool = Field(default=False, exclude_if=not_)
    client: ClientNumber = 0
    holder: LeaseToken = ""
    traceparent: str = Field(default="", exclude_if=not_)


class ModelDecision(Frozen):
    """A call of a model that the client has made, with the digests of its prompt and of its reply.

    Attributes:
        id: Identifies the model call, so that it counts once even if several requests carry it.
    """

    id: str
    agent: str | None = None
    model: str
    prompt: Salted
    reply: Salted
    usage: Usage = Usage(requests=1)


class RefusedCall(Frozen):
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


Decision = ModelDecision | RefusedCall


class ClientRequest(Frozen):
    """What every request of a client has.

    Attributes:
        decisions: The model calls and the refusals that were made before it.
        client: The sender's number.
        holder: The sender's lease token. A request to end another run's saga has none.
    """

    decisions: tuple[Decision, ...] = Field(default=(), exclude_if=not_)
    client: ClientNumber = 0
    holder: LeaseToken = ""


class ModelRequest(ClientRequest):
    """Asks whether the budgets cover another model call."""

    budgets: ModelBudgets
    agent: str | None = None


class Notes(Frozen):
    """Changes to the state that a client stores in its saga, so that another process can resume the run.

    Parallel requests arrive in any order. So each has all ``changes`` that are not acknowledged, and the saga ignores
    any notes that arrive after those with a higher ``number`` from the same ``writer``.
    """

    writer: str = ""
    number: int = 0
    changes: JsonObject = Field(default={})


class Wish(BaseModel):
    """How a model, or a check, wants an open saga to end. An interrupt or a crash may come before that end."""

    commit: bool = False
    abort_reason: str = ""
    failed_check: str = ""

    @property
    def is_rollback(self) -> bool:
        """Whether the wish asks for the saga to be undone."""
        return bool(self.abort_reason or self.failed_check)


class CallDetails(Frozen):
    """The ``details`` of a call.

    Attributes:
        identity: A call with the identity of one that is done gets its result; after a refusal, it is made again.
        queue: The task queue of the calling process; None if any worker of the saga can make the call.
        environment: Digests of the calling process's environment, if other processes must match it.
        traceparent: The W3C trace context of the calling run.
        seen: What the client has read since its last call.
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
    tool: DescribedTool
    queue: str | None = None
    environment: tuple[tuple[str, str], ...] = ()
    traceparent: str = Field(default="", exclude_if=not_)
    seen: SessionState = Field(default_factory=SessionState)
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
    policy: Policy = Policy()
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
    notes: Notes = Notes()

    @field_serializer("details")
    def _without_defaults(self, details: CallDetails) -> JsonObject:
        """Each request stays in the history, and most of its details have their defaults."""
        return details.model_dump(mode="json", exclude_defaults=True)


class EndRequest(ClientRequest):
    """How the client ends its transaction. With an idempotency key, a repeated request gets the ``answer``.

    A ``commit`` with a ``reason`` is that of a run with a flaw, whose saga ends as ``kept``.
    """

    commit: bool
    reason: str = ""
    kind: CauseKind = CauseKind.ABORTED
    advice: str = Field(default="", exclude_if=not_)
    replacements: tuple[Replacement, ...] = Field(default=(), exclude_if=not_)
    answer: JsonObject = Field(default={}, exclude_if=not_)


class Ended(Frozen):
    """How a transaction ended, and the state for the client's next one; ``carried`` if that may finish its run."""

    report: SagaReport
    session: SessionState
    carried: Carried = Field(default=Carried(), exclude_if=lambda carried: not carried.calls)
    answer: JsonObject = Field(default={}, exclude_if=not_)
    repeated: tuple[RecordedStep, ...] = Field(default=(), exclude_if=not_)


class Reply(Frozen):
    """The result of a request, or why there is none.

    ``repeated``: the result is an earlier call's (``once_per``). ``invalid_id``: the error is an ``InvalidId``.
    """

    result: JsonObject | None = None
    error: str = ""
    invalid_id: bool = Field(default=False, exclude_if=not_)
    approval: ApprovalRequest | None = None
    pending: PendingStep | None = None
    repeated: bool = Field(default=False, exclude_if=lambda repeated: not repeated)
    ended: Ended | None = None


class Pause(ClientRequest):
    """Changes to the client's notes. With a ``deadline``, the transaction waits that long to be resumed.

    ``for_message``: the client's run has ended, and the next run may continue the transaction.
    """

    notes: Notes = Notes()
    seen: SessionState
    deadline: timedelta | None = None
    for_message: bool = False


class ResumeRequest(Frozen):
    """Asks for a saga's lease.

    Attributes:
        holder: The token of the new client.
        force: Take the lease even if its holder seems to be at work, as ``invoke(None)`` does after a crash.
    """

    holder: str
    force: bool


class Progress(Frozen):
    """What a client needs to continue: its notes, and the identities of the calls that are done.

    ``spent`` has the prices of the saga's calls that count against limits.
    """

    notes: JsonObject = Field(default={})
    done: tuple[str, ...] = ()
    spent: tuple[Expense, ...] = Field(default=(), exclude_if=not_)
    principal: Principal = Principal()
    ended: Ended | None = None
    paused: bool = False
    awaits_message: bool = False
