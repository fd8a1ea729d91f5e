"""The guard applies a saga's policy. Graphs and workflow code both turn their calls into steps through it.

A call passes three stages:

``prepare``  allowlist, schema and ownership; then the price, if a rule needs it, which takes an activity
``admit``    payment, limits, taint and approval rules; then the step is registered, and counts against limits
``run``      waits for the approval and the daily limit, makes the call, and remembers what it returned

Say a saga may spend 100 EUR, and a model calls ``charge`` twice at once, for 60 EUR each. Both calls are prepared. The
first is admitted, and counts from then on, so the second is refused although nothing has been charged yet. ``admit`` is
not a coroutine, so no parallel call can come between the check of a limit and its use.

Limits, ownership and taint span a session. A saga outside a conversation counts as its own session. A ``once_per``
duplicate returns the earlier call's result, and has no effect.

docs/concepts/policy.md lists the rules.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import replace

from pydantic import BaseModel, JsonValue
from temporalio import workflow

from countermand.saga.audit.entries import Ruling, digest
from countermand.saga.execution.activity_scheduling import call_price, call_read
from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.pivot_waits import PARALLEL_FAILED, OverlappingCall, follows_refusal
from countermand.saga.execution.step import REUSED_PAYMENTS, SagaStep
from countermand.saga.execution.step_actions import find_once_per_status
from countermand.saga.model.activity_inputs import InnerCallRules
from countermand.saga.model.conflicts import shown_fields
from countermand.saga.model.errors import PolicyRefused, SagaFailed, ToolRefused, UnownedResourceId
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.idempotency_keys import call_key_of
from countermand.saga.model.ids import StepId
from countermand.saga.model.lock_names import arguments_in
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import CauseKind, CompensationStatus, RollbackCause, SagaReport
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject, StepContext
from countermand.saga.policy.approvals import ApprovalManager, approval_rule
from countermand.saga.policy.calls import (
    AdmittedCall,
    ApprovalOutcome,
    CallOrigin,
    PolicyVerdict,
    ValidatedCall,
    check_depth,
    parse_arguments,
    stored_arguments,
)
from countermand.saga.policy.daily_limits import DailyLimitReservations
from countermand.saga.policy.limits import (
    SessionPolicyState,
    SpendingTracker,
    missing_calls,
    purchase_of,
    why_incomplete,
)
from countermand.saga.policy.lock_arguments import check_lock_keys, computed_locks
from countermand.saga.policy.ownership import MAX_ID, check_owner, foreign_id, owned_ids
from countermand.saga.policy.taint import SourcedText, passages_of


class ApprovalRequired(ToolRefused):
    """A graph's call needs an approval, so the graph is interrupted, and sends the call again with the answer.

    Unlike other refusals, this is not a failure: an irreversible call that overlaps with the call may still run.
    """


class PolicyGuard:
    """Checks and runs the calls of one saga.

    Args:
        saga: Runs the steps.
        policy: The rules.
        tools: The worker's tools.
        earlier: What the session's earlier sagas did.

    Attributes:
        verdicts: All verdicts, in order.
        seen: What the session has read so far; ``session_state`` adds what this saga spent.
    """

    def __init__(
        self, saga: SagaExecutor, policy: Policy, tools: Mapping[str, ToolSpec], earlier: SessionPolicyState
    ) -> None:
        self.saga = saga
        self.policy = policy
        self.seen = earlier
        if policy.four_eyes:
            saga.require_four_eyes()
        self.approvals = ApprovalManager(saga.options.approver)
        self.spending = SpendingTracker(policy.limits, earlier.spent)
        self.verdicts: list[PolicyVerdict] = []
        self._has_sensitive_arguments = any(tool.sensitive for tool in tools.values())
        # Even ``sensitive=()`` counts: the links in such a tool's arguments are traced to their sources.
        self._follows_values = any(tool.sensitive is not None for tool in tools.values())
        self._tools = tools
        self._admitting = asyncio.Lock()
        self._open_calls: list[OverlappingCall] = []
        self._reservations = DailyLimitReservations(saga, policy.limits.day, self.spending)

    def report(self) -> SagaReport:
        """The saga's report, with the calls that wait for a person."""
        return self.saga.report().model_copy(update={"approvals": self.approvals.pending})

    def session_state(self) -> SessionPolicyState:
        """The state for the session's next saga."""
        return self.seen.merged(SessionPolicyState(spent=tuple(self.spending.expenses())))

    def follow_release(self, policy: Policy, new_names: Mapping[str, str]) -> None:
        """Keep the saga's rules in force for a later release of its tools.

        Args:
            policy: The later release's policy, with the rules for the tools that the release has added.
            new_names: The names of the tools that the release has renamed, by their former names.
        """
        self.policy = self.policy.renamed(new_names).extended(policy)
        self.spending.follow_release(self.policy.limits, new_names)

    def check_policy(self) -> None:
        """Raise ``SagaFailed`` if a rule names an unknown tool. A misspelled name would leave its tool unguarded."""
        if unknown := self.policy.ruled_tools - self._tools.keys():
            message = f"the policy has a rule for the unknown tool {min(unknown)!r}: correct its name"
            raise SagaFailed(RollbackCause(kind=CauseKind.INVALID, message=message))

    async def prepare(self, tool: ToolSpec, args: BaseModel | JsonObject, caller: CallOrigin) -> ValidatedCall:
        """Check a call's tool, arguments and ownership, and get its price if needed. Raises ``PolicyRefused``."""
        given = args.model_dump(mode="json", by_alias=True) if isinstance(args, BaseModel) else args
        with self._recording_refusal(tool, given, caller):
            self._check_allowed(tool)
            if tool.dynamic:
                # Only its client has the tool's model, and has checked the arguments against that.
                check_depth(given)
                stored = given
            elif isinstance(args, BaseModel) and isinstance(args, tool.args):
                # It was validated when it was built.
                stored = stored_arguments(args)
            else:
                stored = stored_arguments(parse_arguments(tool.args, given))
            call = ValidatedCall(tool, stored, caller)
            check_lock_keys(tool, call.args)

            if self.policy.check_ownership:
                self._check_ids_were_returned(call)
                await check_owner(self._provisional_step(call), self.saga)

            call = replace(call, locks=await computed_locks(self._provisional_step(call), self.saga))
            call = await self._with_action(call)
            # A repeated call costs nothing and needs no approval, so it needs no price either.
            if call.repeated:
                return call

            call = await self._with_price(call)
            # A ``restorable`` tool can read the values that its call would overwrite.
            if call.tool.is_restorable and self._approval_rule(call) is not None:
                return await self._with_current_values(call)
            return call

    def judge(self, call: ValidatedCall) -> str | None:
        """Return the rule by which a prepared call needs an approval, if any. Raises ``PolicyRefused``."""
        if call.repeated:
            return None
        with self._recording_refusal(call.tool, call.args, call.caller):
            self._check_paid(call)
            self.spending.check(call)
            # A call in the outbox is made only at the commit, which has the same check.
            if call.tool.effect is EffectKind.IRREVERSIBLE and not call.tool.outbox:
                self._check_complete(call.tool.name)
        return self._approval_rule(call)

    def _check_complete(self, irreversible: str) -> None:
        """Raise ``PolicyRefused`` if a call of this irreversible tool would make half a task final."""
        if missing := missing_calls(self.policy, self._tools_in_effect(), irreversible):
            raise PolicyRefused("incomplete", f"the task is not complete: first call {', then '.join(missing)}")

    def _tools_in_effect(self) -> set[str]:
        """The tools whose calls count for ``all_or_none``."""
        in_effect = set(self.spending.inherited.tools)
        for group in self.policy.all_or_none:
            in_effect.update(tool for tool in group if self.spending.steps(tool))
        return in_effect

    def admit(
        self, call: ValidatedCall, *, ask: str | None = None, approval: ApprovalOutcome | None = None
    ) -> AdmittedCall:
        """Judge a prepared call, and register it as a step.

        Args:
            call: The call.
            ask: A rule outside the policy by which the call needs an approval.
            approval: The answer, given in advance, in case it needs an approval.

        Raises:
            PolicyRefused: The call may not run.
            SagaFailed: The saga takes no further steps.
        """
        policys_rule = self.judge(call)
        asking_rule = ask or policys_rule
        needs_approval = asking_rule is not None
        rule = asking_rule or self._allowing_rule(call)

        # The reservation is a step too. It is registered first, so that it is undone after its purchase.
        reservation = self._reservations.reservation_for(call)
        step = self.saga.register(
            call.tool,
            call.args,
            agent=call.caller.agent,
            rule=rule,
            needs_approval=needs_approval,
            action=call.action,
            locks=call.locks,
        )
        step.restrict_inner_calls(
            InnerCallRules(policy=self.policy, is_tainted=self.seen.tainted, has_read=self.seen.has_read)
        )
        if call.repeated:
            step.once_per.mark_duplicate()
        self.spending.add(call, step)
        if reservation is not None:
            self._reservations.assign(reservation, step)

        ruling = "needs_approval" if needs_approval else "allowed"
        self._add_verdict(call.tool.name, call.args, call.caller, ruling, rule)
        return AdmittedCall(call, step, awaits_approval=needs_approval, approval=approval, reservation=reservation)

    def _allowing_rule(self, call: ValidatedCall) -> str:
        """Return the rule that the audit log names for a call that needs no approval."""
        if call.repeated:
            return "once_per"
        if call.tool.name in self.policy.approvals:
            # An auditor should see where the policy has lifted an approval that the tool itself declares.
            tools_own_rule = approval_rule(call.tool, Policy(), None, tainted=False)
            if tools_own_rule:
                return "approval.lifted"
        return "allowlist"

    async def _clear(self, admitted: AdmittedCall, withdrawn: Callable[[], bool]) -> None:
        """Wait for a step's approval and for its share of the daily limit.

        Args:
            admitted: The step.
            withdrawn: Whether its caller no longer waits for an approval.

        Raises:
            PolicyRefused: The step may not run.
            SagaFailed: The saga was stopped meanwhile.
        """
        with self._refusing_step(admitted):
            if admitted.awaits_approval:
                if admitted.approval is None:
                    admitted.approval = await self._ask(admitted, withdrawn)
                self._apply_approval(admitted, admitted.approval)
            if admitted.reservation is not None:
                await self._reservations.take(admitted.reservation)

    async def call(
        self, admit: Callable[[], Awaitable[AdmittedCall]], withdrawn: Callable[[], bool] = lambda: False
    ) -> SagaStep:
        """Admit and run a call that may overlap with others; admission is in order of arrival. Raises as ``_run``.

        ``withdrawn`` returns whether the caller has stopped waiting, as when a graph has cancelled the call.
        """
        admitted = None
        with OverlappingCall.among(self._open_calls) as open_call:
            try:
                # Preparing may take activities. Without the lock, a delivery could be admitted before its payment.
                async with self._admitting:
                    admitted = await admit()
                open_call.step = admitted.step
                await self._clear(admitted, withdrawn)
                if admitted.step.irreversible and not await open_call.others_succeed():
                    # ``_run`` makes no call for a refused step, and raises the refusal.
                    admitted.refuse(PARALLEL_FAILED)
                await self._run(admitted, withdrawn)
            except ApprovalRequired:
                open_call.deferred = True
                raise
            else:
                return admitted.step
            finally:
                if admitted and admitted.step.is_waiting:
                    # Otherwise later effects would wait forever for this step to start.
                    admitted.refuse("not run, because its caller stopped waiting")

    async def _run(self, admitted: AdmittedCall, withdrawn: Callable[[], bool]) -> None:
        """Wait for a cleared step's predecessors, then make its call.

        Raises:
            ToolRefused: The call had no effect.
            ToolUnavailable: A call that is allowed to fail could not be made.
            SagaFailed: The saga can only be rolled back now.
        """
        await self._wait_for_payments(admitted)
        await self._wait_for_earlier_effects(admitted, withdrawn)
        await self.saga.wait_for_undos()

        if withdrawn():
            admitted.refuse("cancelled by the client")
        with self._refusing_step(admitted):
            # The payment may have been refused or undone since this call was admitted.
            self._check_paid(admitted.call, must_be_done=True)

        step = admitted.step
        self.saga.launch(step)
        try:
            await self.saga.finish(step)
        finally:
            # Also without a result: the text of a refusal comes from the provider, too.
            self._remember(admitted.call, step.record.result)

    async def _wait_for_payments(self, admitted: AdmittedCall) -> None:
        """Wait for the outcome of the earlier steps that pay for a call. A parallel payment may still be refused."""
        payments = self._payments(admitted.call)
        if all(payment.outcome is not None for payment in payments):
            return
        # A later payment may itself be waiting for this step, since effects start in order.
        earlier = [payment for payment in payments if payment.no < admitted.step.no]
        # A queued payment has no outcome before the commit, so waiting for that would never end.
        await workflow.wait_condition(lambda: all(payment.outcome or payment.scheduling.queued for payment in earlier))

    async def _wait_for_earlier_effects(self, admitted: AdmittedCall, withdrawn: Callable[[], bool]) -> None:
        """Hold an effect until each earlier step with an undo has started, or was refused.

        Undos run in reverse order of the steps' numbers, so effects must start in that order. An earlier step may not
        have started because it waits for an approval.
        """
        step = admitted.step
        earlier_steps = self.saga.steps[: step.no - 1]
        not_started = [other for other in earlier_steps if other.is_waiting and other.tool.undo]
        if not not_started or step.tool.effect is EffectKind.READ:
            return

        await workflow.wait_condition(lambda: withdrawn() or not any(other.is_waiting for other in not_started))
        if follows_refusal(step, not_started):
            admitted.refuse(PARALLEL_FAILED)

    async def commit(self) -> None:
        """Commit, without the unused share of the daily limit. Raises ``SagaFailed``."""
        if cause := why_incomplete(self.policy, self._tools_in_effect()):
            raise SagaFailed(cause)
        await self._reservations.release_unused()
        await self.saga.commit()

    def is_complete(self) -> bool:
        """Whether ``all_or_none`` allows the finished calls of a saga that has stopped to stay.

        A call without a result will be undone, which could leave half of its group.
        """
        steps = [step for group in self.policy.all_or_none for tool in group for step in self.spending.steps(tool)]
        are_answered = all(step.outcome is CallOutcome.DONE for step in steps)
        return are_answered and not missing_calls(self.policy, self._tools_in_effect())

    def _remember(self, call: ValidatedCall, result: JsonValue) -> None:
        """Record that the session read a result. Later calls may use the result's ids; its text may taint them."""
        tool = call.tool
        passages: list[SourcedText] = []
        if self._follows_values:
            is_tainted = self.seen.tainted or self.seen.has_read
            passages = passages_of(tool, call.args, result, self.seen.passages, tainted=is_tainted)
        learned = SessionPolicyState(
            tainted=tool.untrusted_output,
            has_read=tool.is_unvouched_read and self._has_sensitive_arguments,
            owned=tuple(owned_ids(tool, result)),
            passages=tuple(passages),
        )
        self.seen = self.seen.merged(learned)

    @contextmanager
    def _recording_refusal(
        self, tool: ToolSpec, args: JsonValue, caller: CallOrigin, step_no: int | None = None
    ) -> Generator[None]:
        """Record a ``PolicyRefused`` that the body raises as the verdict on a call, and raise it again."""
        try:
            yield
        except PolicyRefused as refusal:
            verdict = self._add_verdict(tool.name, args, caller, "refused", refusal.rule, reason=str(refusal))
            self.saga.journal.record_verdict(
                tool.name, verdict.args, rule=refusal.rule, verdict="refused", step_no=step_no
            )
            raise

    @contextmanager
    def _refusing_step(self, admitted: AdmittedCall) -> Generator[None]:
        """Like ``_recording_refusal``, for a call that is a step already. The step is marked as refused, too."""
        call = admitted.call
        try:
            with self._recording_refusal(call.tool, call.args, call.caller, admitted.step.no):
                yield
        except PolicyRefused as refusal:
            admitted.refuse(str(refusal))
            raise

    def _add_verdict(
        self, tool: str, args: JsonValue, caller: CallOrigin, ruling: Ruling, rule: str, *, reason: str = ""
    ) -> PolicyVerdict:
        verdict = PolicyVerdict(
            agent=caller.agent, tool=tool, args=digest(args), verdict=ruling, rule=rule, reason=reason
        )
        self.verdicts.append(verdict)
        return verdict

    def _check_allowed(self, tool: ToolSpec) -> None:
        """Raise ``PolicyRefused`` unless the policy allows a tool, and ``SagaFailed`` unless the worker serves it."""
        if self.policy.tools is not None and tool.name not in self.policy.tools:
            raise PolicyRefused("allowlist", f"{tool.name} is not among the tools that the policy allows")
        self.saga.check_served(tool)

    def _check_ids_were_returned(self, call: ValidatedCall) -> None:
        """Raise ``PolicyRefused`` if a call uses an id that no tool has returned in this session."""
        foreign = foreign_id(call.tool, call.args, self.seen.owned)
        if foreign is None:
            return

        reason = (
            f"{foreign.field} {foreign.value[:MAX_ID]!r} was not returned by a tool in this session: use an id that a "
            "tool returned here"
        )
        advice = f"check that ids= gives a field of a result the kind {foreign.kind!r}"
        # The advice depends on who has chosen the id: a graph, whose user may have named it, or trusted code.
        if call.tool.dynamic:
            reason = for_developer(reason, f"{advice}; if users may name it, declare owns= instead")
        elif not call.caller.agent:
            reason = for_developer(reason, f"{advice}; trusted code can set Policy(check_ownership=False)")
        raise UnownedResourceId(reason)

    def _approval_rule(self, call: ValidatedCall) -> str | None:
        tainted = self.seen.taints(call.tool, call.args, self.policy)
        return approval_rule(call.tool, self.policy, call.price, tainted=tainted)

    async def _with_action(self, call: ValidatedCall) -> ValidatedCall:
        """Add a call's ``once_per`` action, and whether that action was done before.

        The action is looked up this early because a repeat needs no approval or price. The step looks it up again.
        """
        if not call.tool.action_of(call.args, self.saga.principal):
            return call
        try:
            earlier = await find_once_per_status(
                call.tool, call.args, self.saga.principal, self.saga.steps, self.saga.options.recovery_time
            )
        except ToolRefused as error:
            # If the look-up failed because the saga is stopping, that is the error to raise.
            self.saga.check_open()
            raise PolicyRefused("once_per", str(error)) from error
        is_done = earlier.state == "done"
        return replace(call, action=earlier.name, repeated=is_done, replaces_gone_effect=earlier.is_effect_gone)

    async def _with_price(self, call: ValidatedCall) -> ValidatedCall:
        """Add a call's price if a limit needs it, or if a person may have to approve the call and should see it.

        Without a price, this raises ``PolicyRefused``; or ``SagaFailed``, if the saga is stopping anyway.
        """
        # While the price is unknown, ``_approval_rule`` also returns a rule such as "above 20000".
        if not self._approval_rule(call) and not self.spending.needs_price(call):
            return call
        try:
            price = await call_price(self._provisional_step(call), self.saga.options.recovery_time)
            return replace(call, price=price)
        except ToolRefused as error:
            self.saga.check_open()
            raise PolicyRefused("price", str(error)) from error

    async def _with_current_values(self, call: ValidatedCall) -> ValidatedCall:
        """Add the values that a call would replace, for its approver. If the read fails, the step says so later."""
        try:
            snapshot = await call_read(self._provisional_step(call), self.saga.options.recovery_time)
        except ToolRefused:
            self.saga.check_open()
            return call
        return replace(call, current=shown_fields(snapshot.before or {}))

    def _provisional_step(self, call: ValidatedCall) -> SagaStep:
        """Stand in for a call that is not a step yet, so that its tool can be asked about it. No call has this key."""
        step = StepId(self.saga.id, execution="", step_no=len(self.saga.steps) + 1)
        context = StepContext(
            saga_id=self.saga.id,
            step_no=step.step_no,
            key=call_key_of(step),
            principal=self.saga.principal,
            locks=call.locks + call.tool.locks_of(call.args, self.saga.principal),
            request=call.caller.request,
            context=call.caller.context,
            queue=call.caller.queue,
        )
        return SagaStep.new(call.tool, context, call.args)

    def _payments(self, call: ValidatedCall) -> list[SagaStep]:
        """The steps that pay for a call, or may still do so."""
        if not call.tool.paid_by:
            return []
        steps = self.spending.steps(call.tool.paid_by)
        if _is_only_delivery(call):
            steps += [step for step in self.saga.steps if step.reuses_payment]
        return [step for step in steps if _pays(step, call) and step.record.compensation is CompensationStatus.NONE]

    def _check_paid(self, call: ValidatedCall, *, must_be_done: bool = False) -> None:
        """Raise ``PolicyRefused`` if a call's tool declares ``paid_by``, and its purchase has no payment.

        When a call is admitted, a payment that is still under way is enough. Before the call is made, the payment
        ``must_be_done``.
        """
        tool = call.tool
        if tool.paid_by is None or call.repeated:
            return
        if (tool.paid_by, purchase_of(tool, call.args)) in self.spending.inherited.calls:
            # The payment was made before the saga's run was stopped and resumed.
            return

        payments = self._payments(call)
        if must_be_done:
            payments = [step for step in payments if step.outcome is CallOutcome.DONE]
        if payments:
            return

        payer = self._tools.get(tool.paid_by)
        if payer and payer.once_per and _is_only_delivery(call) and workflow.patched(REUSED_PAYMENTS):
            advice = "repeat that call with the same arguments, which takes no more money"
        else:
            # The saga can't see the payments of earlier messages, and a model would simply pay again.
            advice = "don't pay again"
        reason = f"{tool.name} needs {tool.paid_by} for the same {tool.purchase} first, in the same request"
        raise PolicyRefused("unpaid", f"{reason}: if an earlier request has paid, {advice}")

    async def _ask(self, admitted: AdmittedCall, withdrawn: Callable[[], bool]) -> ApprovalOutcome:
        """Request a person's approval of a step, and wait until the request is closed."""
        step = admitted.step
        user = self.saga.principal.user
        if self.policy.four_eyes and user is None:
            reason = "the policy needs an approver other than the user, but the user is unknown"
            raise PolicyRefused("four_eyes", for_developer(reason, "with four_eyes, pass a principal"))
        closed = await self.approvals.request(
            step,
            cost=admitted.call.price,
            current=admitted.call.current,
            origins=self.seen.untrusted_values(step.tool, step.args),
            expires_in=self.policy.approval_within,
            requester=user if self.policy.four_eyes else None,
            stopped=lambda: self.saga.stopping or step.outcome is not None or withdrawn(),
        )
        return closed.outcome

    def _apply_approval(self, admitted: AdmittedCall, approval: ApprovalOutcome) -> None:
        """Record the answer to a request for approval. Raises ``PolicyRefused`` unless it lets the step run."""
        step = admitted.step
        granted = approval.answer in {"granted", "waived"}
        self.saga.journal.record_approval(step, granted=granted, by=approval.by, reason=approval.reason)
        # If the request was withdrawn because the saga is stopping, the caller gets that error, and no refusal.
        self.saga.check_open()
        if not granted:
            answer = "expired" if approval.answer == "expired" else f"was {approval.answer}"
            why = f": {approval.reason}" if approval.reason else ""
            raise PolicyRefused(step.call.rule, f"the approval {answer}{why}")

        step.record_approval(approval.answer)
        admitted.awaits_approval = False


def _is_only_delivery(call: ValidatedCall) -> bool:
    """Whether ``once_per`` ensures that no other saga has delivered a call's purchase, or will.

    Only then may the payment of an earlier saga count. ``once_per`` returns that only to its own user.
    """
    is_once_per_purchase = bool(call.action) and set(arguments_in(call.tool.once_per)) <= {call.tool.purchase}
    return is_once_per_purchase and not call.replaces_gone_effect


def _pays(payment: SagaStep, call: ValidatedCall) -> bool:
    """Whether ``payment`` is a call of the tool that ``call`` is ``paid_by``, for the same purchase."""
    same_purchase = purchase_of(payment.tool, payment.args) == purchase_of(call.tool, call.args)
    return payment.tool.name == call.tool.paid_by and same_purchase
