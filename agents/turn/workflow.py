"""``AgentSaga``: one turn of a conversation, or one line of a batch, as one saga."""

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from pydantic import Field
from temporalio import activity, workflow
from temporalio.client import WorkflowFailureError

from countermand.agents.context.messages import Message, Notice, as_notice, open_calls, refuse_open_calls
from countermand.agents.guard.dry_run import PlanLine
from countermand.agents.guard.guard import Verdict
from countermand.agents.guard.ownership import OwnedIds
from countermand.agents.guard.spending import Spent
from countermand.agents.models.usage import Usage
from countermand.agents.turn.ending import Ending, ending_of
from countermand.agents.turn.request import BudgetUsed, TurnInput
from countermand.agents.turn.turn import COMMITTED_BEFORE, MAX_THOUGHTS, Turn
from countermand.saga import SagaReport, SagaRolledBack, SagaState, transaction
from countermand.saga.execution.activities import heartbeats
from countermand.saga.model.types import Frozen
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.model_budgets import Used


class TurnResult(Frozen):
    """The result of a turn.

    ``messages`` follow the customer's message, in a form that the next model call accepts. ``verdicts`` are the
    guard's, in order; ``spent``, ``tainted``, ``owned`` and ``budget_used`` are for the session's next turn.
    """

    session: str | None
    turn: int
    saga: SagaReport
    verdicts: tuple[Verdict, ...] = ()
    usage: dict[str, Usage] = Field(default={}, description="By model.")
    spent: Spent = Spent()
    tainted: bool = False
    owned: OwnedIds = ()
    budget_used: BudgetUsed = Used()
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
        """The answer to the customer."""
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
        turn: Turn | None = None
        try:
            async with transaction(request.options, session=request.session) as saga:
                turn = Turn(request, saga)
                if request.by is not None:
                    saga.journal.record_message(request.text, by=request.by)
                steps = GRAPH.astream(
                    {"messages": messages, "active": request.team.entry.name},
                    context=turn,
                    stream_mode="values",
                    config={"recursion_limit": 4 * MAX_THOUGHTS},
                )
                async for state in steps:
                    messages = state["messages"]
                await saga.commit()
            report = saga.report()
        except SagaRolledBack as error:
            report = error.report
            messages = refuse_open_calls(messages, "the transaction was rolled back")
            messages.append(AIMessage(_describe_rollback(report)))
        if open_calls(messages):
            # The turn was stopped after its point of no return. Providers reject a conversation with open calls.
            messages = refuse_open_calls(messages, "the transaction was stopped, and is committed")
            messages.append(
                AIMessage("The order could no longer be stopped: everything done so far remains in effect.")
            )
        elif isinstance(messages[-1], ToolMessage):
            # The model failed, or the turn was cancelled, after the commit.
            messages.append(AIMessage(COMMITTED_BEFORE))
        return TurnResult(
            session=request.session,
            turn=request.turn,
            saga=report,
            verdicts=tuple(turn.guard.verdicts) if turn else (),
            usage=turn.usage if turn else {},
            # Orders that were undone don't count; those whose undo failed do.
            spent=turn.guard.total_spent() if turn else request.spent,
            plan=tuple(turn.dry_run.plan) if turn else (),
            tainted=turn.guard.tainted if turn else request.tainted,
            owned=turn.guard.owned if turn else request.owned,
            budget_used=turn.budgets.in_session if turn else request.budget_used,
            no_effect=report.state is SagaState.COMMITTED and not (turn and turn.left_effects),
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


def _describe_rollback(report: SagaReport) -> str:
    """What happened, for the customer; not written by the model, which may be what failed."""
    cause = as_one_line(report.cause.message).rstrip(".") if report.cause else "the order was not completed"
    if report.state is SagaState.NEEDS_ATTENTION:
        left = "; ".join(residual.message for residual in report.residuals)
        return f"Rolled back, but not completely: {cause}. Still in effect, until an operator resolves it: {left}."
    undone = sorted((step for step in report.steps if step.undo_no), key=lambda step: step.undo_no or 0)
    if not undone:
        return f"Rolled back: {cause}. Nothing had been done."
    names = ", ".join(f"{step.tool} (step {step.no})" for step in undone)
    return f"Rolled back: {cause}. Undone, in this order: {names}. Nothing remains in effect."
