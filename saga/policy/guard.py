"""The guard applies a saga's policy. It is the only code that turns a call into a step, for every entry point.

``prepare``  allowlist, schema and ownership; then the price, if a rule needs it, which takes an activity
``admit``    payment, limits, taint and approval rules; then the step is registered, and counts against limits
``run``      waits for the approval and the daily limit, makes the call, and remembers what it returned

``admit`` is not a coroutine, so no parallel call can come between the check of a limit and its use.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Self

from pydantic import BaseModel, JsonValue
from temporalio import workflow

from countermand.saga.audit.entries import Ruling, digest
from countermand.saga.execution.activity_calls import call_price, call_read
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.step import Step
from countermand.saga.execution.step_locks import find_earlier
from countermand.saga.execution.step_runner import PARALLEL_FAILED
from countermand.saga.model.conflicts import shown_fields
from countermand.saga.model.errors import PolicyRefused, SagaFailed, ToolRefused
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import Cause, CauseKind, Compensation, SagaReport
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, JsonObject, Outcome, StepContext
from countermand.saga.model.wording import for_developer
from countermand.saga.policy.approvals import Approvals, approval_rule
from countermand.saga.policy.calls import (
    Admitted,
    Call,
    Caller,
    Consent,
    Verdict,
    is_simulated,
    parse_arguments,
    simulated_result,
    stored_arguments,
)
from countermand.saga.policy.daily_limits import Reservations
from countermand.saga.policy.limits import SessionState, Spending, check_complete, purchase_of
from countermand.saga.policy.ownership import check_owner, foreign_id, owned_ids, passages_of

_MAX_NAME = 80


class Guard:
    """Checks and runs the calls of one saga.

    Args:
        saga: Runs the steps.
        policy: The rules.
        tools: The tools that can be called by name. Ids of the kinds that they return must be owned.
        earlier: What the session's earlier sagas did.

    Attributes:
        verdicts: All verdicts, in order.
        seen: What the session has read so far; ``session_state`` adds what this saga spent.
        simulated: In a dry run, the calls that count as made; otherwise None.
        follows_values: Whether ``seen`` keeps what was read; only tools with sensitive arguments need that.
    """

    def __init__(self, saga: Executor, policy: Policy, tools: Mapping[str, AnyTool], earlier: SessionState) -> None:
        self.saga, self.policy, self.seen = saga, policy, earlier
        if policy.four_eyes:
            saga.require_four_eyes()
        self.approvals = Approvals(saga.options.approver)
        self.spending = Spending(policy.limits, earlier.spent)
        self.verdicts: list[Verdict] = []
        self.simulated: list[Call] | None = None
        self.follows_values = any(tool.trust.sensitive is not None for tool in tools.values())
        self._tools = tools
        self._admitting = asyncio.Lock()
        self._open: list[OpenCall] = []
        self._day = Reservations(saga, policy.limits.day, self.spending)

    def report(self) -> SagaReport:
        """The saga's ledger, with the calls that wait for a person."""
        return self.saga.report().model_copy(update={"approvals": self.approvals.pending})

    def session_state(self) -> SessionState:
        """The state for the session's next saga."""
        return self.seen.merged(SessionState(spent=tuple(self.spending.expenses())))

    def for_dry_run(self) -> Self:
        """Return a copy of the guard that accepts simulated results. What the copy reads stays out of this one."""
        guard = copy(self)
        guard.simulated = [*(self.simulated or ())]
        return guard

    def follow_release(self, policy: Policy, new_names: Mapping[str, str]) -> None:
        """Keep the saga's rules in force for a later release of its tools.

        Args:
            policy: That release's. It has the rules for the tools that it has added.
            new_names: The names of the tools that it has renamed, by their former names.
        """
        self.policy = self.policy.renamed(new_names).extended(policy)
        self.spending.follow_release(self.policy.limits, new_names)

    def check_policy(self) -> None:
        """Raise ``SagaFailed`` if the policy has a rule for an unknown tool."""
        if unknown := self.policy.ruled_tools - self._tools.keys():
            message = f"the policy has a rule for the unknown tool {min(unknown)!r}: correct its name"
            raise SagaFailed(Cause(kind=CauseKind.INVALID, message=message))

    async def prepare(self, tool: AnyTool | str, args: BaseModel | JsonObject, caller: Caller) -> Call:
        """Check a call's tool, arguments and ownership, and get its price if needed. Raises ``PolicyRefused``."""
        given = args.model_dump(mode="json", by_alias=True) if isinstance(args, BaseModel) else args
        with self.recording_refusal(tool, given, caller):
            allowed = self._allowed_tool(tool)
            if isinstance(args, dict) or not isinstance(args, allowed.args):
                args = parse_arguments(allowed.args, given, dry_run=self.simulated is not None)
            call = Call(allowed, stored_arguments(args), caller)
            if self.policy.check_ownership:
                self._check_ownership(call)
                await check_owner(call, self.saga, self.seen.owned, dry_run=self.simulated is not None)
            call = await self._with_action(call)
            if call.repeated:
                return call
            call = await self._priced(call)
            is_shown = self.simulated is not None or self._approval_rule(call)
            return await self._with_current(call) if call.tool.reads_first and is_shown else call

    def judge(self, call: Call) -> str | None:
        """Return the rule by which a prepared call needs an approval, if any. Raises ``PolicyRefused``."""
        if call.repeated:
            return None
        with self.recording_refusal(call.tool, call.args, call.caller):
            self._check_paid(call)
            self.spending.check(call)
            if call.tool.effect is Effect.IRREVERSIBLE and not call.tool.outbox:
                self._check_complete(call.tool.name)
        return self._approval_rule(call)

    def _check_complete(self, irreversible: str | None = None) -> None:
        """Raise ``PolicyRefused`` if a commit, or a call of this irreversible tool, would make half a task final."""
        made = {tool for group in self.policy.all_or_none for tool in group if self.spending.steps(tool)}
        planned = {call.tool.name for call in self.simulated or ()}
        check_complete(self.policy, {*made, *planned, *self.spending.carried.tools}, irreversible)

    def admit(self, call: Call, *, ask: str | None = None, consent: Consent | None = None) -> Admitted:
        """Judge a prepared call, and register it as a step.

        Args:
            call: The call.
            ask: A rule of the entry point's own by which the call needs an approval.
            consent: The answer, given in advance, in case it needs an approval.

        Raises:
            PolicyRefused: The call may not run.
            SagaFailed: The saga takes no further steps.
        """
        judged = self.judge(call)
        asks = ask or judged
        # The audit log shows where the policy has lifted the approval that a tool declares.
        lifted = call.tool.name in self.policy.approvals and approval_rule(call.tool, Policy(), None, tainted=False)
        rule = asks or ("once_per" if call.repeated else "approval.lifted" if lifted else "allowlist")
        reservation = self._day.reservation_for(call)
        step = self.saga.register(
            call.tool,
            call.args,
            agent=call.caller.agent,
            rule=rule,
            needs_approval=asks is not None,
            action=call.action,
        )
        step.repeated = call.repeated
        self.spending.add(call, step)
        if reservation is not None:
            self._day.assign(reservation, step)
        self._add_verdict(call.tool.name, call.args, call.caller, "needs_approval" if asks else "allowed", rule)
        return Admitted(call, step, awaits_approval=asks is not None, consent=consent, reservation=reservation)

    async def clear(self, admitted: Admitted, *, withdrawn: Callable[[], bool] = lambda: False) -> None:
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
                admitted.consent = admitted.consent or await self._ask(admitted, withdrawn)
                self._apply_consent(admitted, admitted.consent)
            if admitted.reservation is not None:
                await self._day.take(admitted.reservation)

    async def call(
        self, admit: Callable[[], Awaitable[Admitted]], withdrawn: Callable[[], bool] = lambda: False
    ) -> BaseModel:
        """Admit and run a call that may overlap with others; admission is in order of arrival. Raises as ``run``."""
        own, admitted = OpenCall(earlier=[*self._open]), None
        for other in self._open:
            other.later.append(own)
        self._open.append(own)
        try:
            async with self._admitting:
                admitted = await admit()
            own.step = admitted.step
            await self.clear(admitted, withdrawn=withdrawn)
            if own.step.irreversible and not await own.others_succeed():
                admitted.refuse(PARALLEL_FAILED)
            return await self.run(admitted, withdrawn)
        except Deferred:
            own.deferred = True
            raise
        finally:
            own.ended = True
            self._open.remove(own)
            if admitted and admitted.step.is_waiting:
                admitted.refuse("not run, because its caller stopped waiting")

    async def run(self, admitted: Admitted, withdrawn: Callable[[], bool] = lambda: False) -> BaseModel:
        """Wait for a step's approval, daily limit and predecessors, then make its call and return the result.

        Raises:
            ToolRefused: It had no effect.
            ToolUnavailable: A call that is allowed to fail could not be made.
            SagaFailed: The saga can only be rolled back now.
        """
        await self.clear(admitted)
        step, payments = admitted.step, self._payments(admitted.call)
        if any(payment.outcome is None for payment in payments):
            # A payment that runs in parallel may still be refused.
            await workflow.wait_condition(
                lambda: all(payment.outcome or payment.queued for payment in payments if payment.no < step.no)
            )
        # Undos run in reverse order of the steps' numbers, so effects must start in that order.
        ahead = [other for other in self.saga.steps[: step.no - 1] if other.is_waiting and other.tool.undo]
        if ahead and step.tool.effect is not Effect.READ:
            await workflow.wait_condition(lambda: withdrawn() or not any(other.is_waiting for other in ahead))
            if step.irreversible and any(other.outcome is Outcome.REFUSED for other in ahead):
                admitted.refuse(PARALLEL_FAILED)
        await self.saga.wait_for_undos()
        if withdrawn():
            admitted.refuse("cancelled by the client")
        with self._refusing_step(admitted):
            self._check_paid(admitted.call, done=True)
        self.saga.launch(step)
        try:
            return await self.saga.finish(step)
        finally:
            # Also without a result: the text of a refusal comes from the provider, too.
            self.remember(admitted.call, step.result)

    async def commit(self) -> None:
        """Commit, without the unused share of the daily limit. Raises ``SagaFailed`` or ``PolicyRefused``."""
        self._check_complete()
        await self._day.release_unused()
        await self.saga.commit()

    def is_complete(self) -> bool:
        """Whether ``all_or_none`` allows the calls so far to become final."""
        try:
            self._check_complete()
        except PolicyRefused:
            return False
        return True

    def remember(self, call: Call, result: JsonValue) -> None:
        """Note that the session has read a result: it may use its ids, and may be tainted by its text."""
        tool, seen = call.tool, self.seen
        read = passages_of(tool, call.args, result, seen.passages, tainted=seen.tainted) if self.follows_values else ()
        self.seen = seen.merged(
            SessionState(
                tainted=tool.trust.untrusted_output, owned=tuple(owned_ids(tool, result)), passages=tuple(read)
            )
        )

    def simulate(self, call: Call, step_no: int) -> JsonValue:
        """Count a dry run's call as made, and return a made-up result for it."""
        result = simulated_result(call.tool.result, step_no)
        self.simulated = [*(self.simulated or ()), call]
        self.remember(call, result)
        return result

    @contextmanager
    def recording_refusal(
        self, tool: AnyTool | str, args: JsonValue, caller: Caller, step_no: int | None = None
    ) -> Generator[None]:
        """Record a ``PolicyRefused`` that the body raises as the verdict on a call, and raise it again."""
        try:
            yield
        except PolicyRefused as refusal:
            name = tool if isinstance(tool, str) else tool.name
            verdict = self._add_verdict(name, args, caller, "refused", refusal.rule, reason=str(refusal))
            # A name that a model made up may contain personal data.
            made_up = isinstance(tool, str) and name not in self._tools
            self.saga.journal.record_verdict(
                "" if made_up else name, verdict.args, rule=refusal.rule, verdict="refused", step_no=step_no
            )
            raise

    @contextmanager
    def _refusing_step(self, admitted: Admitted) -> Generator[None]:
        call = admitted.call
        try:
            with self.recording_refusal(call.tool, call.args, call.caller, admitted.step.no):
                yield
        except PolicyRefused as refusal:
            admitted.refuse(str(refusal))
            raise

    def _add_verdict(
        self, tool: str, args: JsonValue, caller: Caller, decided: Ruling, rule: str, *, reason: str = ""
    ) -> Verdict:
        verdict = Verdict(
            agent=caller.agent, tool=tool[:_MAX_NAME], args=digest(args), verdict=decided, rule=rule, reason=reason
        )
        self.verdicts.append(verdict)
        return verdict

    def _allowed_tool(self, tool: AnyTool | str) -> AnyTool:
        name, known = (tool, self._tools.get(tool)) if isinstance(tool, str) else (tool.name, tool)
        if known is None:
            raise PolicyRefused("allowlist", f"unknown tool {name[:_MAX_NAME]!r}")
        if self.policy.tools is not None and name not in self.policy.tools:
            raise PolicyRefused("allowlist", f"{name} is not among the tools that the policy allows")
        self.saga.check_served(known)
        return known

    def _check_ownership(self, call: Call) -> None:
        # A graph's process says which ids to check, whichever tools are registered with its worker.
        returning = () if call.tool.dynamic else self._tools.values()
        if foreign := foreign_id(call.tool, call.args, self.seen.owned, returning):
            reason = f"{foreign} was not returned by a tool in this session: use an id that a tool returned here"
            if call.tool.dynamic:
                reason = for_developer(reason, "if users may name it, declare Trust(owns=...) for it")
            elif not call.caller.agent:
                reason = for_developer(reason, "trusted code can set Policy(check_ownership=False)")
            raise PolicyRefused("ownership", reason)

    def _approval_rule(self, call: Call) -> str | None:
        tainted = self.seen.taints(call.tool, call.args, self.policy)
        return approval_rule(call.tool, self.policy, call.price, tainted=tainted)

    async def _with_action(self, call: Call) -> Call:
        """Look up a call's ``once_per`` action early, since a repeat needs no approval or budget. Its step rechecks."""
        if not call.tool.once_per or self.simulated is not None:
            return call
        try:
            earlier = await find_earlier(call.tool, call.args, self.saga.principal.tenant, self.saga.steps)
        except ToolRefused as error:
            self.saga.check_open()
            raise PolicyRefused("once_per", str(error)) from error
        return replace(call, action=earlier.name, repeated=earlier.state == "done")

    async def _priced(self, call: Call) -> Call:
        # Without a price, a rule by amount asks too. Whoever is asked sees the price.
        if not self._approval_rule(call) and not self.spending.needs_price(call):
            return call
        try:
            return replace(call, price=await call_price(call.tool, call.args))
        except ToolRefused as error:
            self.saga.check_open()
            if self.simulated is not None and is_simulated(call.args):
                # The price depends on the result of a call that was not made.
                return call
            raise PolicyRefused("price", str(error)) from error

    async def _with_current(self, call: Call) -> Call:
        """Add the values that the call would replace. If they can't be read, its step says so later."""
        if is_simulated(call.args):
            return call
        context = StepContext(
            saga_id=self.saga.id, step_no=len(self.saga.steps) + 1, key="", principal=self.saga.principal
        )
        try:
            snapshot = await call_read(Step(call.tool, context, call.args))
        except ToolRefused:
            self.saga.check_open()
            return call
        return replace(call, current=shown_fields(snapshot.before or {}))

    def _payments(self, call: Call) -> list[Step]:
        """The steps that pay for a call, or may still do so."""
        steps = self.spending.steps(call.tool.paid_by) if call.tool.paid_by else []
        return [step for step in steps if _pays(step, call) and step.compensation is Compensation.NONE]

    def _check_paid(self, call: Call, *, done: bool = False) -> None:
        tool = call.tool
        if tool.paid_by is None or call.repeated:
            return
        if (tool.paid_by, purchase_of(tool, call.args)) in self.spending.carried.calls:
            return
        paid = any(step.outcome is Outcome.DONE or not done for step in self._payments(call))
        if not paid and not any(_pays(planned, call) for planned in self.simulated or ()):
            raise PolicyRefused("unpaid", f"{tool.name} needs {tool.paid_by} for the same {tool.purchase} first")

    async def _ask(self, admitted: Admitted, withdrawn: Callable[[], bool]) -> Consent:
        step, user = admitted.step, self.saga.principal.user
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
        return closed.consent

    def _apply_consent(self, admitted: Admitted, consent: Consent) -> None:
        step, granted = admitted.step, consent.answer in {"granted", "waived"}
        self.saga.journal.record_approval(step, granted=granted, by=consent.by, reason=consent.reason)
        self.saga.check_open()
        if not granted:
            answer = "expired" if consent.answer == "expired" else f"was {consent.answer}"
            why = f": {consent.reason}" if consent.reason else ""
            raise PolicyRefused(step.call.rule, f"the approval {answer}{why}")
        # In the call's input as well, from which a recovery rebuilds the audit entries.
        step.call = step.call.model_copy(update={"rule": f"{step.call.rule}.{consent.answer}"})
        admitted.awaits_approval = False


def _pays(payment: Step | Call, call: Call) -> bool:
    same_purchase = purchase_of(payment.tool, payment.args) == purchase_of(call.tool, call.args)
    return payment.tool.name == call.tool.paid_by and same_purchase


# Calls that a caller makes concurrently. An irreversible one runs only if the others succeed.
#
# The executor knows only the steps that run. Here a call counts from its arrival, also while it waits for its price or
# its approval.


class Deferred(ToolRefused):
    """A call will be sent again after its approval. It has not failed, so an irreversible one may come first."""


@dataclass(eq=False)
class OpenCall:
    """A call, with those that were open when it arrived, and those that arrived while it was open."""

    earlier: list["OpenCall"]
    later: list["OpenCall"] = field(default_factory=list)
    step: Step | None = None
    ended: bool = False
    deferred: bool = False

    async def others_succeed(self) -> bool:
        """Wait for the overlapping calls, and return whether all of them succeeded or were queued."""
        await workflow.wait_condition(lambda: all(call.ended for call in self._awaited()))
        return all(call.step and (call.step.queued or call.step.outcome is Outcome.DONE) for call in self._awaited())

    def _awaited(self) -> list["OpenCall"]:
        """Return the overlapping calls to wait for, leaving out those that wait for this one.

        These are later irreversible calls, and all calls from the first one that an irreversible call pays for.
        """
        pivots = {call: call.step.tool.name for call in (self, *self.later) if call.step and call.step.irreversible}
        independent = takewhile(lambda call: not call.step or call.step.tool.paid_by not in pivots.values(), self.later)
        return [call for call in (*self.earlier, *(c for c in independent if c not in pivots)) if not call.deferred]
