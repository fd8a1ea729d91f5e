"""``ApplicationSaga``: the saga of code that runs outside Temporal, such as a graph in the user's own server.

That code, the client, sends each call as an update, and finally requests a commit or a rollback::

    call book(flight)    step 1 is done; the reply has its result
    call book(hotel)     step 2 is refused; the reply has the refusal
    end, roll back       step 1 is undone; the reply has the report

A client that dies sends no end, so the saga has a lease (``lease.py``). This module has the requests and the saga's
end. ``client_calls.py`` has the state of each call, and ``approval_requests.py`` its approval.

A step may stay pending for days. The subclass
``GraphTurn`` starts its clients itself, and replaces one that is lost. Any other saga gets a new client when its run is
resumed. The steps that were running in the previous client are orphaned until the new one adopts them by sending their
calls again.

A saga that is kept, or has stopped after its pivot, can be resumed too. It is then continued by a new run of this
workflow, which starts with its ``successor``.
"""

import asyncio
from contextlib import suppress

from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.size_limits import repeated_steps, slim
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.step_state import ClientCallOptions
from countermand.saga.ledger.handover import StoppedSaga
from countermand.saga.model.errors import SagaFailed, SagaRolledBack, ToolError, ToolRefused, UnownedResourceId
from countermand.saga.model.exception_formatting import as_time
from countermand.saga.model.reports import (
    LASTING,
    CauseKind,
    PendingStep,
    RollbackCause,
    SagaState,
    can_go_forward,
    keeps_calls,
)
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.toolset import Toolset, served_tools
from countermand.saga.model.types import CallOutcome, JsonObject
from countermand.saga.model.workflow_helpers import uninterrupted
from countermand.saga.policy.calls import AdmittedCall, CallOrigin, ValidatedCall
from countermand.saga.policy.guard import PolicyGuard
from countermand.saga.policy.limits import InheritedSpending, SessionPolicyState
from countermand.saga.recovery.terminated_saga import UNDECLARED_MEMO
from countermand.saga.workflows.approval_requests import ClientApprovalGate, refusal_after_answer
from countermand.saga.workflows.client_calls import (
    ClientCallState,
    ClientCallTable,
    PendingCallRequest,
    result_of,
)
from countermand.saga.workflows.lease import ClientLease
from countermand.saga.workflows.messages import (
    CONTINUES_KEPT,
    DECISION,
    RUN_IN_PROGRESS,
    TAKEN_OVER,
    UNDECLARED,
    ApplicationSagaInput,
    CallRequest,
    ClientRequest,
    ClientStateDelta,
    EndRequest,
    HolderStatus,
    LeaseHolder,
    PauseRequest,
    RequestedOutcome,
    ResumeRequest,
    ResumeState,
    SagaReply,
    TransactionResult,
)
from countermand.saga.workflows.model_calls import ModelCallLog
from countermand.saga.workflows.user_workflow import commit_or_roll_back

HAS_ENDED = "the transaction has ended"


# Not sandboxed, for speed: in Temporal's sandbox, Python runs at a third of its pace.
@workflow.defn(name="ApplicationSaga", sandboxed=False)
class ApplicationSaga:
    """Commits only when the client says so. If the client is silent, gone or cancelled, everything is undone.

    With ``rollback="on_request"``, the finished calls then stay instead, and the saga ends as ``kept``.

    A call that is pending, or needs an approval, is answered at once, and gets its result when it is sent again.
    """

    @workflow.init
    def __init__(self, start: ApplicationSagaInput) -> None:
        self._start = start
        self._saga = SagaExecutor(
            start.options,
            principal=start.principal,
            session=start.session,
            thread=start.thread,
            keeps_calls=self._keeps_calls,
        )
        self._guard = PolicyGuard(self._saga, start.policy, served_tools(), start.earlier)
        self._guard.spending.inherited = start.inherited_spending
        self._models = ModelCallLog(self._saga.journal, start.agent)
        self._lease = ClientLease(start.lease, start.holder)
        self._calls = ClientCallTable()
        self._approval_requests = ClientApprovalGate(self._saga, self._guard, start, self._is_over)
        # The number of the client whose requests count. It stays 0 unless the saga starts its clients itself.
        self._client = 0
        # What clients have stored for their successors, and the number of the latest delta of each writer.
        self._client_state: JsonObject = {}
        self._last_delta_numbers: dict[str, int] = {}
        # How the client wants the saga to end, or else why the client counts as gone.
        self._end: EndRequest | None = None
        self._gone = ""
        self._is_closed = False
        self._rollback_mode = start.rollback
        self._ended: asyncio.Future[TransactionResult] = asyncio.get_running_loop().create_future()
        # These are as in ``StoppedSaga``.
        self._tools: dict[str, ToolDescriptor] = {}
        self._results_in: dict[str, str] = {}
        if start.resumes:
            self._take_over(start.resumes)

    def _take_over(self, stopped: StoppedSaga) -> None:
        self._tools = dict(stopped.tools)
        described = {name: tool.as_tool() for name, tool in stopped.tools.items()}
        tools = Toolset(recorded=lambda name: described.get(name) or served_tools().find(name))
        for recorded in stopped.steps:
            step = SagaStep.of(recorded, tools)
            step.once_per.is_duplicate = step.no in stopped.repeated
            if step.tool.once_per and step.call.locks:
                step.once_per.action = step.call.locks[-1]
                step.once_per.claim_unless_duplicate()
            self._saga.steps.append(step)
        self._results_in = stopped.results_in
        self._apply_state_delta(ClientStateDelta(number=1, changes=stopped.client_state))
        if stopped.is_paused:
            self._lease.pause(self._start.lease, for_message=False)

    @workflow.run
    async def run(self, _start: ApplicationSagaInput) -> TransactionResult:
        """Run the transaction to its end."""
        return await self._keep_open()

    async def _keep_open(self) -> TransactionResult:
        """Keep the transaction open until the client ends it, or is gone."""
        answering = asyncio.create_task(self._answer_requests())
        with suppress(SagaRolledBack):
            async with commit_or_roll_back(self._guard):
                await self._wait_for_end()
                # If a step or a cancel has failed the saga, that is its cause, whatever the client has asked for.
                self._saga.check_open()
                self._end_as_requested()
        self._is_closed = True
        await uninterrupted(answering)
        return self._ended.result()

    def _end_as_requested(self) -> None:
        """Prepare the commit if the client has asked for one. Otherwise raise ``SagaFailed``, for the rollback."""
        end = self._end
        if end is None:
            raise SagaFailed(RollbackCause(kind=CauseKind.NOT_COMMITTED, message=self._gone))
        if not end.commit:
            raise SagaFailed(
                RollbackCause(kind=end.kind, message=end.reason or "the client rolled it back", advice=end.advice)
            )
        self._saga.record_response(end.answer)
        self._saga.record_replacements(end.replacements)
        if end.reason:
            # The run returned with incomplete work, such as an agent that stopped early, and its ``rollback``
            # option keeps the effects. The saga ends as ``kept``, like any other that has stopped halfway.
            self._rollback_mode = "on_request"
            raise SagaFailed(RollbackCause(kind=end.kind, message=end.reason, advice=end.advice))

    def _keeps_calls(self) -> bool:
        """Whether a failure now leaves the finished calls in effect, because no rollback was requested."""
        if self._rollback_mode != "on_request":
            return False
        requested = RequestedOutcome.model_validate(self._client_state.get(DECISION, {}))
        if requested.is_rollback:
            return False
        # A policy with ``all_or_none`` is a request too, which was made in advance: if only some tools of such a group
        # have had their effect, the saga is rolled back.
        return self._guard.is_complete()

    @workflow.update(name="countermand.call")
    async def call(self, request: CallRequest) -> SagaReply:
        """Run one tool call as a step."""
        self._record(request)
        self._apply_state_delta(request.state_delta)
        if request.details.identity in self._results_in:
            return self.result(request.details.identity)
        return await self._answer(request)

    @call.validator
    def _check_call(self, request: CallRequest) -> None:
        self._check_client(request)

    @workflow.update(name="countermand.end")
    async def end(self, request: EndRequest) -> TransactionResult:
        """Commit the transaction or roll it back. Ending it again returns the same report."""
        self._record(request)
        if request.after_calls:
            await workflow.wait_condition(lambda: self._is_over() or not self._calls.awaits_attempt())
        if self._end is None:
            self._end = request
        return await asyncio.shield(self._ended)

    @end.validator
    def _check_end(self, request: EndRequest) -> None:
        is_from_other_run = bool(self._lease.holder) and not request.holder
        if not is_from_other_run:
            self._check_client(request)
        elif self._has_reached_pivot():
            # Nothing could be undone, so stopping the run would only leave its work half done.
            self._check_not_active()

    def _check_client(self, request: ClientRequest) -> None:
        """Reject a request from a replaced client, which may still be running and may have chosen other calls."""
        if request.client != self._client:
            raise ApplicationError("another worker has taken this run over")
        if request.holder != self._lease.holder:
            raise ApplicationError("another run holds the lease", type=TAKEN_OVER)

    def _is_current(self, request: ClientRequest) -> bool:
        return request.client == self._client and request.holder == self._lease.holder

    def _check_not_active(self) -> None:
        """Reject a request while the lease's holder is active.

        Its sender tries again. Waiting here would use up the ten updates in flight that Temporal allows a workflow.
        """
        # A call that is being served keeps the lease active, even if its process has turned out to be gone.
        if self._lease.is_active and not self._calls.has_lost_client() and not self._is_over():
            raise ApplicationError("the saga's run is in progress", type=RUN_IN_PROGRESS)

    def _has_reached_pivot(self) -> bool:
        """Whether an irreversible call is made or under way."""
        begun = [step for step in self._saga.steps if step.scheduling.task is not None or step.is_finished]
        return any(step.irreversible and step.may_be_in_effect for step in begun)

    @workflow.signal(name="countermand.cancel_call")
    def cancel_call(self, request_id: str) -> None:
        """Stop one call and undo it; the transaction stays open."""
        self._calls.cancel(request_id)

    @workflow.signal(name="countermand.stop_recoveries")
    def stop_recoveries(self, request: ClientRequest) -> None:
        """Make no further attempt at the calls of a client whose run has ended. Running attempts are not cancelled."""
        if self._is_current(request):
            self._calls.record_client_left()

    @workflow.signal(name="countermand.renew")
    def renew(self) -> None:
        """Renew the lease. Calls, pauses and resumes renew it too."""
        self._lease.renew_by_heartbeats()

    @workflow.signal(name="countermand.watch_holder")
    def watch_holder(self, waiting: str) -> None:
        """Find out whether the lease's holder is alive, because the client with another token is ``waiting`` for it."""
        if waiting != self._lease.holder and not (self._lease.is_paused or self._is_over()):
            self._lease.watch.ask()

    @workflow.query(name="countermand.holder")
    def holder(self) -> LeaseHolder:
        """Return who holds the lease, and what is known of its life."""
        return LeaseHolder(token=self._lease.holder, status=self._lease.watch.status)

    @workflow.signal(name="countermand.pause")
    def pause(self, pause: PauseRequest) -> None:
        """Store the client state. With a ``deadline``, pause the transaction, and use that as its lease."""
        self._record(pause)
        # A signal can't be rejected. The model calls of a replaced client count, and the rest is ignored.
        if not self._is_current(pause):
            return
        self._apply_state_delta(pause.state_delta)
        self._learn(pause.seen)
        self._lease.pause(pause.deadline, for_message=pause.for_message)
        if pause.deadline is not None:
            self._calls.record_pause(pause.deadline)

    @workflow.update(name="countermand.resume")
    async def resume(self, request: ResumeRequest) -> ResumeState:
        """Hand the transaction to a client, which adopts the calls that the previous client has left in flight.

        The result says whether the saga was ``paused`` until now. If it was not, the previous client is gone.
        """
        was_paused = self._lease.is_paused
        was_silent = self._lease.watch.status is HolderStatus.SILENT
        self._lease.resume(request.holder)
        self._calls.orphan_running_steps()
        self._calls.forget_requests()
        if self._is_over():
            await asyncio.shield(self._ended)
        cut_off = self._calls.repeatable_attempts() if was_silent else ()
        progress = self.progress().model_copy(update={"paused": was_paused, "cut_off": cut_off})
        # Only now, because the new client has to learn that the saga was waiting for its message.
        self._lease.awaits_message = False
        return progress

    @resume.validator
    def _check_resume(self, request: ResumeRequest) -> None:
        if not request.force:
            self._check_not_active()

    @workflow.query(name="countermand.progress")
    def progress(self) -> ResumeState:
        """Return the client state and finished calls, as ``resume`` does. Works after the saga has ended too."""
        is_open = not self._is_over()
        return ResumeState(
            client_state=self._client_state,
            done=(*self._results_in, *self._calls.done()),
            spent=(*self._guard.spending.inherited.spent, *self._guard.spending.expenses()),
            principal=self._start.principal,
            rollback=self._start.rollback,
            ended=self._ended.result() if self._ended.done() else None,
            paused=is_open and self._lease.is_paused,
            awaits_message=is_open and self._lease.awaits_message,
        )

    @workflow.query(name="countermand.result")
    def result(self, identity: str) -> SagaReply:
        """The result of a call that is done."""
        state = self._calls.find(identity)
        if state is None:
            return SagaReply(result_in=self._results_in.get(identity, ""))
        return SagaReply(result=state.result, repeated=state.is_repeated)

    @workflow.query(name="countermand.successor")
    def successor(self) -> ApplicationSagaInput | None:
        """The input of a run of this workflow that continues this one; None unless it has stopped so that one can."""
        report = self._saga.report()
        if not (keeps_calls(report) or can_go_forward(report)):
            return None
        steps = self._saga.steps
        stopped = StoppedSaga(
            steps=slim(step.recorded() for step in steps),
            repeated=tuple(step.no for step in steps if step.once_per.is_duplicate),
            tools=self._tools,
            client_state=self._client_state,
            results_in=self._results_in | dict.fromkeys(self._calls.done(), workflow.info().run_id),
            is_paused=self._end is not None or self._lease.is_paused,
        )
        continued = {
            "resumes": stopped,
            "policy": self._guard.policy,
            "earlier": self._guard.session_state(),
            "inherited_spending": self._guard.spending.for_successor(),
        }
        return self._start.model_copy(update=continued)

    # Client replacement, model calls and client state.

    def _replace_client(self) -> int:
        """Take requests only from a new client, and return its number."""
        self._client += 1
        self._calls.orphan_running_steps()
        return self._client

    def _record(self, request: ClientRequest) -> None:
        """Log the model calls that a request reports, and take it as a sign of its sender's life."""
        if self._is_current(request):
            self._lease.watch.heard()
        self._models.record(request.decisions)

    def _apply_state_delta(self, delta: ClientStateDelta) -> None:
        """Store a client's changes for its successors, and pass on those that affect the saga's outcome."""
        # Parallel requests arrive in any order, and a later request has all the changes of an earlier one.
        if delta.number <= self._last_delta_numbers.get(delta.writer, 0):
            return
        self._last_delta_numbers[delta.writer] = delta.number
        self._client_state.update(delta.changes)

        undeclared = delta.changes.get(UNDECLARED)
        if isinstance(undeclared, list):
            self._saga.record_undeclared(tuple(map(str, undeclared)))
        if undeclared and workflow.patched("undeclared-in-memo"):
            workflow.upsert_memo({UNDECLARED_MEMO: undeclared})
        if kept := delta.changes.get(CONTINUES_KEPT):
            self._guard.spending.kept = InheritedSpending.model_validate(kept)
            self._saga.record_kept_part()

    def _learn(self, seen: SessionPolicyState) -> None:
        """Give the guard what the client has read outside the saga, since ownership, taint and limits depend on it."""
        self._guard.seen = self._guard.seen.merged(seen)
        self._guard.spending.earlier = self._guard.seen.spent

    # The saga's end.

    def _is_over(self) -> bool:
        """Whether the saga takes no more calls: it has failed, its end was requested, or its client is gone."""
        return self._saga.stopping or self._end is not None or bool(self._gone)

    async def _wait_for_end(self) -> None:
        """Wait until the saga takes no more calls, or until its lease has run out."""
        if await self._lease.runs_out_before(self._is_over):
            self._expire()

    def _expire(self) -> None:
        """Record that the lease has run out. A saga that has waited for its user's message gets a cause of its own."""
        self._gone = f"the client was silent for {self._lease.duration.total_seconds():g} s"
        if self._lease.awaits_message:
            raise SagaFailed(
                RollbackCause(kind=CauseKind.EXPIRED, message=f"no reply came by {as_time(workflow.now())}")
            )

    async def _answer_requests(self) -> None:
        """Publish the final ``TransactionResult`` once the saga is decided and no request is running.

        The client of a commit need not wait for the audit log: the workflow task that records the commit also answers
        it, and only schedules the entries. This task then keeps the workflow open until every request has its reply.
        """

        def is_decided() -> bool:
            has_committed = self._end is not None and self._saga.state in LASTING
            return has_committed or self._is_closed

        await workflow.wait_condition(lambda: is_decided() and not self._lease.is_serving)
        self._ended.set_result(self._how_it_ended())
        await workflow.wait_condition(lambda: self._is_closed and workflow.all_handlers_finished())

    def _how_it_ended(self) -> TransactionResult:
        """The saga's report, with what the client's next saga, or a repeat of its request, needs to know."""
        return TransactionResult(
            report=self._saga.report(),
            session=self._guard.session_state(),
            answer=self._end.answer if self._end and self._end.commit else {},
            repeated=repeated_steps(self._saga.steps),
        )

    # Serving a call.

    async def _answer(self, request: CallRequest) -> SagaReply:
        """Reply to a call, with what its client has to know besides the result."""
        state = self._calls.named(request.details.identity)
        reply = await self._reply_unless_pending(request, state)
        if state.approval is not None:
            reply = reply.model_copy(update={"approval": await self._approval_requests.still_open(state.approval)})
        if state.is_repeated and reply.result is not None:
            return reply.model_copy(update={"repeated": True})
        if reply.error and state.was_undone:
            return reply.model_copy(update={"was_undone": True})
        return reply

    async def _reply_unless_pending(self, request: CallRequest, state: ClientCallState) -> SagaReply:
        """Serve a request, but reply "pending" as soon as it waits for a provider. A repeat joins that wait.

        Say a payment needs a confirmation by the user's bank. The first request gets "pending", and its run pauses,
        while the saga continues to serve the request. The resumed run sends the call again, and gets the result.
        """
        earlier = state.unanswered
        if earlier is None:
            sent = PendingCallRequest(request.id, asyncio.create_task(self._serve(request, state)))
        else:
            sent = earlier
            self._adopt(request, state)
            self._check_provider_now(earlier)

        pending = await self._until_replied_or_pending(sent)
        if pending is not None:
            state.unanswered = sent
            self._stop_if_held_up(sent, pending)
            if pending.is_recovery:
                self._saga.steps[pending.step_no - 1].client.orphan()
            return SagaReply(pending=pending)

        state.unanswered = None
        reply = sent.reply.result()
        if earlier is None:
            return reply
        # That reply was for the earlier request, and counts for this request only if the call has failed for good.
        # Otherwise this request is served itself, and gets the recorded result, or the saga's end, or a new step.
        #
        # A call that ``_stop_if_held_up`` has stopped has not failed for good, unless the step before it has. It was
        # stopped at once, so that step may still be pending, without an outcome.
        was_only_held_up = sent.behind is not None and sent.behind.outcome in {None, CallOutcome.DONE}
        if was_only_held_up or reply.result is not None or self._is_over():
            return await self._reply_unless_pending(request, state)
        return reply

    async def _until_replied_or_pending(self, sent: PendingCallRequest) -> PendingStep | None:
        """Wait until a request has its reply or waits for a pending step. Returns that step, or else None."""
        # The step may no longer be pending when this task runs again.
        while not sent.reply.done():
            await workflow.wait_condition(lambda: sent.reply.done() or self._awaited_by(sent) is not None)
            if sent.reply.done():
                break
            if (pending := self._awaited_by(sent)) is not None:
                return pending
        return None

    def _stop_if_held_up(self, sent: PendingCallRequest, pending: PendingStep) -> None:
        """Stop a call that waits behind another call's pending step. It is made when it is sent again.

        Its run pauses now, so no process would be there to make the call when its turn comes.
        """
        own_step = self._calls.steps[sent.request_id]
        if pending.step_no != own_step.no:
            sent.behind = self._saga.steps[pending.step_no - 1]
            self._calls.cancel(sent.request_id)

    def _check_provider_now(self, sent: PendingCallRequest) -> None:
        """Poll the pending step that a request waits for. The call was sent again, so its user may have acted."""
        step = sent.behind or self._calls.steps.get(sent.request_id)
        if step is not None and step.polling:
            # This makes the next poll due at once.
            step.polling.poll_now()

    def _awaited_by(self, sent: PendingCallRequest) -> PendingStep | None:
        """The pending step for which a request waits: its own, or one that has to end before its own may start."""
        step = self._calls.steps.get(sent.request_id)
        if step is None or self._is_over():
            return None
        # An irreversible call waits for its siblings, a purchase for its payment, and any call for a lock's holder.
        follows_others = step.is_waiting and bool(step.irreversible or step.tool.paid_by)
        candidates = self._saga.steps if follows_others or step.scheduling.awaits_locks else [step]
        for candidate in candidates:
            # A served run is in the background already, and keeps waiting.
            if candidate.forward.releases_caller and not candidate.client_options.adoptable:
                return candidate.forward.recovery
            wait = candidate.polling
            # A poll that is due or under way may end the wait, so the reply waits for that poll.
            if wait is not None and wait.listening and not wait.hinted:
                return wait.pending
        return None

    async def _serve(self, request: CallRequest, state: ClientCallState) -> SagaReply:
        """Run a call, and turn its result or its error into a reply."""
        if self._is_over():
            return SagaReply(error=HAS_ENDED, ended=await asyncio.shield(self._ended))

        result = None
        problem = ""
        invalid_id = False
        with self._lease.serving():
            try:
                result = await self._run(request, state)
            except ToolError as error:
                problem = error.for_model(request.tool)
                invalid_id = isinstance(error, UnownedResourceId)
            except SagaFailed as error:
                problem = error.cause.for_customer(workflow.info().workflow_id).message
        self._lease.renew()
        is_ending = self._saga.stopping or self._end is not None
        if not is_ending:
            return SagaReply(result=result, error=problem, invalid_id=invalid_id)

        # The call's result means nothing until it is known whether the saga commits.
        ended = await asyncio.shield(self._ended)
        if ended.report.state is not SagaState.COMMITTED:
            # The call may have succeeded, but its run ends here. In a rollback, it was undone with the others.
            return SagaReply(error=problem or HAS_ENDED, ended=ended)
        return SagaReply(result=result, error=problem, ended=ended)

    async def _run(self, request: CallRequest, state: ClientCallState) -> JsonObject | None:
        """Return a call's result: an earlier one, or that of a new step."""
        details = request.details
        self._learn(details.seen)
        if details.new_names or details.policy.ruled_tools:
            # The client may be of a later release than the one that has started the saga. That release may have
            # renamed tools, or have added tools that its policy has rules for.
            self._guard.follow_release(details.policy, details.new_names)

        if (running := self._adopt(request, state)) is not None:
            return await asyncio.shield(running)

        async with self._calls.turn_of(state):
            if (result := state.result) is not None:
                return result
            if details.shares_task:
                # The client may send this call again only because a parallel call has got its approval.
                refusal = refusal_after_answer(request, state)
                if refusal:
                    raise ToolRefused(refusal)

            # A task of its own, so that a later client's request can wait for it too.
            state.running = asyncio.create_task(self._make_step(request))
            return await state.running

    def _adopt(self, request: CallRequest, state: ClientCallState) -> asyncio.Task[JsonObject | None] | None:
        """If a call is sent again while its step runs, move that step to the sender of this request.

        The earlier sender has been lost, or has stopped waiting, as after the timeout of its node.

        Returns:
            The task of that step, for which the request then only waits; None if no step is running.
        """
        step = state.step
        if step is None or not state.runs_in_client or not self._calls.is_in_flight(state):
            return None
        step.adopt(queue=request.details.queue, request=request.id)
        self._calls.steps[request.id] = step
        return state.running

    async def _make_step(self, request: CallRequest) -> JsonObject | None:
        """Take a call through the guard and the executor, and return its result for the client."""

        def is_stopped() -> bool:
            return self._is_over() or request.id in self._calls.cancelled

        return result_of(await self._guard.call(lambda: self._admit(request), is_stopped))

    async def _admit(self, request: CallRequest) -> AdmittedCall:
        """Register a call as a step, and tell the step in which process its code runs."""
        details = request.details
        admitted = self._register(request, await self._prepare(request))
        step = admitted.step
        call = step.call.model_copy(
            update={"request": request.id, "context": details.context, "traceparent": details.traceparent}
        )
        # A call in the outbox is made at the commit, when this process may be gone. So it gets no queue.
        if details.queue is not None and not step.tool.outbox:
            call = call.model_copy(update={"queue": details.queue, "environment": details.environment})
        # Only a saga that starts its own clients numbers them, and replaces a client that is lost.
        adoptable = self._client != 0
        options = ClientCallOptions(
            lease=self._start.lease,
            adoptable=adoptable,
            can_finish_later=details.can_pause or adoptable or step.tool.outbox,
            blocks_caller=details.blocks_caller,
            waited_for_locks=details.waited_for_locks,
        )
        step.bind_to_client(call, options)
        if self._start.rollback != "on_refusal" or step.tool.optional == "ask":
            # The graph or its customer may handle a provider's outage, so a failed call must not end the saga.
            step.isolate_failure()
        return admitted

    async def _prepare(self, request: CallRequest) -> ValidatedCall:
        """Turn a request into a call that the guard has checked and priced."""
        details = request.details
        tool = details.tool.as_tool()
        self._tools[tool.name] = details.tool
        origin = CallOrigin(details.agent or self._start.agent, request.id, details.context, details.queue)
        return await self._guard.prepare(tool, request.args, origin)

    def _register(self, request: CallRequest, call: ValidatedCall) -> AdmittedCall:
        """Register a prepared call as a step. Raises ``ToolRefused``, also while it waits for an approval."""
        # The validator has checked this too, but the client may have been replaced while its call was prepared.
        if not self._is_current(request):
            raise ToolRefused("not run, because its worker was lost")
        state = self._calls.named(request.details.identity)
        admitted = self._approval_requests.admit(request, state, call, request.details.ask)
        state.step = admitted.step
        self._calls.steps[request.id] = admitted.step
        return admitted
