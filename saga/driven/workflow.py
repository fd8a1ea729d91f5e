"""``DrivenSaga``: a transaction that takes its calls as updates, and ends by itself if its client is gone."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from pydantic import JsonValue
from temporalio import workflow

from countermand.saga.driven.messages import CallRequest, Ended, EndRequest, OpenTransaction, Reply
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.step import Step
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.model.errors import SagaFailed, SagaRolledBack, ToolError, ToolRefused
from countermand.saga.model.pending import Queued
from countermand.saga.model.reports import Cause, CauseKind, SagaState
from countermand.saga.model.serving import served_tools
from countermand.saga.model.tool import AnyTool, Tool
from countermand.saga.model.types import Effect, Frozen, JsonObject, Outcome, StepContext
from countermand.saga.policy.calls import Admitted, Call, Caller, Consent
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.session import SessionState
from countermand.saga.transaction import commit_or_roll_back

HAS_ENDED = "the transaction has ended"


@workflow.defn(name="DrivenSaga")
class DrivenSaga:
    """Commits only when the client says so. If the client is silent, gone or cancelled, everything is undone."""

    @workflow.init
    def __init__(self, start: OpenTransaction) -> None:
        self._start = start
        self._saga = Executor(start.options, principal=start.principal, session=start.session)
        self._guard = Guard(self._saga, start.policy, self._tools(), start.earlier)
        self._caller = Caller(start.agent)
        self._end: EndRequest | None = None
        self._gone = ""
        self._ended: asyncio.Future[Ended] = asyncio.get_running_loop().create_future()
        self._steps: dict[str, Step] = {}
        self._cancelled: set[str] = set()
        self._requests_running = 0
        self._lease = start.lease
        self._renewed = workflow.now()

    @workflow.run
    async def run(self, start: OpenTransaction) -> Ended:
        """Keep the transaction open until the client ends it, or is gone."""
        with suppress(SagaRolledBack):
            async with commit_or_roll_back(self._guard):
                await self._wait_for_end()
                self._saga.check_open()
                if self._end is None and start.hold is not None:
                    await self._ask_operator(start.hold)
                if self._end is None:
                    raise SagaFailed(Cause(kind=CauseKind.NOT_COMMITTED, message=self._gone))
                if not self._end.commit:
                    reason = self._end.reason or "the client rolled it back"
                    raise SagaFailed(Cause(kind=self._end.kind, message=reason))
        await uninterrupted(asyncio.create_task(self._answer_requests()))
        return self._ended.result()

    @workflow.update(name="countermand.call")
    async def call(self, request: CallRequest) -> Reply:
        """Run one tool call as a step."""
        reply = await self._answer(request)
        if (
            self._start.single
            and reply.result is not None
            and (step := self._steps.get(request.id))
            and step.tool.outbox
        ):
            # A call that was queued has been made by now.
            return reply.model_copy(update={"result": step.result})
        return reply

    @workflow.update(name="countermand.undo_to")
    async def undo_to(self, step_no: int) -> Reply:
        """Undo all steps after one, and keep the transaction open."""
        return await self._serve(lambda: self._saga.undo_to(step_no))

    @workflow.update(name="countermand.end")
    async def end(self, request: EndRequest) -> Ended:
        """Commit the transaction or roll it back. Ending it again returns the same report."""
        self._end = self._end or request
        return await asyncio.shield(self._ended)

    @workflow.signal(name="countermand.cancel_call")
    def cancel_call(self, request_id: str) -> None:
        """Stop one call and undo it; the transaction stays open."""
        self._cancelled.add(request_id)
        step = self._steps.get(request_id)
        if step is not None and step.task is not None and not step.irreversible:
            # This way the executor undoes only this step, and not the whole saga.
            step.tool = replace(step.tool, on_failure="continue")
            step.withdrawn = True
            step.task.cancel()

    @workflow.signal(name="countermand.renew")
    def renew(self) -> None:
        """Renew the lease, as every request does."""
        self._renewed = workflow.now()

    @workflow.signal(name="countermand.disconnected")
    def disconnected(self) -> None:
        """The client is gone."""
        self._gone = "the client disconnected"

    def _tools(self) -> Mapping[str, AnyTool]:
        """The tools that requests can name."""
        return served_tools()

    async def _answer(self, request: CallRequest) -> Reply:
        return await self._serve(lambda: self._run(request))

    async def _prepare(self, request: CallRequest) -> Call:
        self._guard.check_policy()
        return await self._guard.prepare(request.tool, request.args, self._caller)

    async def _run(self, request: CallRequest) -> JsonObject | None:
        await self._guard.call(lambda: self._admit(request), lambda: self._is_over() or request.id in self._cancelled)
        return result_of(self._steps[request.id])

    async def _admit(self, request: CallRequest) -> Admitted:
        consent = None
        if request.approved is not None and not (request.approved and self._start.policy.four_eyes):
            consent = Consent("granted" if request.approved else "refused", by="user")
        call = await self._prepare(request)
        # A user's refusal also stops a call that needs no approval.
        ask = (self._guard.judge(call) or "user") if request.approved is False else None
        admitted = self._guard.admit(call, ask=ask, consent=consent)
        step = self._steps[request.id] = admitted.step
        step.call = step.call.model_copy(update={"request": request.id})
        return admitted

    async def _serve(self, work: Callable[[], Awaitable[JsonObject | None]]) -> Reply:
        """Serve a request; the lease does not run out meanwhile."""
        if self._is_over():
            return Reply(error=HAS_ENDED, ended=await asyncio.shield(self._ended))
        result, problem = None, ""
        self._requests_running += 1
        try:
            result = await work()
        except (ToolError, SagaFailed) as error:
            problem = str(error)
        finally:
            self._requests_running -= 1
        self.renew()
        if self._start.single:
            self._end = self._end or EndRequest(commit=True)
        ended = await asyncio.shield(self._ended) if self._saga.stopping or self._end else None
        if ended is not None and ended.report.state is not SagaState.COMMITTED:
            # The call may have succeeded, but it was undone with the others.
            return Reply(error=problem or HAS_ENDED, ended=ended)
        read = SessionState(tainted=self._guard.seen.tainted, passages=self._guard.seen.passages)
        return Reply(result=result, error=problem, read=read, ended=ended)

    def _is_over(self) -> bool:
        return self._saga.stopping or self._end is not None or bool(self._gone)

    async def _wait_for_end(self) -> None:
        while not self._is_over():
            lease = self._lease
            left = lease if self._requests_running else self._renewed + lease - workflow.now()
            if left <= timedelta():
                self._gone = f"the client was silent for {lease.total_seconds():g} s"
                return
            with suppress(TimeoutError):
                await workflow.wait_condition(lambda lease=lease: self._is_over() or self._lease != lease, timeout=left)

    async def _ask_operator(self, hold: timedelta) -> None:
        """Ask whether to keep what a client left behind."""
        done: list[JsonValue] = [f"{step.no}: {step.tool.name}" for step in self._saga.steps if step.may_be_in_effect]
        if not done:
            return
        question = self._guard.admit(Call(_KEEP, {"steps": done}, Caller()), ask="hold")
        with suppress(ToolRefused):
            await self._guard.clear(question, withdrawn=lambda: self._end is not None, within=hold)
            question.refuse("decided by an operator")
            self._end = self._end or EndRequest(commit=True)

    async def _answer_requests(self) -> None:
        await workflow.wait_condition(lambda: not self._requests_running)
        self._ended.set_result(Ended(report=self._saga.report(), session=self._guard.session_state()))
        await workflow.wait_condition(workflow.all_handlers_finished)


def result_of(step: Step) -> JsonObject | None:
    """What a client gets for a call; None unless it is done or queued."""
    if step.tool.outbox and (step.queued or step.outcome is Outcome.DONE):
        return Queued().model_dump()
    return step.result if step.outcome is Outcome.DONE else None


async def _never_called(_call: StepContext, _args: Frozen) -> Frozen:
    raise ToolRefused("it only stands for an operator's decision")


_KEEP = Tool(
    name="keep_transaction",
    description="",
    effect=Effect.READ,
    args=Frozen,
    result=Frozen,
    forward=_never_called,
    dynamic=True,
)
