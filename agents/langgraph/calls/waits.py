"""Lets a call wait for a person's answer, or for a provider that has not finished it.

A run that can be resumed is usually interrupted, so that no process has to stay for it. Any other run blocks.
"""

from datetime import UTC, datetime, timedelta

from langgraph.errors import GraphInterrupt
from langgraph.types import Interrupt

from countermand.agents.langgraph.approvals import (
    ApprovalRequestRef,
    ReviewDecision,
    TextApprovalPrompt,
    interrupt_for,
    text_interrupt_for,
)
from countermand.agents.langgraph.calls.task_context import TaskContext
from countermand.agents.langgraph.table.open_question import left_out
from countermand.agents.langgraph.table.rows import CallRow
from countermand.agents.langgraph.transaction.questions import ask_about_rest, can_ask
from countermand.agents.langgraph.transaction.transaction import Transaction, logger
from countermand.saga.client.loop_bridge import CallerCancelled, WaitingCaller
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import ApprovalRequest, PendingStep

_LONGEST_BLOCK = timedelta(hours=1)
"""A run that can be resumed is interrupted, rather than wait longer than this for a pending step."""

_POLL_BACKOFF = Backoff(0.1, 5, factor=1.5)
"""Seconds between two queries of a pending step."""


class CallWaits:
    """The waits of one call. Each either returns when the call is to be sent again, or raises ``GraphInterrupt``."""

    def __init__(self, transaction: Transaction, task: TaskContext, row: CallRow) -> None:
        self._transaction = transaction
        self._task = task
        self._row = row

    async def for_approval(self, approval: ApprovalRequest, caller: WaitingCaller, *, tells_model: bool) -> None:
        """Interrupt the run for an approval; or, if the run could not be resumed, wait for a decision in the inbox.

        If the call ``tells_model`` of a refusal, that is how the model gets a reply which is neither yes nor no.
        """
        if recorder := self._transaction.recorder:
            await recorder.on_approval_request(approval)
        served = self._transaction.served
        task_id = self._task.resumable_id
        # Say a tool runs a subagent on a thread of its own. The subagent's tasks can't pause our run, but the tool's
        # task can. That is enough for a text approval, which the enclosing tasks raise again when they end.
        can_pause = any(task.resumable_id for task in self._task.lineage())
        if self._transaction.asks_in_text and can_pause:
            await self._for_text_approval(approval, tells_model=tells_model)
            return

        # No task raises the other kinds of approval interrupt again, so they need the call's own task to be resumable.
        if task_id is None:
            self._check_may_block(approval)
        if task_id is None or self._transaction.options.approvals == "inbox" or self._would_repeat_undeclared():
            await self._await_approval(approval, caller)
            return
        if served:
            # The decision comes from the inbox, and the turn then starts another run.
            raise await self._suspension(Interrupt.from_ns({"countermand_approval": approval.id}, task_id))
        self._row.await_approval(ApprovalRequestRef.about(approval))
        raise await self._suspension(interrupt_for(approval))

    def _check_may_block(self, approval: ApprovalRequest) -> None:
        """Raise ``CountermandError`` instead of blocking a graph whose caller would never see the approval request."""
        transaction = self._transaction
        is_in_block = not self._task.position
        needs_other_person = approval.requester is not None
        if transaction.served or is_in_block or needs_other_person or transaction.options.approvals == "inbox":
            return
        raise CountermandError(
            f"{approval.tool} needs an approval, and this run can't be interrupted to ask for it: give the graph a "
            "checkpointer and a thread_id, wait for 'countermand approvals grant' with wrap(approvals='inbox'), or "
            "declare the tool with approval='never'"
        )

    def _would_repeat_undeclared(self) -> bool:
        """Whether this is a served run that must not pause: the next run would call its undeclared tools again."""
        served = self._transaction.served
        return served is not None and bool(served.undeclared)

    async def _for_text_approval(self, approval: ApprovalRequest, *, tells_model: bool) -> None:
        """Ask for a plain yes or no, unless the run's input has replied already."""
        transaction = self._transaction
        row = self._row
        replies = transaction.replies
        tool = transaction.graph_tools.find(approval.tool)
        principal = transaction.saga_client.start.principal
        own, request = await text_interrupt_for(
            approval, (tool and tool.summary) or "", principal, transaction.options.notice
        )
        if replies.approved and replies.approved.asks_same_as(request):
            replies.approved = None
            row.answer_approval(request, ReviewDecision(type="approve"))
        elif row.identity in replies.waiting and tells_model and not approval.requester:
            # With a ``requester``, this would withdraw the request that another person is reviewing.
            row.answer_approval(request, ReviewDecision(type="reject"))
            row.is_undecided = True
        else:
            interrupts = self._as_only_prompt(own)
            if self._prompt(own).interrupt.id == own.id:
                row.await_approval(request)
            raise await self._suspension(*interrupts)

    def _prompt(self, own: Interrupt) -> TextApprovalPrompt:
        """The run's text approval, which is this one unless another call was first."""
        return self._transaction.text_approvals.setdefault(self._task.position[0].graph, TextApprovalPrompt(own))

    def _as_only_prompt(self, own: Interrupt) -> tuple[Interrupt, ...]:
        """The interrupts with which the call pauses its task to ask for a plain yes or no.

        A plain yes names no call, so a run prompts only for its first such call. The other calls pause too,
        and ask when the run is resumed.
        """
        interrupts = self._prompt(own).raise_at(self._task.position)
        # A subagent with a thread of its own returns at the interrupt. Each enclosing task then raises it again.
        for task in self._task.lineage():
            task.must_pause(interrupts)
        return interrupts

    async def for_choice(self) -> None:
        """Before an irreversible call, ask about the refusals that hold it back, if the customer may decide."""
        transaction = self._transaction
        if not can_ask(transaction) or self._task.resumable_id is None or self._would_repeat_undeclared():
            return
        if refused := left_out(transaction.calls, transaction.policy, next_tool=self._row.tool):
            own = await ask_about_rest(transaction, refused, goes_on=True)
            raise await self._suspension(*(self._as_only_prompt(own) if transaction.asks_in_text else (own,)))

    async def _await_approval(self, approval: ApprovalRequest, caller: WaitingCaller) -> None:
        """Block the call until a person decides in the inbox. Raises if the transaction fails meanwhile."""
        logger.warning(
            "%s waits for a person: run 'countermand approvals grant %s', or declare it with approval='never'",
            approval.tool,
            approval.id,
        )
        while not caller.left and await self._transaction.saga_client.is_pending(approval.id):
            self._transaction.check_open()

    async def for_provider(self, pending: PendingStep, caller: WaitingCaller) -> None:
        """Wait until a pending step changes; or interrupt the run, if its user has to act or the wait may be long."""
        transaction = self._transaction
        shown = {"pending": pending.model_dump(mode="json")}
        # The URL is a page on which the provider waits for the user, as for the confirmation of a payment.
        needs_user = bool(pending.url)
        may_take_long = pending.deadline - datetime.now(UTC) > _LONGEST_BLOCK
        # A served run prefers to give up its worker, since its turn starts another run by itself. A call that is being
        # recovered is answered as pending only once its caller has waited for long enough.
        should_pause = transaction.served is not None or needs_user or may_take_long or pending.is_recovery
        task_id = self._task.resumable_id
        if should_pause and task_id is not None and not self._would_repeat_undeclared():
            raise await self._suspension(Interrupt.from_ns(shown, task_id))

        caller.send({"countermand": "pending", "saga": transaction.saga_client.id, **shown})
        if not transaction.served:  # The chat or batch of a served graph shows it itself.
            log_pending(pending, transaction.saga_client.id)
        pauses = _POLL_BACKOFF.seconds()
        while await transaction.saga_client.still_awaits(pending, after=next(pauses)):
            if caller.left:
                raise CallerCancelled
            transaction.check_open()

    async def _suspension(self, *interrupts: Interrupt) -> GraphInterrupt:
        """Save the run's state, and return the error that pauses the run.

        Unlike ``interrupt()``, it consumes none of the task's resume values.
        """
        await self._transaction.save()
        # A fallback or an ``except`` around the tool may swallow the error. The task then raises it when it ends.
        self._task.must_pause(interrupts)
        return GraphInterrupt(interrupts)


def is_for_pending(interrupt: Interrupt) -> bool:
    """Whether a pending step has raised an interrupt."""
    match interrupt.value:
        case {"pending": {"key": str(), "step_no": int()}}:
            return True
        case _:
            return False


def log_pending(pending: PendingStep, saga_id: str) -> None:
    """Log why a call blocks. The step's URL is left out, since whoever has it can act in the user's place."""
    logger.warning("%s: see 'countermand saga show %s'", pending.model_copy(update={"url": None}), saga_id)
