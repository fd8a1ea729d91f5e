"""``DrivenSaga``: a transaction that takes its calls as updates, and ends by itself if its client is gone."""

import asyncio
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.driven.messages import CallRequest, Ended, EndRequest, OpenTransaction, Reply
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.slim_steps import repeated_steps
from countermand.saga.execution.step import Step
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.model.errors import SagaFailed, SagaRolledBack, ToolError
from countermand.saga.model.pending import Queued
from countermand.saga.model.reports import Cause, CauseKind, SagaState
from countermand.saga.model.serving import served_tools
from countermand.saga.model.types import JsonObject, Outcome
from countermand.saga.policy.calls import Admitted
from countermand.saga.policy.dry_run import DryRun
from countermand.saga.policy.guard import Guard
from countermand.saga.transaction import commit_or_roll_back

HAS_ENDED = "the transaction has ended"


class DrivenSaga(ABC):
    """Commits only when the client says so. If the client is silent, gone or cancelled, everything is undone."""

    def __init__(self, start: OpenTransaction) -> None:
        self._start = start
        self._saga = Executor(start.options, principal=start.principal, session=start.session)
        self._guard = Guard(self._saga, start.policy, served_tools(), start.earlier)
        self._dry_run = DryRun() if start.dry_run else None
        self._guard = self._guard.for_dry_run() if start.dry_run else self._guard
        self._end: EndRequest | None = None
        self._gone, self._client = "", 0
        self._ended: asyncio.Future[Ended] = asyncio.get_running_loop().create_future()
        self._steps: dict[str, Step] = {}
        self._cancelled: set[str] = set()
        self._requests_running = 0
        self._lease = start.lease
        self._renewed = workflow.now()

    async def _keep_open(self) -> Ended:
        """Keep the transaction open until the client ends it, or is gone."""
        with suppress(SagaRolledBack):
            async with commit_or_roll_back(self._guard):
                await self._wait_for_end()
                self._saga.check_open()
                if self._end is None:
                    raise SagaFailed(Cause(kind=CauseKind.NOT_COMMITTED, message=self._gone))
                if not self._end.commit:
                    reason = self._end.reason or "the client rolled it back"
                    raise SagaFailed(Cause(kind=self._end.kind, message=reason))
                self._saga.note_answer(self._end.answer)
        await uninterrupted(asyncio.create_task(self._answer_requests()))
        return self._ended.result()

    @workflow.update(name="countermand.call")
    async def call(self, request: CallRequest) -> Reply:
        """Run one tool call as a step."""
        return await self._answer(request)

    @call.validator
    def _check_call(self, request: CallRequest) -> None:
        self._check_client(request.client)

    @workflow.update(name="countermand.end")
    async def end(self, request: EndRequest) -> Ended:
        """Commit the transaction or roll it back. Ending it again returns the same report."""
        self._end = self._end or request
        return await asyncio.shield(self._ended)

    @end.validator
    def _check_end(self, request: EndRequest) -> None:
        self._check_client(request.client)

    def _check_client(self, number: int) -> None:
        """A client that was given up may still be running, and its model may have chosen other calls."""
        if number != self._client:
            raise ApplicationError("another worker has taken this run over")

    @workflow.signal(name="countermand.cancel_call")
    def cancel_call(self, request_id: str) -> None:
        """Stop one call and undo it; the transaction stays open."""
        self._cancelled.add(request_id)
        step = self._steps.get(request_id)
        is_its_own = step is not None and step.call.request == request_id and not step.orphaned
        if step is not None and is_its_own and step.task is not None and not step.irreversible:
            # This way the executor undoes only this step, and not the whole saga.
            step.tool = replace(step.tool, on_failure="continue")
            step.withdrawn = True
            step.task.cancel()

    @workflow.signal(name="countermand.renew")
    def renew(self) -> None:
        """Renew the lease, as every request does."""
        self._renewed = workflow.now()

    async def _run(self, request: CallRequest) -> JsonObject | None:
        await self._guard.call(lambda: self._admit(request), lambda: self._is_over() or request.id in self._cancelled)
        return result_of(self._steps[request.id])

    @abstractmethod
    async def _admit(self, request: CallRequest) -> Admitted:
        """Judge a call, and put its step into ``_steps``."""

    async def _answer(self, request: CallRequest) -> Reply:
        """Serve a request; the lease does not run out meanwhile."""
        if self._is_over():
            return Reply(error=HAS_ENDED, ended=await asyncio.shield(self._ended))
        result, problem = None, ""
        self._requests_running += 1
        try:
            result = await self._run(request)
        except ToolError as error:
            problem = error.for_model(request.tool)
        except SagaFailed as error:
            problem = error.cause.for_customer(workflow.info().workflow_id).message
        finally:
            self._requests_running -= 1
        self.renew()
        ended = await asyncio.shield(self._ended) if self._saga.stopping or self._end else None
        if ended is not None and ended.report.state is not SagaState.COMMITTED:
            # The call may have succeeded, but it was undone with the others.
            return Reply(error=problem or HAS_ENDED, ended=ended)
        return Reply(result=result, error=problem, ended=ended)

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

    async def _answer_requests(self) -> None:
        await workflow.wait_condition(lambda: not self._requests_running)
        answer = self._end.answer if self._end else {}
        report, session, repeated = self._saga.report(), self._guard.session_state(), repeated_steps(self._saga.steps)
        report = report.model_copy(update={"plan": tuple(self._dry_run.plan)}) if self._dry_run else report
        self._ended.set_result(Ended(report=report, session=session, answer=answer, repeated=repeated))
        await workflow.wait_condition(workflow.all_handlers_finished)


def result_of(step: Step) -> JsonObject | None:
    """What a client gets for a call; None unless it is done or queued."""
    if step.tool.outbox and ((step.queued and step.outcome is None) or step.outcome is Outcome.DONE):
        return Queued().model_dump()
    return step.result if step.outcome is Outcome.DONE else None
