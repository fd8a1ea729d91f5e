"""``GatewaySaga``: the open transaction of one MCP client. It takes calls as updates, and ends by itself."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import datetime, timedelta

from pydantic import Field, JsonValue
from temporalio import workflow

from countermand.saga.execution.executor import Saga
from countermand.saga.execution.step import Step
from countermand.saga.model.errors import SagaFailed, SagaRolledBack, ToolRefused, ToolUnavailable
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import (
    Cause,
    CauseKind,
    Compensation,
    Effect,
    Frozen,
    JsonObject,
    Money,
    Outcome,
    SagaOptions,
    SagaReport,
    StepContext,
)
from countermand.saga.policy.approvals import ApprovalStatus
from countermand.saga.transaction import transaction
from countermand.servers.gateway.expressions import Unresolved, fill
from countermand.servers.gateway.rules import ToolRule
from countermand.servers.gateway.steps import Answer, CallArgs, as_step

KEEP = "keep_transaction"
"""The call that an operator approves to commit a held transaction."""


class OpenTransaction(Frozen):
    """How a transaction runs. All durations are in seconds."""

    idle: float
    hold: float | None = Field(description="How long it is held when its client is gone; None: it is rolled back.")
    approve_within: float
    client: str | None = Field(default=None, description="The name of the client's program, for the audit log.")
    single: bool = Field(default=False, description="Whether it ends with its first call.")
    options: SagaOptions = SagaOptions()


class CallRequest(Frozen):
    """A call of the client; ``approved`` if the person at the client has approved it."""

    id: str
    rule: ToolRule
    arguments: JsonObject
    approved: bool = False


class CallReply(Frozen):
    """The result of a call, or why there is none; ``report`` if the transaction has ended."""

    answer: Answer | None = None
    step: int | None = None
    error: str = ""
    report: SagaReport | None = None


class EndRequest(Frozen):
    """How the client ends its transaction."""

    commit: bool
    reason: str = ""


class UndoRequest(Frozen):
    """The last step that is kept; 0 keeps none."""

    step: int = Field(ge=0)


@workflow.defn(name="GatewaySaga")
class GatewaySaga:
    """Commits only when the client says so. If the client is silent, gone or cancelled, everything is undone."""

    @workflow.init
    def __init__(self, start: OpenTransaction) -> None:
        self._start = start
        self._saga: Saga | None = None
        self._end: EndRequest | None = None
        self._report: asyncio.Future[SagaReport] = asyncio.get_running_loop().create_future()
        self._running: dict[str, Step | None] = {}
        self._cancelled: set[str] = set()
        self._prices: dict[int, Money] = {}
        self._last_call: datetime = workflow.now()
        self._disconnected = False
        self._called = False

    @workflow.run
    async def run(self, start: OpenTransaction) -> SagaReport:
        """Keep the transaction open until the client ends it, or is gone. Always returns the report."""
        try:
            async with transaction(start.options) as saga:
                self._saga = saga
                if not await self._commits(saga):
                    raise SagaFailed(self._abort_cause())
            report = saga.report()
        except SagaRolledBack as error:
            report = error.report
        self._report.set_result(report)
        await workflow.wait_condition(workflow.all_handlers_finished)
        return report

    @workflow.update(name="countermand.call")
    async def call(self, request: CallRequest) -> CallReply:
        """Run one tool call as a step."""
        async with self._busy(request.id) as saga:
            if saga is None:
                return CallReply(error="the transaction has ended", report=await self._ended())
            reply = await self._run(saga, request)
        self._called = True
        if saga.stopping or self._start.single:
            return reply.model_copy(update={"report": await self._ended()})
        return reply

    @workflow.update(name="countermand.undo_to")
    async def undo_to(self, request: UndoRequest) -> CallReply:
        """Undo all steps after one, and keep the transaction open."""
        async with self._busy("undo_to") as saga:
            if saga is None:
                return CallReply(error="the transaction has ended", report=await self._ended())
            try:
                await saga.undo_to(request.step)
            except ToolRefused as error:
                return CallReply(error=str(error))
            except SagaFailed as error:
                return CallReply(error=str(error), report=await self._ended())
        return CallReply()

    @workflow.update(name="countermand.end")
    async def end(self, request: EndRequest) -> SagaReport:
        """Commit the transaction or roll it back. Ending it again returns the same report."""
        self._end = self._end or request
        return await self._ended()

    @workflow.signal(name="countermand.cancel_call")
    def cancel_call(self, request_id: str) -> None:
        """Stop one call and undo it; the transaction stays open."""
        self._cancelled.add(request_id)
        step = self._running.get(request_id)
        if step is not None and step.task is not None and not step.irreversible:
            # This way the executor undoes only this step, and not the whole saga.
            step.tool = replace(step.tool, on_failure="continue")
            step.task.cancel()

    @workflow.signal(name="countermand.disconnected")
    def disconnected(self) -> None:
        """The client is gone."""
        self._disconnected = True

    async def _ended(self) -> SagaReport:
        """Wait until everything is committed or undone."""
        return await asyncio.shield(self._report)

    async def _commits(self, saga: Saga) -> bool:
        """Wait for the end of the transaction; whether it is to be committed. A saga that failed can't be."""
        idle = timedelta(seconds=self._start.idle)

        def over() -> bool:
            done = self._start.single and self._called
            return saga.stopping or self._end is not None or done or self._disconnected

        while not over():
            silent = workflow.now() - self._last_call
            if silent >= idle and not self._running:
                break
            try:
                await workflow.wait_condition(over, timeout=max(idle - silent, timedelta(seconds=1)))
            except TimeoutError:
                continue
        if saga.stopping or (self._start.single and self._called):
            return True
        if self._end is not None:
            return self._end.commit
        return self._start.hold is not None and await self._held(saga, timedelta(seconds=self._start.hold))

    async def _held(self, saga: Saga, hold: timedelta) -> bool:
        """Ask an operator whether to keep what a client left behind."""
        done: list[JsonValue] = [f"{step.no}: {step.tool.name}" for step in saga.steps if step.may_be_in_effect]
        if not done:
            return False
        step = saga.register(_KEEP, CallArgs(arguments={"steps": done}), rule="gateway.hold", needs_approval=True)
        decision = await saga.approvals.request(
            step,
            rule="gateway.hold",
            cost=None,
            expires_in=hold,
            stopped=lambda: saga.stopping or self._end is not None,
        )
        granted = decision.answer is ApprovalStatus.GRANTED
        by = f"operator:{decision.by}" if decision.by else "guard"
        saga.journal.record_approval(step, granted=granted, by=by, reason=decision.reason)
        step.refuse("decided by an operator")
        return granted or (self._end is not None and self._end.commit)

    def _abort_cause(self) -> Cause:
        if self._end is not None:
            return Cause(kind=CauseKind.ABORTED, message=self._end.reason or "the client rolled it back")
        if self._disconnected:
            return Cause(kind=CauseKind.NOT_COMMITTED, message="the client disconnected")
        return Cause(kind=CauseKind.NOT_COMMITTED, message=f"the client was silent for {self._start.idle:g} s")

    @asynccontextmanager
    async def _busy(self, request_id: str) -> AsyncGenerator[Saga | None]:
        """Count a request as activity of the client; yields None if the transaction takes no more of them."""
        await workflow.wait_condition(lambda: self._saga is not None)
        self._running[request_id] = None
        try:
            closed = self._end is not None or self._report.done() or self._disconnected
            yield None if closed or (self._start.single and self._called) else self._saga
        finally:
            del self._running[request_id]
            self._last_call = workflow.now()

    async def _run(self, saga: Saga, request: CallRequest) -> CallReply:
        step: Step | None = None
        try:
            step = await self._admitted(saga, request)
            self._running[request.id] = step
            saga.launch(step)
            await saga.finish(step)
            return CallReply(answer=Answer.model_validate(step.result), step=step.no)
        except (ToolRefused, ToolUnavailable, SagaFailed) as error:
            return CallReply(error=str(error), step=step.no if step else None)

    async def _admitted(self, saga: Saga, request: CallRequest) -> Step:
        """Register a call as a step, after its limits, what its undo needs, and its approval.

        Raises:
            ToolRefused: It may not run.
            SagaFailed: The saga takes no more steps.
        """
        rule = request.rule
        price = rule.price_of(request.arguments)
        self._check_limit(saga, rule, price)
        before = await self._read_before(saga, request)
        reason = rule.approval_rule(price)
        args = CallArgs(arguments=request.arguments, before=before)
        step = saga.register(
            as_step(rule), args, agent=self._start.client, rule=reason or "gateway", needs_approval=reason is not None
        )
        # Progress finds the client's request by this.
        step.call = step.call.model_copy(update={"session": request.id})
        if price is not None:
            self._prices[step.no] = price
        if reason is not None:
            await self._approve(saga, request, step, reason, price)
        if request.id in self._cancelled:
            step.refuse("cancelled by the client")
            raise ToolRefused("not run: cancelled by the client")
        return step

    async def _read_before(self, saga: Saga, request: CallRequest) -> Answer | None:
        """Read what the call will change, so that its undo can restore it."""
        rule = request.rule
        if rule.before is None:
            return None
        try:
            arguments = fill(rule.before.args, {"args": request.arguments})
        except Unresolved as error:
            raise ToolRefused(f"not run: what it changes can't be read first: {error}") from error
        reader = as_step(rule.reader(rule.before))
        read = await saga.run(reader, CallArgs.model_validate({"arguments": arguments}), agent=self._start.client)
        if read.is_error:
            raise ToolRefused(f"not run: it could not be undone, because {rule.before.tool} returned: {read.text}")
        return read

    def _check_limit(self, saga: Saga, rule: ToolRule, price: Money | None) -> None:
        steps = [step for step in saga.steps if step.tool.name == rule.name and _counts(step)]
        limit = rule.limit
        if limit.count is not None and len(steps) >= limit.count:
            raise ToolRefused(f"not run: {rule.do} may be called {limit.count} times in a transaction")
        if limit.money is None or price is None:
            return
        if price.currency != limit.money.currency:
            raise ToolRefused(f"not run: its price of {price} can't be compared with the limit of {limit.money}")
        spent = sum(self._prices[step.no].amount for step in steps if step.no in self._prices)
        if spent + price.amount > limit.money.amount:
            left = Money(amount=max(0, limit.money.amount - spent), currency=price.currency)
            raise ToolRefused(f"not run: it costs {price}, but the limit for a transaction leaves {left}")

    async def _approve(self, saga: Saga, request: CallRequest, step: Step, rule: str, price: Money | None) -> None:
        if request.approved:
            saga.journal.record_approval(step, granted=True, by="customer", reason="")
            return
        decision = await saga.approvals.request(
            step,
            rule=rule,
            cost=price,
            expires_in=timedelta(seconds=self._start.approve_within),
            stopped=lambda: saga.stopping or self._end is not None or request.id in self._cancelled,
        )
        granted = decision.answer is ApprovalStatus.GRANTED
        by = f"operator:{decision.by}" if decision.by else "guard"
        saga.journal.record_approval(step, granted=granted, by=by, reason=decision.reason)
        if not granted:
            why = f"not run: the approval was {decision.answer}" + (f": {decision.reason}" if decision.reason else "")
            step.refuse(why)
            raise ToolRefused(why)


def _counts(step: Step) -> bool:
    undone = step.compensation in {Compensation.DONE, Compensation.NOOP}
    return step.outcome is not Outcome.REFUSED and not undone


async def _never_called(_call: StepContext, _args: CallArgs) -> Answer:
    raise ToolRefused("it only stands for an operator's decision")


_KEEP = Tool(name=KEEP, description=KEEP, effect=Effect.READ, args=CallArgs, result=Answer, forward=_never_called)
