"""``AgentSaga``: one turn of a conversation, or one line of a batch, as one saga."""

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from pydantic import Field
from temporalio import activity, workflow
from temporalio.client import WorkflowFailureError

from countermand.agents.context.history import Compacted, Compaction
from countermand.agents.context.messages import Message, Notice, as_notice, open_calls, refuse_open_calls
from countermand.agents.models.usage import Usage
from countermand.agents.turn.dry_run import PlanLine
from countermand.agents.turn.ending import Ending, ending_of
from countermand.agents.turn.request import BudgetUsed, TurnInput
from countermand.agents.turn.turn import COMMITTED_BEFORE, Turn
from countermand.saga.execution.activities import heartbeats
from countermand.saga.execution.executor import Executor
from countermand.saga.model.errors import SagaRolledBack
from countermand.saga.model.serving import served_tools
from countermand.saga.model.types import Frozen, SagaReport, SagaState
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.calls import Verdict
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.model_budgets import Used
from countermand.saga.policy.session import SessionState
from countermand.saga.transaction import commit_or_roll_back


class TurnResult(Frozen):
    """The result of a turn.

    ``messages`` follow the user's message, in a form that the next model call accepts. ``verdicts`` are the
    guard's, in order; ``session_state``, ``budget_used`` and ``compaction`` are for the session's next turn.
    """

    session: str | None
    turn: int
    saga: SagaReport
    verdicts: tuple[Verdict, ...] = ()
    usage: dict[str, Usage] = Field(default={}, description="By model.")
    session_state: SessionState = SessionState()
    budget_used: BudgetUsed = Used()
    compaction: Compacted = Compaction()
    plan: tuple[PlanLine, ...] = Field(default=(), description="What a dry run would do.")
    no_effect: bool = Field(
        default=False,
        exclude_if=lambda no_effect: not no_effect,
        description="Committed, without any effect that remains.",
    )
    messages: list[Message] = Field(min_length=1)

    @property
    def ending(self) -> Ending:
        """How the turn ended."""
        return ending_of(self.saga.state, no_effect=self.no_effect)

    @property
    def text(self) -> str:
        """The answer to the user."""
        return self.messages[-1].text or "The model gave no answer."

    @property
    def conversation(self) -> list[AnyMessage]:
        """``messages``, in which the report of a rollback is marked: it is not an answer of the model."""
        if self.saga.state is SagaState.COMMITTED:
            return self.messages
        return [*self.messages[:-1], as_notice(self.messages[-1], Notice.ROLLBACK)]


@workflow.defn(name="AgentSaga")
class AgentSaga:
    """Agents choose the steps; the saga undoes them unless they commit. Always returns a result, even if cancelled."""

    @workflow.run
    async def run(self, request: TurnInput) -> TurnResult:
        """Run the turn until it is committed or rolled back."""
        # Loaded by the worker's plugin. Clients, which import this class too, start much faster without it.
        from countermand.agents.turn.graph import GRAPH  # noqa: PLC0415

        messages: list[AnyMessage] = [HumanMessage(request.text)]
        saga = Executor(request.options, principal=request.principal, session=request.session)
        guard = Guard(saga, request.team.policy, served_tools(), request.session_state)
        turn = Turn(request, guard.for_dry_run() if request.dry_run else guard)
        try:
            async with commit_or_roll_back(guard):
                if request.principal.user is not None:
                    saga.journal.record_message(request.text, by=request.principal.user)
                steps = GRAPH.astream(
                    {"messages": messages, "active": request.team.entry.name},
                    context=turn,
                    stream_mode="values",
                    config={"recursion_limit": 4 * request.team.max_model_calls},
                )
                async for state in steps:
                    messages = state["messages"]
            report = saga.report()
        except SagaRolledBack as error:
            report = error.report
            messages = refuse_open_calls(messages, "the transaction was rolled back")
            messages.append(AIMessage(describe_rollback(report)))
        if open_calls(messages):
            # The turn was stopped after its point of no return. Providers reject a conversation with open calls.
            messages = refuse_open_calls(messages, "the transaction was stopped, and is committed")
            messages.append(
                AIMessage("The transaction could no longer be stopped: everything done so far remains in effect.")
            )
        elif isinstance(messages[-1], ToolMessage):
            # The model failed, or the turn was cancelled, after the commit.
            messages.append(AIMessage(COMMITTED_BEFORE))
        return TurnResult(
            session=request.session,
            turn=request.turn,
            saga=report,
            verdicts=tuple(guard.verdicts),
            usage=turn.usage,
            session_state=guard.session_state(),
            plan=tuple(turn.dry_run.plan),
            budget_used=turn.budgets.in_session,
            compaction=turn.compaction,
            no_effect=report.state is SagaState.COMMITTED and not turn.left_effects,
            messages=messages[1:],
        )


@activity.defn(name="result_of_turn")
async def result_of_turn(saga_id: str) -> TurnResult | None:
    """Wait for the result of a turn; None if its workflow was terminated."""
    async with heartbeats():
        try:
            return await activity.client().get_workflow_handle_for(AgentSaga.run, saga_id).result()
        except WorkflowFailureError:
            return None


def describe_rollback(report: SagaReport) -> str:
    """What happened, for the user; not written by the model, which may be what failed."""
    cause = as_one_line(report.cause.message).rstrip(".") if report.cause else "the task was not completed"
    left = "; ".join(residual.message for residual in report.residuals)
    if report.state is SagaState.COMPENSATING:
        return f"Rolling back: {cause}. Still under way: {left}."
    if report.state is SagaState.NEEDS_ATTENTION:
        return f"Rolled back, but not completely: {cause}. Still in effect, until an operator resolves it: {left}."
    undone = sorted((step for step in report.steps if step.undo_no), key=lambda step: step.undo_no or 0)
    if not undone:
        return f"Rolled back: {cause}. Nothing had been done."
    names = ", ".join(f"{step.tool} (step {step.no})" for step in undone)
    return f"Rolled back: {cause}. Undone, in this order: {names}. Nothing remains in effect."


def describe_settlement(report: SagaReport) -> str:
    """How a rollback continued after its turn, for the user."""
    return f"Update on the earlier transaction {report.id}. {describe_rollback(report)}"
