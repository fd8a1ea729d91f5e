"""Approvals in a client-driven saga.

A call that needs an approval is answered at once, and becomes a step only when it is sent again after the decision. A
step that waited in the saga would hold up its siblings, and could start when no process is there to make the call.

The decision comes in one of two ways. An operator sends it to the saga, as from the inbox. Or the client's own user
answers the graph's interrupt, and the client sends that answer along with the call::

    call pay(amount=900)                              "it waits for an approval", with the request run-7:a1
    call pay(amount=900), approved for run-7:a1       becomes a step

A grant covers only what the person has seen. Had the price changed meanwhile, the second call would ask again.

With the policy's ``four_eyes``, the approver must be another person than the user for whom the saga acts. Whether
to keep the rest of a request is that user's own choice.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.reports import KEEP_THE_REST, ApprovalRequest
from countermand.saga.model.types import CallOutcome, StepContext
from countermand.saga.policy.calls import AdmittedCall, ApprovalOutcome, ValidatedCall
from countermand.saga.policy.guard import ApprovalRequired, PolicyGuard
from countermand.saga.workflows.client_calls import ClientCallState, OpenApproval
from countermand.saga.workflows.messages import ApplicationSagaInput, CallRequest


class ClientApprovalGate:
    """Asks for the approvals of a saga's calls, and admits the calls that need none or have theirs.

    Args:
        saga: The saga's executor.
        guard: Its guard.
        start: Has its policy and its principal.
        is_over: Whether the saga takes no more calls, which closes all requests for approval.

    Attributes:
        asked: How many requests for approval there have been.
    """

    def __init__(
        self, saga: SagaExecutor, guard: PolicyGuard, start: ApplicationSagaInput, is_over: Callable[[], bool]
    ) -> None:
        self.asked = 0
        self._saga = saga
        self._guard = guard
        self._policy = start.policy
        self._principal = start.principal
        self._is_over = is_over

    def admit(
        self, request: CallRequest, state: ClientCallState, call: ValidatedCall, client_rule: str | None
    ) -> AdmittedCall:
        """Register a call as a step. ``client_rule`` is a rule of the client's own by which it needs an approval.

        Raises:
            ApprovalRequired: The call waits for an approval.
        """
        rule = self._rule_for(request, state, call, client_rule)
        consent = self._consent_to(request, state, call)
        if consent is not None and consent.answer == "refused":
            state.rejection = consent
        # Without a known user, the guard refuses a call that needs four eyes.
        can_be_approved = bool(self._principal.user) or not self._policy.four_eyes
        if rule and consent is None and can_be_approved:
            if state.approval is None:
                self.ask(state, call, rule)
            raise ApprovalRequired("it waits for an approval")

        # The decision is used up now, so a later try of the call asks again. But a served run, whose client has a
        # number, may stop for a sibling's approval and then send this call again. So its call keeps the decision.
        is_served = request.client != 0
        if not is_served:
            state.approval = None
        return self._guard.admit(call, ask=rule, approval=consent)

    def ask(self, state: ClientCallState, call: ValidatedCall, rule: str) -> OpenApproval:
        """Open a request for the approval of a call. It is closed when the call gets another, or the saga ends."""
        self.asked += 1
        approval_id = f"{self._saga.id}:a{self.asked}"
        # The call is not a step yet. The request for approval gets a stand-in, which is never registered.
        context = StepContext(
            saga_id=self._saga.id,
            step_no=len(self._saga.steps) + 1,
            key=approval_id,
            principal=self._principal,
            agent=call.caller.agent,
            rule=rule,
        )

        def is_withdrawn() -> bool:
            return self._is_over() or state.approval is None or state.approval.id != approval_id

        decision = self._guard.approvals.request(
            SagaStep.new(call.tool, context, call.args),
            approval_id=approval_id,
            cost=call.price,
            current=call.current,
            # The approver is shown which of the arguments come from untrusted text.
            origins=self._guard.seen.untrusted_values(call.tool, call.args),
            expires_in=self._policy.approval_within,
            requester=self._principal.user if self._policy.four_eyes and rule != KEEP_THE_REST else None,
            stopped=is_withdrawn,
        )
        open_approval = OpenApproval(approval_id, call, asyncio.create_task(decision))
        state.approval = open_approval
        state.last_approval = open_approval
        return open_approval

    async def still_open(self, open_approval: OpenApproval) -> ApprovalRequest | None:
        """The approval request for the client to show; None if it is already decided."""
        # The task of a new request has yet to register it with the guard.
        await asyncio.sleep(0)
        return next((approval for approval in self._guard.approvals.pending if approval.id == open_approval.id), None)

    def _rule_for(
        self, request: CallRequest, state: ClientCallState, call: ValidatedCall, client_rule: str | None
    ) -> str | None:
        """The rule by which a call needs an approval; None if it needs none."""
        # This comes first even if the client has a rule: it raises for a call that no approval could allow.
        policy_rule = self._guard.judge(call)
        # A ``repeated`` call is never made. Its ``once_per`` action was done before, and it only gets that result. So
        # there is nothing to approve, and ``judge`` returns no rule for it either.
        if client_rule and not call.repeated:
            return client_rule
        if policy_rule:
            return policy_rule
        # A rejection applies even if no rule requires an approval any more.
        is_rejected = request.approved is False or state.rejection is not None
        return "user" if is_rejected else None

    def _consent_to(self, request: CallRequest, state: ClientCallState, call: ValidatedCall) -> ApprovalOutcome | None:
        """The decision on a call's approval, if there is one: from the client's user, or from an operator.

        A refusal holds even if the call has changed since the request. A grant does not, so the request is dropped.
        """
        if state.rejection is not None:
            return state.rejection
        if request.approved is False:
            return ApprovalOutcome("refused", by="user", reason=request.details.reason)
        if (open_approval := state.approval) is not None:
            is_unchanged = _is_same_call(call, open_approval.call)
            if open_approval.decision.done():
                consent = open_approval.decision.result().outcome
                if is_unchanged or consent.answer != "granted":
                    return consent
            if not is_unchanged:
                state.approval = None
        if self._is_granted_by_user(request, state, call):
            return ApprovalOutcome("granted", by="user")
        return None

    def _is_granted_by_user(self, request: CallRequest, state: ClientCallState, call: ValidatedCall) -> bool:
        """Whether the client's user has granted the last approval of a call, and has seen the call as it is now."""
        shown = state.last_approval
        # With four eyes, a second person has to approve, so the user's own answer does not count.
        if not request.approved or self._policy.four_eyes:
            return False
        if shown is None or request.question != shown.id:
            return False
        # The user has seen the arguments that they have written. Any other change needs another approval, as when a
        # release has changed a default.
        if any(call.args.get(name) != shown.call.args.get(name) for name in request.details.unwritten):
            return False
        has_own_arguments = request.details.is_edited and call.args != shown.call.args
        return has_own_arguments or _is_same_call(call, shown.call)


def refusal_after_answer(request: CallRequest, state: ClientCallState) -> str:
    """The earlier refusal of a call that already used its approval decision; "" if the call may be made.

    A task with several approvals runs again for each answer, and sends all its calls again. A call that its provider
    has refused would then be made once more, although one approval allows only one try.
    """
    step = state.step
    if step is None or step.forward.failure is None:
        return ""
    # A call that its own client has stopped, as when the run was interrupted, has not had its try.
    if step.outcome is not CallOutcome.REFUSED or step.scheduling.cancelled_by_client:
        return ""
    # Nor has a call that was refused before it reached its provider, as for a busy lock.
    was_tried = step.forward.activity is not None and not step.forward.not_called
    was_rejected = request.approved is False
    return step.forward.failure.message if was_tried or was_rejected else ""


def _is_same_call(call: ValidatedCall, shown: ValidatedCall) -> bool:
    """Whether a call is as a person has seen it: with the same arguments, caller and price."""
    # Each request describes its tool again, so the two tools are never equal.
    return replace(call, tool=shown.tool) == shown
