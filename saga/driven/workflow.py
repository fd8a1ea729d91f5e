"""``ApplicationSaga``: a transaction that takes its calls as updates, and ends by itself if its client is gone."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.driven.messages import (
    CONTINUES_KEPT,
    DECISION,
    UNDECLARED,
    AnyObject,
    CallDetails,
    CallRequest,
    DescribedTool,
    Ended,
    EndRequest,
    ModelRequest,
    Notes,
    OpenTransaction,
    Pause,
    Progress,
    Reply,
    Wish,
    WithDecisions,
)
from countermand.saga.driven.model_log import ModelLog
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.journal import repeated_steps
from countermand.saga.execution.step import Step
from countermand.saga.model.activity_inputs import RUN_PLAN_SCRIPT
from countermand.saga.model.errors import SagaFailed, SagaRolledBack, ToolError, ToolRefused
from countermand.saga.model.in_workflow import uninterrupted, wait_until
from countermand.saga.model.pending import Queued
from countermand.saga.model.reports import LASTING, Cause, CauseKind, PendingStep, SagaState, can_go_forward
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import JsonObject, Outcome, StepContext
from countermand.saga.model.wording import as_time
from countermand.saga.policy.approvals import ClosedApproval
from countermand.saga.policy.calls import Admitted, Call, Caller, Consent
from countermand.saga.policy.guard import Deferred, Guard
from countermand.saga.policy.limits import Carried, SessionState
from countermand.saga.policy.script import DryRun, ScriptPlan, ScriptRunner, checking_ids
from countermand.saga.transaction import commit_or_roll_back

HAS_ENDED = "the transaction has ended"


@dataclass
class _Unanswered:
    """A request that was answered only with "pending". ``behind`` is the other pending step that blocks it, if any."""

    id: str
    reply: asyncio.Task[Reply]
    behind: Step | None = None


@workflow.defn(name="ApplicationSaga", sandboxed=False)
class ApplicationSaga:
    """Commits only when the client says so. If the client is silent, gone or cancelled, everything is undone.

    With ``rollback="on_request"``, the finished calls then stay instead, and the saga ends as ``kept``.

    A call that needs an approval is answered at once, and becomes a step when it is sent again after the decision. A
    step that waited here would hold up its siblings, and could start when no process is there to make the call. A call
    that is pending is answered at once too, and gets its result when it is sent again.
    """

    @workflow.init
    def __init__(self, start: OpenTransaction) -> None:
        self._start = start
        self._saga = Executor(
            start.options,
            principal=start.principal,
            session=start.session,
            thread=start.thread,
            keeps_calls=self._keeps_calls,
        )
        self._guard = Guard(self._saga, start.policy, served_tools(), start.earlier)
        self._guard.spending.carried = start.carried
        self._dry_run = DryRun() if start.dry_run else None
        self._guard = self._guard.for_dry_run() if start.dry_run else self._guard
        self._models = ModelLog(self._guard, start.agent)
        self._end: EndRequest | None = None
        self._gone, self._client = "", 0
        self._ended: asyncio.Future[Ended] = asyncio.get_running_loop().create_future()
        self._steps: dict[str, Step] = {}
        self._cancelled: set[str] = set()
        self._requests_running = 0
        self._lease = start.lease
        self._renewed = workflow.now()
        self._notes: JsonObject = {}
        self._last_notes: dict[str, int] = {}
        self._identities: dict[str, Step] = {}
        # The results that no step has: those of scripts and of simulated calls.
        self._results: dict[str, JsonObject] = {}
        self._plans: dict[str, ScriptPlan] = {}
        self._script_ids: set[str] = set()
        self._half_done: dict[str, ToolRefused] = {}
        self._in_flight: set[str] = set()
        self._calls: dict[str, asyncio.Task[JsonObject | None]] = {}
        self._alone: set[str] = set()
        self._questions: dict[str, tuple[str, Call, asyncio.Task[ClosedApproval]]] = {}
        self._asked = 0
        # By a call's identity: the id of its last approval with the call as that has shown it, and its rejection.
        self._shown: dict[str, tuple[str, Call]] = {}
        self._rejections: dict[str, Consent] = {}
        self._paused = self._awaits_message = self._is_closed = False
        self._unanswered: dict[str, _Unanswered] = {}

    @workflow.run
    async def run(self, _start: OpenTransaction) -> Ended:
        """Run the transaction to its end."""
        return await self._keep_open()

    async def _keep_open(self) -> Ended:
        """Keep the transaction open until the client ends it, or is gone."""
        answering = asyncio.create_task(self._answer_requests())
        with suppress(SagaRolledBack):
            async with commit_or_roll_back(self._guard):
                await self._wait_for_end()
                self._saga.check_open()
                if self._end is None:
                    raise SagaFailed(Cause(kind=CauseKind.NOT_COMMITTED, message=self._gone))
                if not self._end.commit:
                    reason = self._end.reason or "the client rolled it back"
                    raise SagaFailed(Cause(kind=self._end.kind, message=reason, advice=self._end.advice))
                self._saga.note_answer(self._end.answer)
                if self._end.reason:
                    self._saga.note_flaw(Cause(kind=self._end.kind, message=self._end.reason, advice=self._end.advice))
        self._is_closed = True
        await uninterrupted(answering)
        return self._ended.result()

    def _keeps_calls(self) -> bool:
        if self._start.rollback != "on_request":
            return False
        # A policy with ``all_or_none`` is a request too, which was made in advance.
        return not Wish.model_validate(self._notes.get(DECISION, {})).is_rollback and self._guard.is_complete()

    @workflow.update(name="countermand.call")
    async def call(self, request: CallRequest) -> Reply:
        """Run one tool call as a step."""
        self._record(request)
        self._note(request.notes)
        return await self._answer(request)

    @call.validator
    def _check_call(self, request: CallRequest) -> None:
        self._check_client(request.client)

    @workflow.update(name="countermand.admit_model")
    async def admit_model(self, request: ModelRequest) -> Reply:
        """Wait until the budgets cover another model call, or the transaction has ended."""
        self._record(request)
        try:
            if not self._is_over():
                await self._models.admit(request)
        except SagaFailed as error:
            self._stop(error.cause)
        return Reply(ended=await asyncio.shield(self._ended) if self._is_over() else None)

    @admit_model.validator
    def _check_model(self, request: ModelRequest) -> None:
        self._check_client(request.client)

    @workflow.update(name="countermand.end")
    async def end(self, request: EndRequest) -> Ended:
        """Commit the transaction or roll it back. Ending it again returns the same report."""
        self._record(request)
        self._end = self._end or request
        return await asyncio.shield(self._ended)

    @end.validator
    def _check_end(self, request: EndRequest) -> None:
        self._check_client(request.client)

    def _check_client(self, number: int) -> None:
        """Reject a request from a replaced client, which may still be running and may have chosen other calls."""
        if number != self._client:
            raise ApplicationError("another worker has taken this run over")

    @workflow.signal(name="countermand.cancel_call")
    def cancel_call(self, request_id: str) -> None:
        """Stop one call and undo it; the transaction stays open."""
        self._cancelled.add(request_id)
        step = self._steps.get(request_id)
        is_its_own = step is not None and step.call.request == request_id and not step.orphaned
        if step is not None and is_its_own and step.task is not None and not step.irreversible:
            _fail_alone(step)
            step.withdrawn = True
            step.task.cancel()

    @workflow.signal(name="countermand.renew")
    def renew(self) -> None:
        """Renew the lease, as every request does."""
        self._renewed = workflow.now()

    async def _call(self, request: CallRequest) -> JsonObject | None:
        await self._guard.call(lambda: self._admit(request), lambda: self._is_over() or request.id in self._cancelled)
        return result_of(self._steps[request.id])

    async def _serve(self, request: CallRequest) -> Reply:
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

    def _record(self, request: WithDecisions) -> None:
        try:
            self._models.record(request.decisions)
        except SagaFailed as error:
            self._stop(error.cause)

    def _stop(self, cause: Cause) -> None:
        self._end = self._end or EndRequest(commit=False, reason=cause.message, kind=cause.kind)

    def _is_over(self) -> bool:
        return self._saga.stopping or self._end is not None or bool(self._gone)

    async def _wait_for_end(self) -> None:
        while not self._is_over():
            lease = self._lease
            left = lease if self._requests_running else self._renewed + lease - workflow.now()
            if left <= timedelta():
                self._gone = f"the client was silent for {lease.total_seconds():g} s"
                if self._awaits_message:
                    raise SagaFailed(
                        Cause(kind=CauseKind.EXPIRED, message=f"no reply came by {as_time(workflow.now())}")
                    )
                return
            await wait_until(lambda lease=lease: self._is_over() or self._lease != lease, within=left)

    async def _answer_requests(self) -> None:
        """Publish the final ``Ended`` result, once the saga is decided and no request is running.

        A commit is answered by the workflow task that records it, which also schedules its audit entries.
        """

        def is_decided() -> bool:
            return self._is_closed or (self._end is not None and self._saga.state in LASTING)

        await workflow.wait_condition(lambda: is_decided() and not self._requests_running)
        await self._models.close()
        answer = self._end.answer if self._end and self._end.commit else {}
        report, session, repeated = self._saga.report(), self._guard.session_state(), repeated_steps(self._saga.steps)
        report = report.model_copy(update={"plan": tuple(self._dry_run.plan)}) if self._dry_run else report
        carried = self._guard.spending.to_carry() if can_go_forward(report) else Carried()
        self._ended.set_result(Ended(report=report, session=session, carried=carried, answer=answer, repeated=repeated))
        await workflow.wait_condition(lambda: self._is_closed and workflow.all_handlers_finished())

    async def _answer(self, request: CallRequest) -> Reply:
        identity = request.details.identity
        reply = await self._reply_unless_pending(request, identity)
        if question := self._questions.get(identity):
            await asyncio.sleep(0)  # lets a new question's task register it
            pending = (approval for approval in self._guard.approvals.pending if approval.id == question[0])
            reply = reply.model_copy(update={"approval": next(pending, None)})
        if request.details.script_tools:
            return reply.model_copy(update={"pivoted": self._saga.pivoted})
        step = self._identities.get(identity)
        return (
            reply.model_copy(update={"repeated": True})
            if step and step.repeated and reply.result is not None
            else reply
        )

    @workflow.signal(name="countermand.pause")
    def pause(self, pause: Pause) -> None:
        """Store the client's notes. With a ``deadline``, pause the transaction, and use that as its lease."""
        self._record(pause)
        if pause.client != self._client:
            return
        self._note(pause.notes)
        self._learn(pause.seen)
        self._lease = pause.deadline or self._lease
        self._paused, self._awaits_message = pause.deadline is not None, pause.for_message
        self.renew()

    @workflow.update(name="countermand.resume")
    async def resume(self) -> Progress:
        """Hand the transaction to a client, once the calls of the previous one have their outcomes.

        The result says whether it was ``paused`` until now. If it was not, the previous client is gone.
        """
        was_paused = self._paused
        self._lease = self._start.lease
        self._paused = False
        self.renew()
        await workflow.wait_condition(lambda: not self._requests_running or bool(self._saga.pending))
        if self._is_over():
            await asyncio.shield(self._ended)
        progress = self.progress().model_copy(update={"paused": was_paused})
        self._awaits_message = False
        return progress

    @workflow.query(name="countermand.progress")
    def progress(self) -> Progress:
        """Return the client's notes and finished calls, as ``resume`` does. Works after the saga has ended too."""
        # These calls and a script may have their effects at any time, so the client has to account for them.
        running = {identity for identity, step in self._identities.items() if _outlives_sender(step)} | self._alone
        known = dict.fromkeys((*self._identities, *self._results, *self._alone))
        done = tuple(identity for identity in known if identity in running or self._result_of(identity) is not None)
        ended = self._ended.result() if self._ended.done() else None
        return Progress(
            notes=self._notes,
            done=done,
            spent=tuple(self._guard.spending.expenses()),
            principal=self._start.principal,
            ended=ended,
            paused=self._paused and not self._is_over(),
            awaits_message=self._awaits_message and not self._is_over(),
        )

    @workflow.query(name="countermand.result")
    def result(self, identity: str) -> Reply:
        """The result of a call that is done."""
        step = self._identities.get(identity)
        return Reply(result=self._result_of(identity), repeated=bool(step and step.repeated))

    def _result_of(self, identity: str) -> JsonObject | None:
        step = self._identities.get(identity)
        # The step of a script only says that it has started.
        return self._results.get(identity, result_of(step) if step and step.tool.name != RUN_PLAN_SCRIPT else None)

    def _replace_client(self) -> int:
        """Take requests only from a new client, and return its number. The calls of the last one are now orphans."""
        self._client += 1
        for step in self._identities.values():
            step.orphaned = step.outcome is None and step.call.queue is not None and step.wait is None
        return self._client

    def _note(self, notes: Notes) -> None:
        if notes.number > self._last_notes.get(notes.writer, 0):
            self._last_notes[notes.writer] = notes.number
            self._notes |= notes.changes
            if isinstance(undeclared := notes.changes.get(UNDECLARED), list):
                self._saga.note_undeclared(tuple(map(str, undeclared)))
            if notes.changes.get(CONTINUES_KEPT):
                self._saga.note_kept_part()

    def _learn(self, seen: SessionState) -> None:
        self._guard.seen = self._guard.seen.merged(seen)
        self._guard.spending.earlier = self._guard.seen.spent

    async def _reply_unless_pending(self, request: CallRequest, identity: str) -> Reply:
        earlier = self._unanswered.get(identity)
        sent = earlier or _Unanswered(request.id, asyncio.create_task(self._serve(request)))
        if earlier and (step := sent.behind or self._steps.get(sent.id)) and step.wait:
            # Its user has probably acted just now.
            step.wait.hinted = True
        while not sent.reply.done():
            await workflow.wait_condition(lambda: sent.reply.done() or self._awaited_by(sent) is not None)
            if not sent.reply.done() and (pending := self._awaited_by(sent)):
                self._unanswered[identity] = sent
                if pending.step_no != self._steps[sent.id].no:
                    # No process would be there to make the call when its turn comes.
                    sent.behind = self._saga.steps[pending.step_no - 1]
                    self.cancel_call(sent.id)
                return Reply(pending=pending)
        self._unanswered.pop(identity, None)
        reply = sent.reply.result()
        # A call that waited for a lock was stopped at once, so the step before it may still be pending.
        its_turn = sent.behind is not None and sent.behind.outcome in {None, Outcome.DONE}
        if earlier and (its_turn or reply.result is not None or self._is_over()):
            return await self._reply_unless_pending(request, identity)
        return reply

    def _awaited_by(self, sent: _Unanswered) -> PendingStep | None:
        if (step := self._steps.get(sent.id)) is None or self._is_over():
            return None
        held_up = (step.is_waiting and bool(step.irreversible or step.tool.paid_by)) or step.locking
        waits = [other.wait for other in (self._saga.steps if held_up else [step]) if other.wait]
        return next((wait.pending for wait in waits if wait.listening and not wait.hinted), None)

    async def _run(self, request: CallRequest) -> JsonObject | None:
        details = request.details
        self._learn(details.seen)
        earlier = self._identities.get(details.identity)
        if earlier is not None and earlier.orphaned:
            earlier.adopt(queue=details.queue, request=request.id)
            if earlier.tool.repeatable and details.identity in self._in_flight:
                self._steps[request.id] = earlier
                return await asyncio.shield(self._calls[details.identity])
        async with self._turn_of(details.identity, alone=bool(details.script_tools)):
            if (result := self._result_of(details.identity)) is not None:
                return result
            if details.shares_task and (refusal := self._refusal_after_answer(request, details.identity)):
                raise ToolRefused(refusal)
            if details.script_tools:
                result = await self._run_script(request, details)
            elif (result := await self._simulate(request, details)) is None:
                call = self._calls[details.identity] = asyncio.create_task(self._call(request))
                return await call
            self._results[details.identity] = result
            return result

    def _refusal_after_answer(self, request: CallRequest, identity: str) -> str:
        """Return the refusal of a call that has used its person's answer already: one approval allows one try."""
        step = self._identities.get(identity)
        if step is None or step.outcome is not Outcome.REFUSED or step.failure is None or step.withdrawn:
            return ""
        was_tried = step.attempts is not None and not step.not_called
        return step.failure.message if was_tried or request.approved is False else ""

    @asynccontextmanager
    async def _turn_of(self, identity: str, *, alone: bool) -> AsyncGenerator[None]:
        """Wait until a request may run, and mark it as in flight. One that may undo steps must run ``alone``."""

        def must_wait() -> bool:
            return identity in self._in_flight or bool(
                self._alone or (alone and self._in_flight and not self._saga.pending)
            )

        while must_wait():
            await workflow.wait_condition(lambda: not must_wait())
        if alone and self._in_flight:
            raise ToolRefused("another call is still pending: wait for its result first")
        self._in_flight.add(identity)
        self._alone = {identity} if alone else set()
        try:
            yield
        finally:
            self._in_flight.remove(identity)
            self._alone.discard(identity)

    async def _simulate(self, request: CallRequest, details: CallDetails) -> JsonObject | None:
        """Return a made-up result for a call that a dry run skips; None if the call has to be made."""
        if self._dry_run is None:
            return None
        call = await self._prepare(request, details)
        asks = self._guard.judge(call) or details.ask
        if not self._dry_run.skips(call, asks):
            return None
        result = await self._dry_run.simulate(self._guard, call, asks)
        return result if isinstance(result, dict) else {}

    async def _run_script(self, request: CallRequest, details: CallDetails) -> JsonObject:
        """Run a model's script. Any process of the application runs its steps, so it outlives its sender."""

        def detach(step: Step) -> None:
            step.call = step.call.model_copy(update={"request": request.id, "context": details.context})

        if failure := self._half_done.get(details.identity):
            raise failure
        tools = {tool.name: tool for tool in map(DescribedTool.as_tool, details.script_tools)}
        self._guard.follows_values |= any(tool.trust.sensitive is not None for tool in tools.values())
        runner, call = ScriptRunner(self._guard, self._dry_run, tools, detach), await self._prepare(request, details)
        plan = self._plans.get(details.identity)
        if plan is None or plan.script != call.args["script"]:
            plan = await runner.plan(call)
            # Nobody has seen this plan yet.
            request = request.model_copy(update={"approved": None}) if request.approved else request
        if self._dry_run is not None:
            return plan.result.model_dump(mode="json")
        self._plans[details.identity] = plan
        admitted = self._decide(request, details, plan.added_to(call), details.ask or plan.asks)
        del self._plans[details.identity]
        owned = {*self._guard.seen.owned}
        try:
            result = await runner.execute(plan, admitted)
        except ToolRefused as failure:
            if any(step.may_be_in_effect for step in self._saga.steps[admitted.step.no :]):
                # A repeat would have these effects again.
                self._half_done[details.identity] = failure
            raise
        finally:
            self._script_ids |= {*self._guard.seen.owned} - owned
        return result.model_dump(mode="json")

    async def _prepare(self, request: CallRequest, details: CallDetails) -> Call:
        # The client does not know which kinds of ids the calls of its scripts have returned.
        tool = checking_ids(details.tool.as_tool(), request.args, self._script_ids)
        return await self._guard.prepare(tool, AnyObject(request.args), Caller(details.agent or self._start.agent))

    async def _admit(self, request: CallRequest) -> Admitted:
        details = request.details
        admitted = self._decide(request, details, await self._prepare(request, details), details.ask)
        step = admitted.step
        # Another process may commit, so any can make a queued call.
        runs_anywhere = step.tool.outbox or details.queue is None
        caller = {} if runs_anywhere else {"queue": details.queue, "environment": details.environment}
        step.call = step.call.model_copy(update={"request": request.id, "context": details.context, **caller})
        step.lease, step.adoptable = self._start.lease, bool(self._client)
        step.waited_for_locks = details.waited_for_locks
        if self._start.rollback != "on_refusal":
            # The graph may handle a provider's outage.
            _fail_alone(step)
        return admitted

    def _decide(self, request: CallRequest, details: CallDetails, call: Call, ask: str | None) -> Admitted:
        """Register a call as a step, or ask for its approval and raise ``ToolRefused``."""
        if request.client != self._client:
            raise ToolRefused("not run, because its worker was lost")
        rule = self._guard.judge(call)
        is_rejected = request.approved is False or details.identity in self._rejections
        rule = (None if call.repeated else ask) or rule or ("user" if is_rejected else None)
        consent = self._consent(request, details, call)
        if consent is not None and consent.answer == "refused":
            self._rejections[details.identity] = consent
        # Without a known user, the guard refuses a call that needs four eyes.
        if rule and consent is None and (self._start.principal.user or not self._start.policy.four_eyes):
            if details.identity not in self._questions:
                self._ask(details.identity, call, rule)
            raise Deferred("it waits for an approval")
        if not self._client:
            # A served run may stop for a sibling's approval, and send this call again. Its decision must last.
            self._questions.pop(details.identity, None)
        admitted = self._guard.admit(call, ask=rule, consent=consent)
        self._steps[request.id] = self._identities[details.identity] = admitted.step
        return admitted

    def _consent(self, request: CallRequest, details: CallDetails, call: Call) -> Consent | None:
        """Return the answer to a call's approval, if any. A grant covers only the arguments and price it showed."""
        if rejection := self._rejections.get(details.identity):
            return rejection
        if request.approved is False:
            return Consent("refused", by="user", reason=details.reason)
        if question := self._questions.get(details.identity):
            _, asked, answer = question
            unchanged = replace(call, tool=asked.tool) == asked
            if answer.done() and (unchanged or answer.result().consent.answer != "granted"):
                return answer.result().consent
            if not unchanged:
                del self._questions[details.identity]
        return Consent("granted", by="user") if self._is_granted_by_user(request, details.identity, call) else None

    def _is_granted_by_user(self, request: CallRequest, identity: str, call: Call) -> bool:
        """Whether the client's user has granted the last approval of a call, and has seen the call as it is now."""
        if not request.approved or self._start.policy.four_eyes or identity not in self._shown:
            return False
        approval_id, shown = self._shown[identity]
        is_edited = call.args != shown.args
        is_unchanged = replace(call, tool=shown.tool) == shown
        return request.question == approval_id and (is_edited or is_unchanged)

    def _ask(self, identity: str, call: Call, rule: str) -> None:
        self._asked += 1
        approval_id, policy, principal = f"{self._saga.id}:a{self._asked}", self._start.policy, self._start.principal
        context = StepContext(
            saga_id=self._saga.id,
            step_no=len(self._saga.steps) + 1,
            key=approval_id,
            principal=principal,
            agent=call.caller.agent,
            rule=rule,
        )
        answer = self._guard.approvals.request(
            Step(call.tool, context, call.args),
            approval_id=approval_id,
            cost=call.price,
            current=call.current,
            origins=self._guard.seen.untrusted_values(call.tool, call.args),
            expires_in=policy.approval_within,
            requester=principal.user if policy.four_eyes else None,
            stopped=lambda: self._is_over() or approval_id not in self._questions.get(identity, ()),
        )
        self._shown[identity] = (approval_id, call)
        self._questions[identity] = (approval_id, call, asyncio.create_task(answer))


def _fail_alone(step: Step) -> None:
    """Have the executor undo only this step if it fails, and not the whole saga."""
    step.tool = replace(step.tool, execution=replace(step.tool.execution, on_failure="continue"))


def _outlives_sender(step: Step) -> bool:
    """Whether a call is under way without the process that has sent it."""
    runs_on_worker = step.call.queue is None and step.outcome is None and not step.tool.outbox
    return step.orphaned or runs_on_worker


def result_of(step: Step) -> JsonObject | None:
    """What a client gets for a call; None unless it is done or queued."""
    if step.tool.outbox and ((step.queued and step.outcome is None) or step.outcome is Outcome.DONE):
        return Queued().model_dump()
    return step.result if step.outcome is Outcome.DONE else None
