"""``GraphTurn``: the saga workflow that runs a served graph for chat turns or a batch line."""

import asyncio
import json
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

from langchain_core.messages import AIMessage
from pydantic import BaseModel, Field, JsonValue
from temporalio import workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ActivityError, ApplicationError, CancelledError, FailureError
from typing_extensions import override

from countermand.agents.context.messages import Message
from countermand.agents.context.store import EXPIRED
from countermand.agents.turn.messages import ThreadState, TurnInput, TurnResult, describe_rollback, report_waits
from countermand.agents.turn.served import queue_of_runs
from countermand.saga.driven.messages import (
    RISK,
    Decision,
    DescribedTool,
    EndRequest,
    ModelDecision,
    OpenTransaction,
    WithDecisions,
)
from countermand.saga.driven.workflow import ApplicationSaga
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.resets import first_reached_after_reset
from countermand.saga.execution.residuals import SETTLED
from countermand.saga.history.requests import if_found, initial_state
from countermand.saga.model.errors import IncompatibleRelease, SagaFailed
from countermand.saga.model.ids import HELD
from countermand.saga.model.in_workflow import missed_heartbeat, uninterrupted, wait_until
from countermand.saga.model.reports import Cause, CauseKind, PendingStep, SagaState, undid_nothing
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT, SLOW_HEARTBEAT_TIMEOUT
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.model.usage import Usage
from countermand.saga.model.wording import as_one_line, as_time, for_developer
from countermand.saga.policy.approvals import ApprovalStatus, ClosedApproval
from countermand.saga.policy.calls import Call, Caller
from countermand.saga.policy.limits import SessionState

RUN_GRAPH = "run_graph"

INTERRUPT = "interrupt"
"""The approval rule for a graph's interrupts; also the tool name shown for an interrupt that is not about a call."""

MAX_LOSSES = 10
"""How many runs of one turn may be lost. The turn itself may be what kills its workers."""

_LINE_LOST_AFTER = timedelta(seconds=15)
"""The heartbeat timeout of a batch's line. Nobody waits for one line, and all their heartbeats would slow Temporal."""

_FIRST_HOLD = timedelta(seconds=1)
_LONGEST_HOLD = timedelta(minutes=5)
"""The shortest and the longest pause before a held turn asks the workers again."""

_FIRST_PAUSE = timedelta(milliseconds=100)
_LONGEST_RUN = timedelta(days=365)

NEXT_MESSAGE = "countermand.next_message"
"""The signal to an open saga: its next turn, or None to find out whether its workflow still runs."""

ANSWERED = "countermand.answered"
"""The signal to a relayed turn: its result, or None if that is the result of its saga's workflow."""

_WITH_DECISIONS = {"countermand.call", "countermand.admit_model", "countermand.pause", "countermand.end"}


class Question(Frozen):
    """An interrupt of the graph, as a call for a person to decide."""

    tool: DescribedTool
    args: JsonObject


class Waits(Frozen):
    """What a stopped run is waiting for. It is empty if the run stopped because its worker is exiting.

    Attributes:
        approvals: The ids of its calls' requests for approval.
        pending: Its calls whose results come later.
        questions: The graph's own interrupts. One that asks for a review has a question for each call.
    """

    approvals: tuple[str, ...] = ()
    pending: tuple[PendingStep, ...] = ()
    questions: dict[str, tuple[Question, ...]] = Field(default={})


class RunInput(Frozen):
    """A run of the graph for a turn.

    Attributes:
        name: Identifies the turn in its thread, even if an earlier conversation had the same id.
        client: The run's number within the saga, which accepts requests only from the latest run.
        checkpoint: Where the turn's last run has stopped. It is empty for the first run, and None after a loss.
        answers: The answers to the previous run's ``questions``.
        has_waited: Whether the run directly follows a wait.
        has_committed: Whether the run that was lost had asked for the commit, so that only its answer is missing.
    """

    turn: TurnInput
    name: str
    client: int = 0
    checkpoint: str | None = ""
    answers: JsonObject = Field(default={})
    has_waited: bool = False
    has_committed: bool = False


class RunOutput(Frozen):
    """What a turn has added to the conversation so far, and what its run has read.

    Attributes:
        is_complete: Whether the graph has reached its end, so that the next turn can continue its ``thread``.
        waits: None if the run was the turn's last.
    """

    messages: tuple[Message, ...] = ()
    thread: ThreadState = ThreadState()
    is_complete: bool = False
    waits: Waits | None = None
    seen: SessionState = SessionState()


def transaction_of(turn: TurnInput) -> OpenTransaction:
    """Return the options with which a turn's saga starts."""
    return OpenTransaction(
        lease=turn.graph.lease,
        agent=turn.graph.name.rpartition(".")[2] or None,
        session=turn.session,
        policy=turn.graph.policy,
        principal=turn.principal,
        # A file is often a third party's text.
        earlier=turn.session_state.merged(SessionState(tainted=bool(turn.attachments))),
        options=turn.options,
        rollback=turn.graph.rollback,
        dry_run=turn.dry_run,
    )


@workflow.defn(name="GraphTurn", sandboxed=False)
class GraphTurn(ApplicationSaga):
    """A saga that runs its own graph, in activities; each such run drives the saga as its client.

    When a run has to wait or loses its worker, a new run continues from the last checkpoint.
    """

    @workflow.init
    def __init__(self, turn: TurnInput) -> None:
        super().__init__(transaction_of(turn))
        self._turns = SagaTurns(self._saga, turn)
        self._output = RunOutput()
        self._earlier_verdicts = 0
        self._thread = turn.thread
        self._committed_thread = turn.thread
        self._running: asyncio.Task[None] | None = None
        self._requests = 0
        self._held_since: datetime | None = None
        self._heartbeat_timeout = HEARTBEAT_TIMEOUT if turn.session else _LINE_LOST_AFTER

    @workflow.run
    @override
    async def run(self, turn: TurnInput) -> TurnResult:  # pyright: ignore[reportIncompatibleMethodOverride] - only Temporal calls it
        report_waits(self._saga)
        await self._keep_open()
        if self._running is not None:
            if self._end is None:
                self._running.cancel()
            await uninterrupted(workflow.wait_condition(self._running.done))
        await self._turns.close()
        return self._result()

    @override
    def _record(self, request: WithDecisions) -> None:
        super()._record(request)
        self._requests += 1
        # A workflow reset does not rewind the checkpoints, and Temporal reapplies the requests after the reset point.
        if self._end is None and first_reached_after_reset(f"request {self._requests}"):
            self._stop(Cause(kind=CauseKind.TERMINATED, message="the workflow was reset, but its graph can't be"))

    @override
    async def _wait_for_end(self) -> None:
        try:
            await self._take_turn()
            while not self._is_over():
                result = self._result(workflow.now() + self._lease.duration)
                self._models.usage = {}
                await self._turns.advance(result, self._lease.duration)
                self._output = RunOutput()
                self._earlier_verdicts = len(self._guard.verdicts)
                await self._take_turn()
        finally:
            self._give_up("the turn has ended")

    async def _take_turn(self) -> None:
        self._turns.admit()
        turn = self._turns.current
        self._lease.awaits_message = False
        self._guard.seen = self._guard.seen.merged(SessionState(tainted=bool(turn.attachments)))
        if turn.refusal:
            raise SagaFailed(Cause(kind=CauseKind.NOT_COMMITTED, message=turn.refusal))
        running = self._running = asyncio.create_task(self._answer_turn(turn))
        await workflow.wait_condition(lambda: self._is_over() or running.done())

    async def _answer_turn(self, turn: TurnInput) -> None:
        name = f"{workflow.info().first_execution_run_id}/{turn.turn}"
        run = RunInput(turn=turn.model_copy(update={"thread": self._thread}), name=name)
        losses = 0
        while True:
            try:
                self._output = output = await self._run_graph(run)
            except ActivityError as error:
                if await self._held_for_release(error):
                    continue
                losses += 1
                if losses == MAX_LOSSES or _is_final(error):
                    self._give_up(_why_not_run(error))
                    return
                run = await self._after_loss(run, error, losses)
            else:
                self._held_since = None
                self._guard.seen = self._guard.seen.merged(output.seen)
                if output.waits is None:
                    break
                answers = await self._wait_for(output.waits)
                has_waited = output.waits != Waits()
                stopped = {"checkpoint": output.thread.checkpoint, "answers": answers, "has_waited": has_waited}
                run = run.model_copy(update=stopped)
            if risk := self._notes.get(RISK):
                self._give_up(for_developer("the run was cut off, and can't continue", str(risk)))
            if self._is_over() and not run.has_committed:
                return
        self._conclude(turn, output)

    def _conclude(self, turn: TurnInput, output: RunOutput) -> None:
        """End the saga after a turn's last run, unless it has ended already or waits for the next message."""
        if output.is_complete:
            self._thread = output.thread.model_copy(update={"messages": turn.said + 1 + max(len(output.messages), 1)})
        if turn.relay is None:
            self._give_up("the agent did not call commit_transaction, and a line of a batch gets no further message")

    async def _held_for_release(self, error: ActivityError) -> bool:
        """If a worker's code can't continue the run, wait for another release, and return whether to try again.

        The turn waits for as long as it would for an approval. Its memo tells ``doctor`` what is missing.
        """
        cause = error.cause
        if not isinstance(cause, ApplicationError) or cause.type != IncompatibleRelease.__name__:
            return False
        self._held_since = self._held_since or workflow.now()
        waited = workflow.now() - self._held_since
        if waited >= self._start.policy.approval_within:
            self._give_up(_why_not_run(error))
            return False
        workflow.upsert_memo({HELD: cause.message})
        await wait_until(self._is_over, within=min(max(waited / 2, _FIRST_HOLD), _LONGEST_HOLD))
        workflow.upsert_memo({HELD: ""})
        return not self._is_over()

    async def _after_loss(self, run: RunInput, error: ActivityError, losses: int) -> RunInput:
        if isinstance(error.cause, ApplicationError):
            # Its worker is alive, but can't reach something.
            await workflow.sleep(_FIRST_PAUSE * 2**losses)
        if missed_heartbeat(error) and losses > 1:
            # Two workers rarely die within one turn. If they are only slow, the next run has to get through.
            self._heartbeat_timeout = min(3 * self._heartbeat_timeout, SLOW_HEARTBEAT_TIMEOUT)
        has_committed = self._end is not None and self._end.commit
        return run.model_copy(update={"checkpoint": None, "has_waited": False, "has_committed": has_committed})

    async def _run_graph(self, run: RunInput) -> RunOutput:
        graph = run.turn.graph
        return await workflow.execute_activity(
            RUN_GRAPH,
            run.model_copy(update={"client": self._replace_client()}),
            result_type=RunOutput,
            task_queue=graph.run_queue or queue_of_runs(workflow.info().task_queue, graph.name),
            start_to_close_timeout=_LONGEST_RUN,
            heartbeat_timeout=self._heartbeat_timeout,
            # This workflow has to know of each loss: it decides whether the turn can continue, and where.
            retry_policy=RetryPolicy(maximum_attempts=1),
            cancellation_type=workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED,
        )

    async def _wait_for(self, waits: Waits) -> JsonObject:
        """Wait until the graph can continue, and return the answers to its questions, if it asked any."""
        if waits.questions and self._turns.current.dry_run:
            self._give_up("the graph asks a person, and a dry run waits for no answer")
            return {}
        if waits.questions:
            asked = {key: [*map(self._put_to_inbox, questions)] for key, questions in waits.questions.items()}
            return {key: await self._answer_to(waits.questions[key], decisions) for key, decisions in asked.items()}

        def has_changed() -> bool:
            still_open = [*(approval.id for approval in self._guard.approvals.pending), *self._saga.pending]
            return self._is_over() or any(awaited not in still_open for awaited in (*waits.approvals, *waits.pending))

        if waits != Waits():
            await workflow.wait_condition(has_changed)
        return {}

    def _put_to_inbox(self, question: Question) -> asyncio.Task[ClosedApproval]:
        state = self._calls.named(f"{INTERRUPT}/{self._questions.asked}")
        call = Call(question.tool.as_tool(), question.args, Caller(self._start.agent))
        return self._questions.ask(state, call, INTERRUPT).decision

    async def _answer_to(self, questions: Sequence[Question], asked: Sequence[Awaitable[ClosedApproval]]) -> JsonValue:
        """Wait for the decisions and return the resume value: a person's answer, or LangChain review decisions."""
        decisions = [await decision for decision in asked]
        if [question.tool.options["name"] for question in questions] != [INTERRUPT]:
            return {"decisions": [_as_review(decision) for decision in decisions]}
        (decision,) = decisions
        if decision.answer is not ApprovalStatus.GRANTED and not self._is_over():
            self._end = EndRequest(commit=False, reason=f"the graph's question was not answered ({decision.answer})")
        try:
            return json.loads(decision.reason or "true")
        except ValueError:
            return decision.reason

    def _give_up(self, why: str) -> None:
        self._gone = self._gone or why

    def _result(self, open_until: datetime | None = None) -> TurnResult:
        turn = self._turns.current
        report = self._saga.report()
        messages = [*self._output.messages]
        committed = report.state is SagaState.COMMITTED
        stands = committed or open_until or (undid_nothing(report) and messages)
        if not stands:
            messages.append(AIMessage(describe_rollback(report)))
        # The thread of a run that has returned is true, unless some of its effects are undone.
        is_thread_true = (stands or report.state is SagaState.KEPT) and not open_until
        return TurnResult(
            session=turn.session,
            turn=turn.turn,
            saga=report,
            verdicts=tuple(self._guard.verdicts[self._earlier_verdicts :]),
            plan=tuple(self._dry_run.plan if self._dry_run else ()),
            usage=self._models.usage,
            # The session gets neither the spending nor the state of an open saga, which silence would undo.
            session_state=self._guard.seen if open_until else self._guard.session_state(),
            thread=self._thread if is_thread_true else self._committed_thread,
            no_effect=committed and not any(step.may_be_in_effect for step in self._saga.steps),
            open_until=open_until,
            messages=messages or [AIMessage(f"The transaction is {report.state}, but the graph gave no answer.")],
        )


def _is_final(error: ActivityError) -> bool:
    """Whether a run was cancelled, or has failed in a way that another would too."""
    cause = error.cause
    return isinstance(cause, CancelledError) or (isinstance(cause, ApplicationError) and cause.non_retryable)


def _why_not_run(error: ActivityError) -> str:
    """Why a graph could not be run. Only an expired conversation is something that a customer can act on."""
    cause = error.cause
    if isinstance(cause, ApplicationError) and cause.message == EXPIRED:
        return EXPIRED
    return for_developer("the graph could not be run", as_one_line(str(cause)))


def _as_review(decision: ClosedApproval) -> JsonObject:
    granted = decision.answer is ApprovalStatus.GRANTED
    return {"type": "approve"} if granted else {"type": "reject", "message": decision.reason}


async def start_saga(turn: TurnInput, saga_id: str) -> workflow.ChildWorkflowHandle[Any, TurnResult]:
    """Start a turn's saga, which outlives its parent. Raises ``WorkflowAlreadyStartedError`` for a used id."""
    return await workflow.start_child_workflow(
        GraphTurn.run,
        turn,
        id=saga_id,
        # Only the workers of its application have the undos of a graph.
        task_queue=turn.graph.task_queue,
        id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
        parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        search_attributes=initial_state(turn.options, turn.principal),
    )


# The turns of one saga: it answers each message, and may wait for the next.


class SagaTurns:
    """Receives a saga's messages from ``RelayedTurn`` workflows, and signals the results back to them."""

    def __init__(self, saga: Executor, first: TurnInput) -> None:
        self.current = self._latest = first
        self._saga, self._answered = saga, False
        workflow.set_signal_handler(NEXT_MESSAGE, self._receive)

    def _receive(self, turn: TurnInput | None) -> None:
        if turn is not None and turn.turn > self._latest.turn:
            self._latest = turn

    def admit(self) -> None:
        """Record the current message. Raises ``SagaFailed`` if it is not from the saga's user."""
        if self.current.principal != self._saga.principal:
            raise SagaFailed(Cause(kind=CauseKind.POLICY, message="another user continued the conversation"))
        if self.current.principal.user is not None:
            self._saga.journal.record_message(self.current.text, by=self.current.principal.user)

    async def advance(self, result: BaseModel, within: timedelta) -> None:
        """Answer the current turn, and wait for the next. Raises ``SagaFailed`` if none comes."""
        deadline, self._answered = workflow.now() + within, True
        await self._answer(result)
        self._saga.check_open()
        if not await wait_until(lambda: self._latest is not self.current, within=within, summary="the next message"):
            raise SagaFailed(Cause(kind=CauseKind.EXPIRED, message=f"no reply came by {as_time(deadline)}"))
        self.current, self._answered = self._latest, False

    async def close(self) -> None:
        """Report the saga's end to the turn that waits, and to the conversation if its last turn was answered."""
        if self._answered:
            await _signal(self.current.session, SETTLED, self._saga.report())
        await self._answer(None)

    async def _answer(self, result: BaseModel | None) -> None:
        await _signal(self._latest.relay.turn if self._latest.relay else None, ANSWERED, result)


async def _signal(workflow_id: str | None, name: str, value: object) -> None:
    if workflow_id is not None:
        # It may have ended.
        with suppress(FailureError):
            await uninterrupted(workflow.get_external_workflow_handle(workflow_id).signal(name, value))


# The model usage of a saga, read from its history, which includes running and terminated sagas.


class _Sent(BaseModel):
    """The relevant part of a graph's request to its saga."""

    decisions: tuple[Decision, ...] = ()


async def usage_in(client: Client, saga_id: str) -> dict[str, Usage]:
    """Sum a saga's model usage by model, from its newest run's history; empty if the workflow does not exist."""
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    decisions: dict[str, ModelDecision] = {}
    for event in history.events if history else ():
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        signal = event.workflow_execution_signaled_event_attributes
        if {update.name, signal.signal_name} & _WITH_DECISIONS:
            payloads = [*update.args.payloads, *signal.input.payloads]
            (sent,) = await client.data_converter.decode(payloads, [_Sent])
            decisions |= {one.id: one for one in sent.decisions if isinstance(one, ModelDecision)}
    usage: dict[str, Usage] = {}
    for decision in decisions.values():
        usage[decision.model] = usage.get(decision.model, Usage()).plus(decision.usage)
    return usage
