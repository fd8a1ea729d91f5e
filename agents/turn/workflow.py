"""``AgentSaga``: one or several turns of a conversation, or one line of a batch, as one saga."""

from datetime import datetime

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from pydantic import Field
from temporalio import activity, workflow
from temporalio.client import WorkflowFailureError

from countermand.agents.context.history import Compacted, Compaction
from countermand.agents.context.messages import Message, Notice, as_notice, refuse_open_calls
from countermand.agents.models.usage import Usage
from countermand.agents.turn.batch_waits import report_waits
from countermand.agents.turn.ending import Ending, ending_of
from countermand.agents.turn.request import BudgetUsed, InThread, ThreadState, TurnInput
from countermand.agents.turn.saga_turns import SagaTurns
from countermand.agents.turn.turn import COMMITTED_BEFORE, Turn
from countermand.saga.execution.activities import heartbeats
from countermand.saga.execution.executor import Executor
from countermand.saga.model.errors import SagaRolledBack
from countermand.saga.model.reports import PlanLine, SagaReport, SagaState, undid_nothing
from countermand.saga.model.serving import served_tools
from countermand.saga.model.types import Frozen
from countermand.saga.model.wording import as_one_line, as_time
from countermand.saga.policy.calls import Verdict
from countermand.saga.policy.completeness import irreversible_steps_if_whole
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.model_budgets import Used
from countermand.saga.policy.session import SessionState
from countermand.saga.transaction import commit_or_roll_back


class TurnResult(Frozen):
    """The result of one user message. Read ``ending`` for the outcome, and ``text`` for the answer.

    Attributes:
        session: The conversation's id, if there is one.
        turn: The turn's number in the conversation.
        saga: The report of its saga.
        verdicts: The policy's decision about each call, in order.
        usage: Requests, tokens and cost, by model.
        session_state: What the policy remembers for the next turn.
        budget_used: How much of its model budget the session has used.
        thread: The checkpoint that the next turn continues from, with the graph's output.
        compaction: How the prompt was shortened, if it was.
        plan: What a dry run would do.
        no_effect: Whether it committed without a lasting effect.
        open_until: Until when the saga waits for the next message, if it is still open.
        messages: The messages that followed the user's, in a form that the next model call accepts.

    Example::

        turn = sagas.chat(team).say("Lend me Dune")
        print(turn.ending, turn.text)
    """

    session: str | None
    turn: int
    saga: SagaReport
    verdicts: tuple[Verdict, ...] = ()
    usage: dict[str, Usage] = Field(default={})
    session_state: SessionState = SessionState()
    budget_used: BudgetUsed = Used()
    thread: InThread = ThreadState()
    compaction: Compacted = Compaction()
    plan: tuple[PlanLine, ...] = ()
    no_effect: bool = Field(default=False, exclude_if=lambda no_effect: not no_effect)
    open_until: datetime | None = Field(default=None, exclude_if=lambda time: time is None)
    messages: list[Message] = Field(min_length=1)

    @property
    def ending(self) -> Ending:
        """How the turn ended."""
        return Ending.OPEN if self.open_until else ending_of(self.saga.state, no_effect=self.no_effect)

    @property
    def text(self) -> str:
        """The answer to the user."""
        answer = self.messages[-1].text or "The model gave no answer."
        if self.open_until is None:
            return answer
        return f"{answer}\n\nNothing is final yet. Without your reply by {as_time(self.open_until)}, it is undone."

    @property
    def conversation(self) -> list[AnyMessage]:
        """``messages``, in which the report of a rollback is marked: it is not an answer of the model."""
        if self.saga.state in {SagaState.COMMITTED, SagaState.OPEN} or undid_nothing(self.saga):
            return self.messages
        return [*self.messages[:-1], as_notice(self.messages[-1], Notice.ROLLBACK)]


@workflow.defn(name="AgentSaga")
class AgentSaga:
    """Agents choose the steps; the saga undoes them unless they commit. Always returns a result, even if cancelled."""

    @workflow.init
    def __init__(self, request: TurnInput) -> None:
        self._saga = Executor(request.options, principal=request.principal, session=request.session)
        self._guard = Guard(self._saga, request.team.policy, served_tools(), request.session_state)
        self._turns = SagaTurns(self._saga, request)
        self._begin_turn()

    @workflow.run
    async def run(self, request: TurnInput) -> TurnResult:  # noqa: ARG002 - ``__init__`` has it
        """Run turns until the saga is committed or rolled back."""
        report_waits(self._saga)
        try:
            async with commit_or_roll_back(self._guard):
                await self._run_agents()
                while open_for := self._turn.open_for:
                    await self._turns.advance(self._result(workflow.now() + open_for), open_for)
                    self._begin_turn()
                    await self._run_agents()
            self._explain_commit()
        except SagaRolledBack as error:
            self._messages = refuse_open_calls(self._messages, "the transaction was rolled back")
            self._messages.append(AIMessage(describe_rollback(error.report)))
        await self._turns.close()
        return self._result()

    def _begin_turn(self) -> None:
        request = self._turns.current
        self._turn = Turn(request, self._guard.for_dry_run() if request.dry_run else self._guard)
        self._messages: list[AnyMessage] = [HumanMessage(request.text)]
        self._earlier_verdicts = len(self._guard.verdicts)

    async def _run_agents(self) -> None:
        # Loaded by the worker's plugin. Clients, which import this class too, start much faster without it.
        from countermand.agents.turn.graph import GRAPH  # noqa: PLC0415

        self._turns.admit()
        request, guard, served = self._turn.request, self._turn.guard, served_tools()
        guard.follows_values = any(served[name].sensitive is not None for name in request.team.tools if name in served)
        guard.remember_message(request.text, with_files=bool(request.attachments))
        steps = GRAPH.astream(
            {"messages": self._messages, "active": request.team.entry.name},
            context=self._turn,
            stream_mode="values",
            config={"recursion_limit": 4 * request.team.max_model_calls},
        )
        try:
            async for state in steps:
                self._messages = state["messages"]
        finally:
            # A whole order needs no person only because its model did not get to say "commit".
            self._saga.expect_irreversible(irreversible_steps_if_whole(guard.policy, self._saga.steps))

    def _explain_commit(self) -> None:
        # Providers reject a conversation with open calls.
        self._messages = refuse_open_calls(self._messages, "the transaction is already committed")
        if isinstance(self._messages[-1], ToolMessage):
            # The model failed, or the turn was cancelled, after the commit or the task's last step.
            self._messages.append(AIMessage(COMMITTED_BEFORE))

    def _result(self, open_until: datetime | None = None) -> TurnResult:
        turn, report = self._turn, self._saga.report()
        return TurnResult(
            session=turn.request.session,
            turn=turn.request.turn,
            saga=report,
            verdicts=tuple(self._guard.verdicts[self._earlier_verdicts :]),
            usage=turn.usage,
            # An open saga counts its own spending, which silence would undo.
            session_state=self._guard.seen if open_until else self._guard.session_state(),
            plan=tuple(turn.dry_run.plan),
            budget_used=turn.budgets.in_session,
            compaction=turn.compaction,
            no_effect=report.state is SagaState.COMMITTED and not turn.left_effects,
            open_until=open_until,
            messages=self._messages[1:],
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
    outcome, nothing_left = _outcome(report)
    return f"{outcome} {(report.cause and report.cause.uncovered) or nothing_left}".rstrip()


def _outcome(report: SagaReport) -> tuple[str, str]:
    """The outcome of the steps; and, if none is in effect, the sentence that says so."""
    why = report.cause.for_customer(report.id).message if report.cause else "the task was not completed"
    cause = as_one_line(why).rstrip(".")
    left = "; ".join(residual.for_customer().message for residual in report.residuals)
    if report.state is SagaState.COMPENSATING:
        return f"Rolling back: {cause}. Still under way: {left}.", ""
    if report.state is SagaState.NEEDS_ATTENTION:
        ended = "Rolled back, but not completely" if any(step.undo_no for step in report.steps) else "Stopped"
        return f"{ended}: {cause}. Still in effect, until an operator resolves it: {left}.", ""
    if left:
        return f"Rolled back: {cause}. Not undone: {left}.", ""
    undone = sorted((step for step in report.steps if step.undo_no), key=lambda step: step.undo_no or 0)
    if not undone:
        return f"Rolled back: {cause}.", "Nothing had been done."
    names = ", ".join(f"{step.tool} (step {step.no})" for step in undone)
    return f"Rolled back: {cause}. Undone, in this order: {names}.", "Nothing remains in effect."


def describe_settlement(report: SagaReport) -> str:
    """How a rollback continued after its turn, for the user."""
    return f"Update on the earlier transaction {report.id}. {describe_rollback(report)}"
