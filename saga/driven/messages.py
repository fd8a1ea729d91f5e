"""What a client and its transaction send to each other."""

from datetime import timedelta
from operator import not_
from typing import Annotated

from pydantic import Field

from countermand.saga.audit.entries import Salted
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import ApprovalRequest, CauseKind, PendingStep, SagaReport
from countermand.saga.model.types import ID_PATTERN, Frozen, JsonObject, Principal, SagaOptions
from countermand.saga.model.usage import Usage
from countermand.saga.policy.model_budgets import ModelBudgets
from countermand.saga.policy.session import SessionState

ClientNumber = Annotated[int, Field(exclude_if=not_)]


class OpenTransaction(Frozen):
    """How a transaction runs.

    Attributes:
        lease: How long the client may be silent until it counts as gone.
        agent: The client's name in steps and in the audit log.
        earlier: What the client's earlier transactions did.
        dry_run: Its effects are simulated, and its report has the plan.
        client: The client's number, if the saga starts its clients itself. Each request has it too.
    """

    lease: timedelta = Field(gt=timedelta())
    agent: str | None = Field(default=None, pattern=ID_PATTERN)
    session: str | None = None
    policy: Policy = Field(default_factory=Policy)
    principal: Principal = Principal()
    earlier: SessionState = SessionState()
    options: SagaOptions = SagaOptions()
    dry_run: bool = Field(default=False, exclude_if=not_)
    client: ClientNumber = 0


class ModelDecision(Frozen):
    """A call of a model that the client has made, with the digests of its prompt and of its reply.

    Attributes:
        id: Several requests may carry it, and it counts once.
        cut_off: The calls that were refused because the reply is incomplete: their tools, and their arguments' digests.
    """

    id: str
    agent: str | None = None
    model: str
    prompt: Salted
    reply: Salted
    usage: Usage = Usage(requests=1)
    cut_off: tuple[tuple[str, Salted], ...] = Field(default=(), exclude_if=not_)


class WithDecisions(Frozen):
    """A request that carries the ``decisions`` of models which have preceded it."""

    decisions: tuple[ModelDecision, ...] = Field(default=(), exclude_if=not_)


class ModelRequest(WithDecisions):
    """Asks whether the budgets cover another model call."""

    budgets: ModelBudgets
    client: ClientNumber = 0
    agent: str | None = None


class CallRequest(WithDecisions):
    """A call of a tool.

    Attributes:
        id: Unique in the transaction: a request that is sent again gets the first reply, without a second effect.
        approved: The answer of the client's user, if the client has asked. It does not count under ``four_eyes``.
        details: ``CallDetails``, without their defaults.
    """

    id: str
    tool: str
    args: JsonObject
    approved: bool | None = None
    details: JsonObject = Field(default={})
    client: ClientNumber = 0


class EndRequest(WithDecisions):
    """How the client ends its transaction. With an idempotency key, a repeated request gets the ``answer``."""

    commit: bool
    reason: str = ""
    kind: CauseKind = CauseKind.ABORTED
    client: ClientNumber = 0
    answer: JsonObject = Field(default={}, exclude_if=not_)


class Ended(Frozen):
    """How a transaction ended, and the state for the client's next one."""

    report: SagaReport
    session: SessionState
    answer: JsonObject = Field(default={}, exclude_if=not_)
    repeated: tuple[RecordedStep, ...] = Field(default=(), exclude_if=not_)


class Reply(Frozen):
    """The result of a request, or why there is none. ``repeated``: it is that of an earlier call (``once_per``).

    ``pivoted``: the request is a script, after which the saga only goes forward.
    """

    result: JsonObject | None = None
    error: str = ""
    approval: ApprovalRequest | None = None
    pending: PendingStep | None = None
    repeated: bool = Field(default=False, exclude_if=lambda repeated: not repeated)
    pivoted: bool = Field(default=False, exclude_if=not_)
    ended: Ended | None = None
