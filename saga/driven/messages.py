"""What a client and its transaction send to each other."""

from datetime import timedelta
from operator import not_
from typing import Annotated

from pydantic import Field

from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import ApprovalRequest, CauseKind, PendingStep, SagaReport
from countermand.saga.model.types import ID_PATTERN, Frozen, JsonObject, Principal, SagaOptions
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


class CallRequest(Frozen):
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


class EndRequest(Frozen):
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
