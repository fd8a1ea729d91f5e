"""Approvals: a call waits until a person grants or refuses exactly this call, or the request expires.

Say step 3 of the saga ``s1`` needs an approval. The workflow opens the request ``s1:3``, sends a notification, and
waits (``ApprovalManager``). An operator lists the requests (``pending_approvals``) and decides (``decide_approval``).
The decision arrives as an update, with the digest of the call that the operator has reviewed, so it can't apply to
other arguments. The first decision is final.
"""

import asyncio
import hashlib
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from pydantic import Field
from temporalio import workflow
from temporalio.client import Client, WorkflowQueryFailedError, WorkflowUpdateFailedError
from temporalio.exceptions import ApplicationError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.audit.entries import digest
from countermand.saga.audit.signatures import NOT_SIGNED, Signature, is_signed, sign
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.shared_lists import RUNNING_RUNS
from countermand.saga.history.temporal_queries import (
    SAGA_STATE,
    bounded_gather,
    if_found,
    owner_filter,
    query_of,
    quoted,
)
from countermand.saga.model.access import Scope
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import why_never_stored
from countermand.saga.model.policy import Money, Policy
from countermand.saga.model.reports import KEEP_THE_REST, ApprovalRequest, SagaState
from countermand.saga.model.serialization import canonical
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, FrozenModel, JsonObject
from countermand.saga.model.user_accounts import STORED_NAME, may_be_same_person, stored_name
from countermand.saga.model.workflow_helpers import wait_until
from countermand.saga.notifications import Notification, notify
from countermand.saga.policy.calls import ApprovalOutcome

if TYPE_CHECKING:
    from countermand.saga.audit.chain import AuditSigner

QUERY_TIMEOUT = timedelta(seconds=5)

APPROVAL_TIMER = "an approval"
"""The summary of the timer after which a request expires."""

_NEWEST_ALWAYS_QUERIED = 20
"""This many of the newest sagas are queried even without the memo: Temporal's list may not show a new memo yet."""

_HAS_ASKED = "countermand.has_asked"
"""The memo key that marks a saga which has asked for an approval, so that listing need not query every saga."""

_DECISION_TIMEOUT = timedelta(seconds=30)
"""A decision waits longer than a listing, so that another worker can take over from one that has just died."""

_NO_RESPONSE = {
    RPCStatusCode.NOT_FOUND,
    RPCStatusCode.DEADLINE_EXCEEDED,
    RPCStatusCode.CANCELLED,  # the client's own timeout
    RPCStatusCode.FAILED_PRECONDITION,  # no worker has served the task queue recently
}
"""The errors of a query to a saga that does not exist, or that no worker responds for."""

MAX_REASON = 1_000
"""The most characters of a decision's reason, which may be the answer to a graph's question."""


class ApprovalStatus(StrEnum):
    """How a request was closed. ``withdrawn``: its saga ended or began to roll back before anyone decided."""

    GRANTED = "granted"
    REFUSED = "refused"
    EXPIRED = "expired"
    WITHDRAWN = "withdrawn"


class ApprovalDecision(FrozenModel):
    """A person's decision on a request. ``digest`` is the digest of the call that they reviewed."""

    id: str
    digest: str
    by: str = Field(pattern=f"^{STORED_NAME}$", description="The account of the person who decided.")
    reason: str = Field(default="", max_length=MAX_REASON)
    signature: Signature = ""

    def signed_content(self, *, granted: bool) -> bytes:
        """Return the bytes to sign: all other fields, and whether the request is granted."""
        return canonical({**self.model_dump(exclude={"signature"}), "granted": granted})


class ClosedApproval(FrozenModel):
    """A closed request. Deciding it again returns the first decision."""

    id: str
    answer: ApprovalStatus
    by: str | None = None
    reason: str = ""
    at: datetime

    @property
    def outcome(self) -> ApprovalOutcome:
        """The decision as the guard applies it."""
        return ApprovalOutcome(self.answer.value, by=f"operator:{self.by}" if self.by else "guard", reason=self.reason)


class ApprovalsReport(FrozenModel):
    """All approval requests of a saga."""

    pending: tuple[ApprovalRequest, ...]
    answered: tuple[ClosedApproval, ...]


class NotApprovable(CountermandError):
    """The request can't be decided; the message says why."""


class ApprovalManager:
    """The approval requests of one saga, in its workflow.

    Args:
        approver: The public key that must have signed a decision, in base64; empty accepts every decision.
    """

    def __init__(self, approver: str = "") -> None:
        self._approver = approver
        self._requests: dict[str, ApprovalRequest] = {}
        self._closed: dict[str, ClosedApproval] = {}

    @property
    def pending(self) -> tuple[ApprovalRequest, ...]:
        """The requests that are still open."""
        return tuple(request for request in self._requests.values() if request.id not in self._closed)

    @property
    def answered(self) -> tuple[ClosedApproval, ...]:
        """The closed requests, in the order of closing."""
        return tuple(self._closed.values())

    def register_handlers(self) -> None:
        """Register the workflow's updates that decide requests, and the query that lists them."""
        workflow.set_update_handler("countermand.approve", self._approve, validator=self._check_approve)
        workflow.set_update_handler("countermand.refuse", self._refuse, validator=self._check_refuse)
        workflow.set_query_handler("countermand.approvals", self._report)

    async def request(
        self,
        step: SagaStep,
        *,
        cost: Money | None,
        expires_in: timedelta,
        stopped: Callable[[], bool],
        current: JsonObject | None = None,
        origins: tuple[str, ...] = (),
        requester: str | None = None,
        approval_id: str | None = None,
    ) -> ClosedApproval:
        """Request approval of a registered step, and wait for the decision.

        Args:
            step: The step, not launched yet.
            cost: The price of the call, if known.
            expires_in: After this time the request expires.
            stopped: Whether the saga is stopping, which withdraws the request.
            current: The values that the call would replace.
            origins: Where the call's untrusted values come from.
            requester: The account that can't grant the request, only refuse it.
            approval_id: For a call that becomes a step only after the decision; it begins with ``<saga id>:``.
        """
        request = ApprovalRequest(
            id=approval_id or f"{step.call.saga_id}:{step.no}",
            tool=step.tool.name,
            agent=step.call.agent,
            args=step.args,
            current=current,
            digest=digest({"tool": step.tool.name, "args": step.args}),
            rule=step.call.rule,
            origins=origins,
            cost=cost,
            undo=describe_undo(step.tool),
            expires=workflow.now() + expires_in,
            requester=requester,
        )
        if not self._requests:
            workflow.upsert_memo({_HAS_ASKED: True})
        self._requests[request.id] = request
        try:
            if request.rule != KEEP_THE_REST:  # That is a question for the customer, and not for an operator.
                await notify(_notification(request), once_per=step.call.key)
            in_time = await wait_until(
                lambda: request.id in self._closed or stopped(), within=expires_in, summary=APPROVAL_TIMER
            )
        except Exception, asyncio.CancelledError:
            # Closing the request makes the saga reject a late decision. Don't use ``finally``, which would also
            # run outside the workflow, when Python exits.
            self._close(request.id, ApprovalStatus.WITHDRAWN)
            raise
        # ``_close`` keeps a person's decision. Without one, the wait has ended early only because of ``stopped``.
        return self._close(request.id, ApprovalStatus.WITHDRAWN if in_time else ApprovalStatus.EXPIRED)

    def _close(self, approval_id: str, undecided: ApprovalStatus) -> ClosedApproval:
        """Return a request's decision. If no person has decided, close the request with the status ``undecided``."""
        closed = ClosedApproval(id=approval_id, answer=undecided, at=workflow.now())
        return self._closed.setdefault(approval_id, closed)

    def _approve(self, decision: ApprovalDecision) -> ClosedApproval:
        return self._decide(decision, ApprovalStatus.GRANTED)

    def _refuse(self, decision: ApprovalDecision) -> ClosedApproval:
        return self._decide(decision, ApprovalStatus.REFUSED)

    def _decide(self, decision: ApprovalDecision, answer: ApprovalStatus) -> ClosedApproval:
        """Record a person's decision, unless the request was decided before. Return the decision that counts."""
        closed = ClosedApproval(
            id=decision.id, answer=answer, by=decision.by, reason=decision.reason, at=workflow.now()
        )
        return self._closed.setdefault(decision.id, closed)

    def _check_approve(self, decision: ApprovalDecision) -> None:
        self._check(decision, granted=True)

    def _check_refuse(self, decision: ApprovalDecision) -> None:
        self._check(decision, granted=False)

    def _check(self, decision: ApprovalDecision, *, granted: bool) -> None:
        """Validate the update with a decision. Raising rejects the update, which then never enters the history."""
        request = self._requests.get(decision.id)
        if request is None:
            raise ApplicationError(f"unknown approval {decision.id!r}")
        if decision.digest != request.digest:
            raise ApplicationError(f"{decision.id}: the tool or the arguments differ from the call that was reviewed")
        is_by_requester = request.requester and may_be_same_person(decision.by, stored_name(request.requester))
        if granted and is_by_requester:
            raise ApplicationError(f"{decision.id}: {decision.by} requested it, so another person must approve it")
        if not is_signed(decision.signed_content(granted=granted), decision.signature, self._approver):
            raise ApplicationError(f"{decision.id}: {NOT_SIGNED} 'countermand approvals'")
        if problem := _why_too_late(self._closed.get(decision.id)):
            raise ApplicationError(problem)
        # The graph reads the reason. It is checked here, since only the application knows what is no secret.
        if why := why_never_stored(decision.reason):
            raise ApplicationError(f"the answer was not accepted, because {why}")

    def _report(self) -> ApprovalsReport:
        return ApprovalsReport(pending=self.pending, answered=self.answered)


def approval_rule(tool: ToolSpec, policy: Policy, price: Money | None, *, tainted: bool) -> str | None:
    """The rule by which a call needs an approval, or None. An unknown price is above every amount."""
    if tainted:
        return "taint"
    # The policy's setting replaces the tool's own. Both read "never", "always", "irreversible" or "above 20000".
    setting = policy.approvals.get(tool.name, tool.approval)
    when, _, amount = setting.partition(" ")
    match when:
        case "never":
            needs_approval = False
        case "irreversible":
            needs_approval = tool.effect is EffectKind.IRREVERSIBLE
        case "above":
            needs_approval = price is None or price.amount > int(amount)
        case _:
            needs_approval = True
    return f"approval.{when}" if needs_approval else None


def _why_too_late(closed: ClosedApproval | None) -> str | None:
    """Return the error for a decision on a request that has expired or was withdrawn; otherwise None.

    A second decision on a decided request is no error. It gets the first decision.
    """
    if closed is None or closed.answer in {ApprovalStatus.GRANTED, ApprovalStatus.REFUSED}:
        return None
    return f"{closed.id}: too late, it was {closed.answer} at {closed.at.isoformat(timespec='seconds')}"


class PendingApprovals(NamedTuple):
    """Open requests, newest saga first; and the sagas that may have some too, but for which no worker answers."""

    requests: list[ApprovalRequest]
    unanswered: list[str]


async def pending_approvals(
    client: Client, *, owner: Scope | None = None, batch: str | None = None, limit: int = 200
) -> PendingApprovals:
    """Ask the running sagas, or those of an owner or a batch, for their open requests. ``limit`` counts sagas."""
    wanted = {SAGA_STATE.name: [SagaState.OPEN], **(owner_filter(owner) if owner else {})}
    if batch:
        query = f"ExecutionStatus = 'Running' AND {query_of(wanted)} AND WorkflowId STARTS_WITH {quoted(f'{batch}/')}"
        running = [execution async for execution in client.list_workflows(query)]
    else:
        running = await RUNNING_RUNS.where(client, wanted)

    have_asked = {saga.id for saga in running if _HAS_ASKED in saga.raw_info.memo.fields}
    newest = {saga.id for saga in running[:_NEWEST_ALWAYS_QUERIED]}
    saga_ids = [saga.id for saga in running if saga.id in have_asked or saga.id in newest][:limit]
    found = PendingApprovals([], [])

    async def ask(saga_id: str) -> ApprovalsReport | None:
        # A batch's sagas share their workers. Without one, each query would wait for its timeout.
        is_hopeless = bool(batch and found.unanswered)
        report = None if is_hopeless else await _query_approvals(client, saga_id)
        if report is None and saga_id in have_asked:
            found.unanswered.append(saga_id)
        return report

    for report in await bounded_gather(ask, saga_ids):
        found.requests.extend(report.pending if report else ())
    return found


def review_digest(requests: Sequence[ApprovalRequest]) -> str:
    """Identify a list of requests, so that one decision can cover exactly the calls that a person has seen."""
    return [*_review_digests(requests)][-1][1]


def reviewed_among(requests: Sequence[ApprovalRequest], reviewed: str) -> list[ApprovalRequest]:
    """Return the requests that had a ``review_digest``, without those that have been made since.

    Raises:
        NotApprovable: One of them has been closed or changed.
    """
    oldest_first: list[ApprovalRequest] = []
    for request, digest_so_far in _review_digests(requests):
        oldest_first.append(request)
        if digest_so_far == reviewed:
            return oldest_first
    raise NotApprovable("the calls that were shown are no longer all waiting, so nothing was decided: list them again")


def _review_digests(requests: Sequence[ApprovalRequest]) -> Iterator[tuple[ApprovalRequest, str]]:
    """Yield the requests by their expiry, each with the digest of all so far. A later request expires later."""
    so_far = hashlib.sha256()
    for request in sorted(requests, key=lambda request: (request.expires, request.id)):
        so_far.update(f"{request.id} {request.digest}\n".encode())
        yield request, so_far.hexdigest()[:24]


async def decide_approval(
    client: Client,
    approval_id: str,
    *,
    granted: bool,
    by: str,
    reason: str = "",
    digest: str | None = None,
    signer: AuditSigner | None = None,
) -> ClosedApproval:
    """Grant or refuse a request. If it was decided before, return that decision.

    Args:
        client: Connected with ``CountermandPlugin``.
        approval_id: The request's id, ``<saga id>:<step number>``.
        granted: Whether the call may run.
        by: The account of the person who decided.
        reason: Why. The agent sees the reason of a refusal.
        digest: The digest of the call that was reviewed; None accepts the call as it is now.
        signer: Signs it, for a saga with ``SagaOptions.approver``. A client of the embedded servers has that key.

    Raises:
        NotApprovable: The request is unknown or closed, the call is not the one that was reviewed, or the reason
            seems to have a secret.
    """
    saga_id = approval_id.rpartition(":")[0]
    report = await _query_approvals(client, saga_id, within=_DECISION_TIMEOUT) if saga_id else None
    if report is None:
        raise NotApprovable(f"unknown approval {approval_id!r}: 'countermand approvals list' shows the open ones")

    closed = next((answer for answer in report.answered if answer.id == approval_id), None)
    if closed is not None:
        if problem := _why_too_late(closed):
            raise NotApprovable(problem)
        return closed

    # For an unknown request the digest is empty. The decision is sent all the same, and the saga rejects it.
    current_digest = next((request.digest for request in report.pending if request.id == approval_id), "")
    decision = ApprovalDecision(id=approval_id, digest=digest or current_digest, by=by, reason=reason)
    if signature := sign(decision.signed_content(granted=granted), client, signer):
        decision = decision.model_copy(update={"signature": signature})
    return await _send_decision(client, saga_id, decision, granted=granted)


async def _send_decision(client: Client, saga_id: str, decision: ApprovalDecision, *, granted: bool) -> ClosedApproval:
    """Send a decision to its saga. Raises ``NotApprovable`` if the saga rejects the decision, or has ended."""
    update = client.get_workflow_handle(saga_id).execute_update(
        "countermand.approve" if granted else "countermand.refuse", decision, result_type=ClosedApproval
    )
    try:
        answered = await if_found(update)
    except WorkflowUpdateFailedError as error:
        raise NotApprovable(str(error.cause)) from error
    if answered is None:
        raise NotApprovable(f"{decision.id}: too late, its saga has ended")
    return answered


async def _query_approvals(
    client: Client, saga_id: str, *, within: timedelta = QUERY_TIMEOUT
) -> ApprovalsReport | None:
    """A saga's requests; None if the saga does not exist, or no worker can answer."""
    try:
        return await client.get_workflow_handle(saga_id).query(
            "countermand.approvals", result_type=ApprovalsReport, rpc_timeout=within
        )
    except WorkflowQueryFailedError:
        # The workflow is stuck, or is of a kind that has no approvals.
        return None
    except RPCError as error:
        if error.status in _NO_RESPONSE:
            return None
        raise


def _notification(request: ApprovalRequest) -> Notification:
    body = f"Request {request.id} expires at {request.expires:%Y-%m-%d %H:%M} UTC. See: countermand approvals list"
    return Notification(kind="approval", title=f"{request.tool} waits for an approval", body=body, page="/approvals")
