"""``GraphTurn``: one or several turns, or a line of a batch, that an application's own graph answers."""

import asyncio
from datetime import datetime, timedelta
from typing import Any

from langchain_core.messages import AIMessage
from temporalio import workflow
from temporalio.common import RetryPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ActivityError
from typing_extensions import override

from countermand.agents.context.messages import Message
from countermand.agents.turn.batch_waits import report_waits
from countermand.agents.turn.request import TurnInput
from countermand.agents.turn.saga_turns import SagaTurns
from countermand.agents.turn.workflow import TurnResult, describe_rollback
from countermand.saga.driven.application import ApplicationSaga
from countermand.saga.driven.described import DescribedTool
from countermand.saga.driven.messages import OpenTransaction
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.history.search_attributes import initial_state
from countermand.saga.model.reports import SagaState, undid_nothing
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.policy.approvals import ClosedApproval
from countermand.saga.policy.calls import Call
from countermand.saga.policy.session import SessionState

RUN_GRAPH, ASK = "run_graph", "countermand.ask"

INTERRUPT = "interrupt"
"""The approval rule of a graph's interrupts, and the tool of those that are not about a call."""

_LONGEST_RUN = timedelta(days=365)


class GraphAnswer(Frozen):
    """What a run added to the conversation, the rest of its state, and what it has read."""

    messages: tuple[Message, ...] = ()
    state: JsonObject | None = None
    seen: SessionState = SessionState()


class Question(Frozen):
    """An interrupt of the graph, as a call for a person to decide."""

    tool: DescribedTool
    args: JsonObject


def transaction_of(turn: TurnInput) -> OpenTransaction:
    """How a turn's saga runs. The heartbeats of its graph take the place of a lease."""
    return OpenTransaction(
        lease=_LONGEST_RUN,
        agent=turn.team.name.rpartition(".")[2] or None,
        session=turn.session,
        policy=turn.team.policy,
        principal=turn.principal,
        # A file is often a third party's text.
        earlier=turn.session_state.merged(SessionState(tainted=bool(turn.attachments))),
        options=turn.options,
    )


@workflow.defn(name="GraphTurn")
class GraphTurn(ApplicationSaga):
    """Starts its own client: for each message, an activity runs the graph, which drives this saga."""

    @workflow.init
    def __init__(self, turn: TurnInput) -> None:
        super().__init__(transaction_of(turn))
        self._turns = SagaTurns(self._saga, turn)
        self._graph_answer, self._earlier_verdicts = GraphAnswer(), 0
        self._committed_state = self._graph_state = turn.graph_state
        self._running: asyncio.Task[None] | None = None

    @workflow.run
    @override
    async def run(self, turn: TurnInput) -> TurnResult:  # pyright: ignore[reportIncompatibleMethodOverride] - only Temporal calls it
        report_waits(self._saga)
        await self._keep_open()
        if self._running is not None:
            if self._end is None:
                self._running.cancel()
            await uninterrupted(asyncio.create_task(workflow.wait_condition(self._running.done)))
        await self._turns.close()
        return self._result()

    @workflow.update(name=ASK)
    async def ask(self, question: Question) -> ClosedApproval:
        """Put an interrupt into the inbox, and wait for the decision."""
        identity = f"{INTERRUPT}/{self._asked}"
        self._ask(identity, Call(question.tool.as_tool(), question.args, self._caller), INTERRUPT)
        return await self._questions[identity][2]

    @override
    async def _wait_for_end(self) -> None:
        while True:
            self._turns.admit()
            turn, self._awaits_message = self._turns.current, False
            self._guard.seen = self._guard.seen.merged(SessionState(tainted=bool(turn.attachments)))
            running = self._running = asyncio.create_task(self._run_graph(turn))
            await workflow.wait_condition(lambda running=running: self._is_over() or running.done())
            if self._is_over():
                return
            result, self._models.usage = self._result(workflow.now() + self._lease), {}
            await self._turns.advance(result, self._lease)
            self._graph_answer, self._earlier_verdicts = GraphAnswer(), len(self._guard.verdicts)

    async def _run_graph(self, turn: TurnInput) -> None:
        graph = turn.team.graph
        try:
            self._graph_answer = await workflow.execute_activity(
                RUN_GRAPH,
                turn.model_copy(update={"graph_state": self._graph_state}),
                result_type=GraphAnswer,
                task_queue=graph and graph.run_queue,
                start_to_close_timeout=_LONGEST_RUN,
                heartbeat_timeout=graph and graph.lease,
                # A second run would repeat the effects that are not declared, and may choose other declared ones.
                retry_policy=RetryPolicy(maximum_attempts=1),
                cancellation_type=workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED,
            )
        except ActivityError:
            self._gone = "the process that ran the graph failed"
            return
        self._guard.seen = self._guard.seen.merged(self._graph_answer.seen)
        if self._graph_answer.state is not None:
            self._graph_state = self._graph_answer.state
        if not self._awaits_message:
            self._gone = "the graph stopped without ending its saga"
        elif turn.relay is None:
            self._gone = "the agent did not call commit_transaction, and a line of a batch gets no further message"

    def _result(self, open_until: datetime | None = None) -> TurnResult:
        turn, report, messages = self._turns.current, self._saga.report(), [*self._graph_answer.messages]
        committed = report.state is SagaState.COMMITTED
        if not (committed or open_until or (undid_nothing(report) and messages)):
            messages.append(AIMessage(describe_rollback(report)))
        return TurnResult(
            session=turn.session,
            turn=turn.turn,
            saga=report,
            verdicts=tuple(self._guard.verdicts[self._earlier_verdicts :]),
            usage=self._models.usage,
            # The session gets neither the spending nor the state of an open saga, which silence would undo.
            session_state=self._guard.seen if open_until else self._guard.session_state(),
            graph_state=self._graph_state if committed or undid_nothing(report) else self._committed_state,
            no_effect=committed and not any(step.may_be_in_effect for step in self._saga.steps),
            open_until=open_until,
            messages=messages or [AIMessage(f"The transaction is {report.state}, but the graph gave no answer.")],
        )


async def start_saga(turn: TurnInput, saga_id: str) -> workflow.ChildWorkflowHandle[Any, TurnResult]:
    """Start a turn's saga, which outlives its parent. Raises ``WorkflowAlreadyStartedError`` for a used id."""
    graph = turn.team.graph
    return await workflow.start_child_workflow(
        "GraphTurn" if graph else "AgentSaga",
        turn,
        result_type=TurnResult,
        id=saga_id,
        # Only the workers of its application have the undos of a graph.
        task_queue=graph and graph.task_queue,
        id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
        parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        search_attributes=initial_state(turn.options, turn.principal),
    )
