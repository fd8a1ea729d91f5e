"""``GraphTurn``: the saga workflow that runs a served graph for chat turns or a batch line.

An ``ApplicationSaga`` waits for a client to send it calls. A served graph has no such client, so this saga starts its
own: a run of the graph, as an activity (``agents/chat/serving/graph_runner.py``). A run ends in one of four ways:

- The graph has finished. The run has then asked for the commit or the rollback, or left the saga open.
- The graph has to wait, say for an approval. This workflow waits in its place, and then starts the next run.
- The run is lost with its worker. This workflow starts the next run, which continues from the last checkpoint.
- The run's model is unavailable. This workflow does the same after a pause, until the recovery deadline.

A chat's saga is started only when it is needed, so its first run is an activity of the session, and this workflow is
told how that run has ended. With ``keep_open``, the session also sends it the later messages.

If no worker has a release that can continue a run, the turn is held until one does.
"""

import asyncio
import json
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import count
from typing import Any, override

from langchain_core.messages import AIMessage
from pydantic import JsonValue
from temporalio import workflow
from temporalio.common import RetryPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ActivityError

from countermand.agents.chat.line_waits import THE_MODEL, BatchLineWait, report_waits, wait_of
from countermand.agents.chat.store import CHANGED_OUTSIDE, EXPIRED
from countermand.agents.chat.turn_io import TurnInput, TurnResult, notice_for, without_answer
from countermand.agents.chat.workflows.run_io import (
    INTERRUPT,
    LONGEST_RUN,
    MODEL_OUTAGE,
    TOO_MANY_REQUESTS,
    GraphRunInput,
    GraphRunOutput,
    InterruptApprovalArgs,
    RunFailure,
    RunWaitConditions,
    StaticBreakpoint,
)
from countermand.agents.notices import untold_undos
from countermand.saga.execution.resets import first_reached_after_reset
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.temporal_queries import initial_state
from countermand.saga.ledger.steps import amounts_by_step
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import SLOW_HEARTBEAT_TIMEOUT, backoff, timeout_past_pivot
from countermand.saga.model.errors import IncompatibleRelease, SagaFailed, TemporalUnreachable
from countermand.saga.model.exception_formatting import as_time, for_developer
from countermand.saga.model.ids import HELD
from countermand.saga.model.reports import CauseKind, RollbackCause, SagaReport, SagaState, undid_nothing
from countermand.saga.model.types import JsonObject
from countermand.saga.model.workflow_helpers import (
    signal_workflow,
    uninterrupted,
    wait_until,
    workflow_logger,
)
from countermand.saga.policy.approvals import ApprovalStatus, ClosedApproval
from countermand.saga.policy.calls import CallOrigin, ValidatedCall
from countermand.saga.policy.limits import SessionPolicyState
from countermand.saga.recovery.alerts import tell_session
from countermand.saga.workflows.application_saga import ApplicationSaga
from countermand.saga.workflows.messages import (
    RISK,
    UNDECLARED,
    ApplicationSagaInput,
    ClientRequest,
    EndRequest,
)

RUN_GRAPH = "run_graph"

FIRST_RUN = "the first run"
"""The summary of the timer that runs while the session makes a turn's first run."""

MAX_LOSSES = 10
"""How many runs of one turn may be lost. The turn itself may be what kills its workers."""

_HOLD_BACKOFF = Backoff(1, 300, factor=1.5)
"""The pauses before a held turn asks the workers again."""

_LOSS_BACKOFF = Backoff(0.1)
"""The pauses after runs that have failed with an error."""

_SESSION_BACKOFF = Backoff(10, 3600)
"""The pauses between checks that the session, which makes the first run, was not terminated."""

TURN_DECIDED = "countermand.turn_decided"
"""The signal to a session, with the number of a turn whose saga has ended or has an answer. 0 is only a ping."""


_RATE_LIMIT_WINDOW = timedelta(minutes=1)
"""Providers count their rate limits by the minute. One that refuses for longer has run out of quota."""


@dataclass
class _ModelOutage:
    """A series of runs whose model was unavailable.

    Attributes:
        steps: How many steps the saga had. With another step, the model has responded, and a new series begins.
        began: When the first of them has failed.
        deadline: After this time, one more run is started.
        retries: How many runs have been started since the first failure.
    """

    steps: int
    began: datetime
    deadline: datetime
    retries: int = 0


def transaction_of(turn: TurnInput) -> ApplicationSagaInput:
    """Return the options with which a turn's saga starts."""
    return ApplicationSagaInput(
        lease=turn.graph.lease,
        agent=turn.graph.agent,
        session=turn.session,
        policy=turn.graph.policy,
        principal=turn.principal,
        # An attached file is often a third party's text, so it counts as an untrusted read.
        earlier=turn.session_state.merged(SessionPolicyState(tainted=turn.has_files)),
        options=turn.options,
        rollback=turn.graph.rollback,
    )


@workflow.defn(name="GraphTurn", sandboxed=False)
class GraphTurn(ApplicationSaga):
    """A saga that runs its own graph, in activities; each such run drives the saga as its client.

    When a run has to wait or loses its worker, a new run continues from the last checkpoint.
    """

    @workflow.init
    def __init__(self, turn: TurnInput) -> None:
        super().__init__(transaction_of(turn))
        # The turn that is being answered, or was answered last; and the newest that the session has sent.
        self._turn = turn
        self._newest_turn = turn
        self._session_waits = False
        self._awaits_message = False
        self._last_result: TurnResult | None = None
        # What the current turn has produced so far, and how many of the guard's verdicts belong to earlier turns.
        self._output = GraphRunOutput()
        self._earlier_verdicts = 0
        # The keys of the undone steps of which the turns so far have told.
        self._told_undos: set[str] = set()
        # Where the thread is now, and where it returns to if this saga is rolled back.
        self._thread = turn.thread
        self._committed_thread = turn.thread
        # The task that starts the runs of the current turn.
        self._running: asyncio.Task[None] | None = None
        self._requests = 0
        self._passed_breakpoint: StaticBreakpoint | None = None
        self._held_since: datetime | None = None
        self._outage: _ModelOutage | None = None
        self._model_wait: BatchLineWait | None = None
        self._heartbeat_timeout = turn.heartbeat_timeout
        self._first_run: GraphRunOutput | RunFailure | None = None
        self._has_run_in_session = bool(turn.message_id)
        # The requests of that run may be handled before ``run`` starts.
        self._client = int(self._has_run_in_session)
        self._saga.record_request(turn.earlier_text)
        self._record_message()

    @workflow.run
    @override
    async def run(self, turn: TurnInput) -> TurnResult:  # pyright: ignore[reportIncompatibleMethodOverride] - only Temporal calls it
        report_waits(self._current_wait)
        # This returns once the saga has committed or rolled back. It calls ``_wait_for_end``, which runs the turns.
        await self._keep_open()
        if self._running is not None:
            # A run that has asked for the saga's end is left to finish, because it still has to return its messages.
            if self._end is None:
                self._running.cancel()
            await uninterrupted(workflow.wait_condition(self._running.done))
        result = await self._result()
        if self._awaits_message:
            # The saga has ended between two turns, so no turn's result will tell the conversation.
            await uninterrupted(tell_session(turn.session, self._saga.report()))
        await self._publish(result)
        return result

    @workflow.signal(name="countermand.first_run_returned")
    def first_run_returned(self, output: GraphRunOutput) -> None:
        """Take the output of the session's run, unless that run was given up first."""
        self._first_run = self._first_run or output

    @workflow.signal(name="countermand.continue_turn")
    def continue_turn(self, turn: TurnInput, failure: RunFailure | None) -> None:
        """Answer a turn, and then signal its session. ``failure`` ends the session's run, unless that has returned."""
        self._first_run = self._first_run or failure
        if turn.turn >= self._newest_turn.turn:
            self._newest_turn = turn
            self._session_waits = True

    @workflow.query(name="countermand.last_result")
    def last_result(self) -> TurnResult | None:
        """The result of the turn that was answered last."""
        return self._last_result

    async def _publish(self, result: TurnResult) -> None:
        self._last_result = result
        if self._session_waits:
            await self._signal_session(self._newest_turn.turn)

    async def _signal_session(self, turn: int, run_id: str | None = None) -> bool:
        return await uninterrupted(signal_workflow(self._turn.session or "", TURN_DECIDED, turn, run_id=run_id))

    def _record_message(self) -> None:
        self._saga.record_request(self._turn.text)
        if user := self._turn.principal.user:
            self._saga.journal.record_message(self._turn.text, by=user)

    @override
    def _record(self, request: ClientRequest) -> None:
        """Record a request's model decisions. Roll back if the request reaches a workflow that was reset."""
        super()._record(request)
        self._requests += 1
        # A workflow reset does not rewind the checkpoints, and Temporal reapplies the requests after the reset point.
        if self._end is None and first_reached_after_reset(f"request {self._requests}"):
            reason = "the workflow was reset, but its graph can't be"
            self._end = EndRequest(commit=False, reason=reason, kind=CauseKind.TERMINATED)

    @override
    async def _wait_for_end(self) -> None:
        """Answer the first message, and further ones for as long as the graph leaves the saga open."""
        try:
            await self._take_turn()
            while not self._is_over():
                await self._wait_for_next_message()
                await self._take_turn()
        finally:
            self._give_up("the turn has ended")

    @override
    def _end_as_requested(self) -> None:
        if self._end is None and self._gone in {EXPIRED, CHANGED_OUTSIDE}:
            raise _without_state(self._gone)
        super()._end_as_requested()

    async def _wait_for_next_message(self) -> None:
        """Send the result of the turn that has left the saga open, and prepare for the next turn."""
        # The run has paused the saga for the time of ``keep_open``, which is now the lease's duration.
        deadline = workflow.now() + self._lease.duration
        result = await self._result(open_until=deadline)
        # A turn's result has only that turn's usage, messages and verdicts.
        self._models.usage = {}
        self._awaits_message = True
        await self._publish(result)
        self._saga.check_open()

        if not await wait_until(
            lambda: self._newest_turn.turn > result.turn, within=self._lease.duration, summary="the next message"
        ):
            raise SagaFailed(RollbackCause(kind=CauseKind.EXPIRED, message=f"no reply came by {as_time(deadline)}"))
        self._turn = self._newest_turn
        self._awaits_message = False
        self._record_message()
        self._output = GraphRunOutput()
        self._earlier_verdicts = len(self._guard.verdicts)

    async def _take_turn(self) -> None:
        """Start to answer the current message, and wait until it is answered or the saga is over."""
        turn = self._turn
        self._lease.awaits_message = False
        # As in ``transaction_of``: the files of a later message count as an untrusted read too.
        self._guard.seen = self._guard.seen.merged(SessionPolicyState(tainted=turn.has_files))
        if turn.refusal:
            raise _without_state(turn.refusal)

        # The runs have a task of their own, because the last run waits for the commit or rollback that follows here.
        running = asyncio.create_task(self._answer_turn(turn))
        self._running = running
        await workflow.wait_condition(lambda: self._is_over() or running.done())

    async def _answer_turn(self, turn: TurnInput) -> None:
        """Start one run after another, until the graph has finished or the turn can't continue."""
        name = turn.message_id or workflow.info().first_execution_run_id
        run = GraphRunInput(turn=turn.model_copy(update={"thread": self._thread}), name=name)
        losses = 0
        while True:
            output = await self._next_run(run)
            if isinstance(output, RunFailure):
                if await self._held_for_release(output):
                    # The run has not begun its graph, so the next gets the same input, and this counts as no loss.
                    continue
                if output.error_type == MODEL_OUTAGE:
                    await self._wait_for_model(output)
                else:
                    losses += 1
                    if losses == MAX_LOSSES or output.is_final:
                        self._give_up(output.explanation)
                        return
                    await self._record_lost_run(output, losses)
                run = self._from_last_checkpoint(run)
            else:
                self._output = output
                self._outage = None
                self._held_since = None
                self._guard.seen = self._guard.seen.merged(output.seen)
                if output.waits is None:
                    self._conclude(turn, output)
                    return
                run = await self._after_wait(run, output.waits, output.thread.checkpoint)

            if risk := self._client_state.get(RISK):
                # The next run would call an undeclared tool a second time.
                self._give_up(for_developer("the run was cut off, and can't continue", str(risk)))
            # A run that was lost after its commit still gets a successor, which produces the answer.
            if self._is_over() and not run.has_committed:
                return

    def _conclude(self, turn: TurnInput, output: GraphRunOutput) -> None:
        """End the saga after a turn's last run, unless it has ended already or waits for the next message."""
        if output.is_complete:
            self._thread = output.thread
        if not (turn.message_id and turn.graph.keep_open):
            # No further message can arrive. If the run has ended the saga, this reason is never used.
            self._give_up("the agent did not call commit_transaction, and a line of a batch gets no further message")

    async def _held_for_release(self, failure: RunFailure) -> bool:
        """If a worker's code can't continue the run, wait for another release, and return whether to try again.

        The turn waits for as long as it would for an approval. The workflow's memo tells ``doctor`` what is missing.
        """
        if failure.error_type != IncompatibleRelease.__name__:
            return False

        if self._held_since is None:
            self._held_since = workflow.now()
        waited = workflow.now() - self._held_since
        if waited >= self._start.policy.approval_within:
            self._give_up(failure.explanation)
            return False

        pause = _HOLD_BACKOFF.after_waiting(waited)
        workflow.upsert_memo({HELD: failure.message})
        await wait_until(self._is_over, within=pause)
        workflow.upsert_memo({HELD: ""})
        return not self._is_over()

    async def _wait_for_model(self, failure: RunFailure) -> None:
        """Pause before the run that follows an outage of the model."""
        timeout = self._saga.options.recovery_time
        if self._outage is None or self._outage.steps != len(self._saga.steps):
            allowed = timeout_past_pivot(timeout) if self._saga.pivoted else timeout
            self._outage = _ModelOutage(len(self._saga.steps), workflow.now(), workflow.now() + allowed)
            workflow_logger.warning(
                "saga %s: its model is unavailable, and is retried until %s: check that provider's status and quota",
                self._saga.id,
                as_time(self._outage.deadline),
            )
        outage = self._outage
        pause = failure.retry_after or backoff(outage.retries, timeout)
        outage.retries += 1
        is_lasting = workflow.now() + pause - outage.began > _RATE_LIMIT_WINDOW
        quota_error = failure.message if is_lasting and failure.message.startswith(TOO_MANY_REQUESTS) else ""
        self._model_wait = BatchLineWait(message=THE_MODEL, deadline=outage.deadline, quota_error=quota_error)
        await wait_until(self._is_over, within=min(pause, outage.deadline - workflow.now()), summary="the model")
        self._model_wait = None

    def _current_wait(self) -> BatchLineWait | None:
        return self._model_wait or wait_of(self._saga, self._guard.approvals.pending)

    def _waits_for_model(self) -> bool:
        """Whether an outage of the model in the next run would be waited for."""
        if self._outage is None:
            return bool(self._saga.options.recovery_time)
        return workflow.now() < self._outage.deadline

    async def _record_lost_run(self, failure: RunFailure, losses: int) -> None:
        """Prepare for the run that replaces a lost one."""
        if failure.error_type is not None:
            # The run's worker is alive, but can't reach something, such as the database.
            await workflow.sleep(_LOSS_BACKOFF.after_retries(losses))
            if failure.error_type == TemporalUnreachable.__name__:
                # Under a rate limit, Temporal serves heartbeats first. Fewer of them let the other requests through.
                self._heartbeat_timeout = max(self._heartbeat_timeout, SLOW_HEARTBEAT_TIMEOUT)
        if failure.missed_heartbeat and losses > 1:
            # Two workers rarely die within one turn. If they are only slow, the next run has to get through.
            longer = min(3 * self._heartbeat_timeout, SLOW_HEARTBEAT_TIMEOUT)
            self._heartbeat_timeout = max(self._heartbeat_timeout, longer)

    def _from_last_checkpoint(self, run: GraphRunInput) -> GraphRunInput:
        """Return the input of the run that continues one which has failed."""
        has_committed = self._end is not None and self._end.commit
        return run.model_copy(update={"checkpoint": None, "has_waited": False, "has_committed": has_committed})

    async def _after_wait(self, run: GraphRunInput, waits: RunWaitConditions, checkpoint: str) -> GraphRunInput:
        """Wait for what has stopped a run, and return the input of the run that continues from its checkpoint."""
        # A run whose worker has exited waits for nothing, and no person has been asked.
        has_waited = waits != RunWaitConditions()
        resume_values = await self._wait_for(waits) if has_waited else {}
        return run.model_copy(update={"checkpoint": checkpoint, "answers": resume_values, "has_waited": has_waited})

    async def _next_run(self, run: GraphRunInput) -> GraphRunOutput | RunFailure:
        """Start a run, unless the session has, and return how it has ended. A cancel stops the run, and still waits."""
        if self._has_run_in_session:
            self._has_run_in_session = False
            ending = asyncio.create_task(self._end_of_first_run())
            try:
                return await asyncio.shield(ending)
            except asyncio.CancelledError:
                await self._signal_session(run.turn.turn)
                return await uninterrupted(ending)
        try:
            return await self._run_graph(run)
        except ActivityError as error:
            return RunFailure.of(error)

    async def _end_of_first_run(self) -> GraphRunOutput | RunFailure:
        """Wait until the session's run has ended. A session that was terminated or reset may not report that."""
        checks = count()
        while self._first_run is None:
            pause = _SESSION_BACKOFF.after_retries(next(checks))
            has_ended = await wait_until(lambda: self._first_run is not None, within=pause, summary=FIRST_RUN)
            if not has_ended and not await self._signal_session(0, self._turn.session_run):
                return RunFailure()
        return self._first_run

    async def _run_graph(self, run: GraphRunInput) -> GraphRunOutput:
        return await workflow.execute_activity(
            RUN_GRAPH,
            run.model_copy(update={"client": self._replace_client(), "waits_for_model": self._waits_for_model()}),
            result_type=GraphRunOutput,
            task_queue=run.turn.graph.queue_of_runs(workflow.info().task_queue),
            start_to_close_timeout=LONGEST_RUN,
            heartbeat_timeout=self._heartbeat_timeout,
            # This workflow has to know of each loss: it decides whether the turn can continue, and where.
            retry_policy=RetryPolicy(maximum_attempts=1),
            cancellation_type=workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED,
        )

    async def _wait_for(self, waits: RunWaitConditions) -> JsonObject:
        """Wait until the graph can continue, and return the resume values for its interrupts, if any."""
        if waits.breakpoint:
            await self._pass_breakpoint(waits.breakpoint)
            return {}
        if waits.questions:
            return await self._resolve_interrupts(waits.questions)

        def is_any_wait_over() -> bool:
            open_approvals = {approval.id for approval in self._guard.approvals.pending}
            if not open_approvals.issuperset(waits.approvals):
                return True
            return any(step not in self._saga.pending for step in waits.pending)

        await workflow.wait_condition(lambda: self._is_over() or is_any_wait_over())
        return {}

    async def _resolve_interrupts(self, interrupts: Mapping[str, Sequence[InterruptApprovalArgs]]) -> JsonObject:
        """Open approval requests for the interrupts, and return the resume value of each interrupt."""
        if not self._may_ask():
            return {}
        # Open all requests before awaiting any, so that people can decide them in any order.
        decisions: dict[str, list[asyncio.Task[ClosedApproval]]] = {}
        for key, requests in interrupts.items():
            decisions[key] = [self._request_approval(request) for request in requests]
        return {key: await self._resume_value_for(requests, decisions[key]) for key, requests in interrupts.items()}

    def _may_ask(self) -> bool:
        """Whether a person can answer the graph's interrupts. If not, the turn ends."""
        if self._start.policy.four_eyes and not self._start.principal.user:
            # Nothing would keep the sender from answering their own run's interrupt.
            self._give_up("the policy needs an approver other than the user, but the user is unknown")
            return False
        return True

    async def _pass_breakpoint(self, stop: StaticBreakpoint) -> None:
        """Wait until all requests are granted. A graph can't skip one of its calls, so any refusal ends the saga."""
        # A run may be lost after this breakpoint and before its next checkpoint. Its calls may have been made by then.
        if stop == self._passed_breakpoint or not self._may_ask():
            return
        self._passed_breakpoint = stop
        for next_decision in workflow.as_completed([self._request_approval(request) for request in stop.questions]):
            self._end_unless_granted(await next_decision)
            if self._is_over():
                return

    def _end_unless_granted(self, decision: ClosedApproval) -> None:
        if decision.answer is not ApprovalStatus.GRANTED and not self._is_over():
            reason = "no answer came in time" if decision.answer is ApprovalStatus.EXPIRED else "it was not approved"
            self._end = EndRequest(commit=False, reason=reason)

    def _request_approval(self, request: InterruptApprovalArgs) -> asyncio.Task[ClosedApproval]:
        """Open an approval request for an interrupt, and return the task that waits for the decision."""
        state = self._calls.named(f"{INTERRUPT}/{self._approval_requests.asked}")
        call = ValidatedCall(request.tool.as_tool(), request.args, CallOrigin(self._start.agent))
        return self._approval_requests.ask(state, call, request.rule).decision

    async def _resume_value_for(
        self, requests: Sequence[InterruptApprovalArgs], asked: Sequence[Awaitable[ClosedApproval]]
    ) -> JsonValue:
        """Wait for the decisions and return the resume value: a person's answer, or LangChain review decisions."""
        decisions = [await decision for decision in asked]
        tool_names = [request.tool.options["name"] for request in requests]
        is_review_of_calls = tool_names != [INTERRUPT]
        if is_review_of_calls:
            return {"decisions": [_as_review(decision) for decision in decisions]}

        (decision,) = decisions
        # A plain interrupt has no value for "no", unlike a review. So a denial or an expiry ends the saga.
        self._end_unless_granted(decision)
        # The person's answer is the reason given with the approval: JSON or plain text. No reason means "yes".
        try:
            return json.loads(decision.reason or "true")
        except ValueError:
            return decision.reason

    def _give_up(self, why: str) -> None:
        """Start no further run, so that the saga ends as if its client were gone. The first reason is kept."""
        if not self._gone:
            self._gone = why

    async def _result(self, open_until: datetime | None = None) -> TurnResult:
        """Build the current turn's result. ``open_until`` is given if the saga stays open for the next message."""
        turn = self._turn
        report = self._saga.report()
        is_committed = report.state is SagaState.COMMITTED
        is_open = open_until is not None

        messages = [*self._output.messages]
        # A run that was refused with nothing in effect has nothing to roll back, so the graph's own answer stands.
        is_answer_true = is_committed or is_open or (undid_nothing(report) and bool(messages))
        undo_notice = ""
        if is_answer_true:
            undo_notice = await self._notice_of_undos(report)
        else:
            messages.append(AIMessage(await notice_for(turn, report)))
        if not messages:
            messages.append(without_answer(report))

        if is_open:
            # The session gets neither the thread nor the spending of an open saga, which may still be rolled back.
            thread = self._committed_thread
            session_state = self._guard.seen
        else:
            # The next turn must not continue a thread that shows effects which were undone.
            is_thread_true = is_answer_true or report.state is SagaState.KEPT
            thread = self._thread if is_thread_true else self._committed_thread
            session_state = self._guard.session_state()

        return TurnResult(
            session=turn.session,
            turn=turn.turn,
            turn_id=turn.turn_id,
            saga=report,
            verdicts=tuple(self._guard.verdicts[self._earlier_verdicts :]),
            usage=self._models.usage,
            session_state=session_state,
            thread=thread,
            no_effect=is_committed and not any(step.may_be_in_effect for step in self._saga.steps),
            undeclared=not turn.session and bool(self._client_state.get(UNDECLARED)),
            amounts={} if turn.session else amounts_by_step(map(SagaStep.recorded, self._saga.steps)),
            open_until=open_until,
            messages=messages,
            undo_notice=undo_notice,
        )

    async def _notice_of_undos(self, report: SagaReport) -> str:
        """The notice of the calls that were undone during the current turn; empty if there are none."""
        untold = untold_undos(report, self._told_undos)
        if not untold or not workflow.patched("a turn tells of its undone calls"):
            return ""
        self._told_undos.update(untold)
        return await notice_for(self._turn, report, untold=untold)


def _without_state(why: str) -> SagaFailed:
    """The failure of a turn whose message or conversation is gone. With this kind, its notice tells the customer."""
    kind = CauseKind.EXPIRED if workflow.patched("a turn without its state has expired") else CauseKind.NOT_COMMITTED
    return SagaFailed(RollbackCause(kind=kind, message=why))


def _as_review(decision: ClosedApproval) -> JsonObject:
    """Convert a decision to the form that LangChain's ``HumanInTheLoopMiddleware`` expects."""
    if decision.answer is ApprovalStatus.GRANTED:
        return {"type": "approve"}
    return {"type": "reject", "message": decision.reason}


async def start_saga(
    turn: TurnInput, saga_id: str, *, memo: Mapping[str, object] | None = None
) -> workflow.ChildWorkflowHandle[Any, TurnResult]:
    """Start a batch line's saga, which outlives its parent. Raises ``WorkflowAlreadyStartedError`` for a used id."""
    return await workflow.start_child_workflow(
        GraphTurn.run,
        turn,
        id=saga_id,
        # Only the workers of the graph's application have the graph's undos.
        task_queue=turn.graph.task_queue,
        id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
        parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        search_attributes=initial_state(saga_id, turn.options, turn.principal),
        memo=memo,
    )
