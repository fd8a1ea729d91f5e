"""The activities of ``ChatSession``. They take and return references, so that its history holds no conversation.

Most turns need only ``answer_message``. If that can't finish a turn, ``follow_saga`` leaves it to the turn's saga::

    "Hello"               answer_message runs the graph, and stores the answer              no saga
    "Book the Ritz"       the same; the run starts the saga with its write, and commits it
    ... with approval     answer_message returns at the approval request
                          the saga waits, runs the rest of the graph, and signals the session
                          follow_saga stores the answer
    ... the worker dies   follow_saga starts the saga if necessary, which continues from the last checkpoint
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from langchain_core.messages import AIMessage
from temporalio import activity
from temporalio.client import WorkflowFailureError

from countermand.agents.chat.serving.deferred_saga import DeferredSaga
from countermand.agents.chat.serving.graph_host import GraphHost
from countermand.agents.chat.session_state import (
    LateRollback,
    MessageEditRequest,
    SessionInput,
    TurnRequest,
    TurnSummary,
    why_number_is_reused,
)
from countermand.agents.chat.store import EXPIRED, ConversationStore
from countermand.agents.chat.transcript import TurnTranscript, add_settlement
from countermand.agents.chat.turn_io import TurnInput, TurnResult, without_answer
from countermand.agents.chat.withdrawals import undo_for_edit
from countermand.agents.chat.workflows.chat_session import (
    ADD_SETTLEMENT,
    ANSWER_MESSAGE,
    FOLLOW_SAGA,
    STORE_SESSION,
    UNDO_FOR_EDIT,
    delete_run,
    reopen_session,
)
from countermand.agents.chat.workflows.graph_turn import GraphTurn, transaction_of
from countermand.agents.chat.workflows.run_io import GraphRunInput, GraphRunOutput, RunFailure
from countermand.agents.notices import NoticeRequest
from countermand.cache.values import ContextRef
from countermand.saga.audit.entries import AuditEntry, DecisionEntry, MessageEntry, digest
from countermand.saga.audit.log import AuditLog
from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.history.restore_markers import STOPPED
from countermand.saga.history.runs import describe_workflow, read_closed
from countermand.saga.history.temporal_queries import if_found, read_start_input
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.model_usage import measure_usage
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import Principal
from countermand.saga.recovery.alerts import REOPEN_SESSION
from countermand.saga.workflows.messages import ModelDecision
from countermand.saga.workflows.model_calls import usage_by_model

_APPEND_TIMEOUT = 5
"""Seconds that a turn without a saga waits for the audit log. A saga then takes over, and retries in the background."""


@dataclass(frozen=True)
class SessionActivities:
    """The activities of the sessions that a process serves."""

    store: ConversationStore
    graphs: GraphHost
    audit: AuditLog | None

    @activity.defn(name=ANSWER_MESSAGE)
    async def answer_message(self, request: TurnRequest) -> TurnSummary | None:
        """Make a turn's first run, and store the answer. Returns None if the turn's saga has to continue the turn."""
        async with heartbeats(sparse=True):
            # After a reset or a restore, the turn may have run before. Only its saga can continue it safely.
            was_reset = activity.info().workflow_run_id != request.original_run
            if was_reset or await self.store.read_turn(request.session, request.turn):
                return None
            transcript = await TurnTranscript.read(self.store, request)
            turn = transcript.turn
            if turn.refusal:
                return None

            saga = DeferredSaga(request, turn)
            waits_for_model = bool(turn.options.recovery_time)
            run = GraphRunInput(turn=turn, name=turn.message_id, client=1, waits_for_model=waits_for_model)
            try:
                output = await self.graphs.run(run, saga)
            except CountermandError:
                if saga.has_stopped_run:
                    return None
                raise
            if not saga.is_needed:
                await self._record_model_calls(saga, turn)
                return await self._add_answer(transcript, _result_without_saga(saga, turn, output), has_saga=False)

            handle = activity.client().get_workflow_handle_for(GraphTurn.run, saga.id)
            await handle.signal(GraphTurn.first_run_returned, output)
            # The run may have absorbed the cancel of a worker that exits, which would then wait here forever.
            if output.waits or turn.graph.keep_open or activity.is_cancelled():
                return None
            return await self._add_answer(transcript, await handle.result(), has_saga=True)

    @activity.defn(name=FOLLOW_SAGA)
    async def follow_saga(self, request: TurnRequest, failure: RunFailure | None) -> TurnSummary | None:
        """Make sure that the turn's saga has the turn, and store its answer. Returns None if it has none yet.

        ``failure`` counts unless the first run has delivered its output. It is None while that run goes on.
        """
        async with heartbeats(sparse=True):
            client = activity.client()
            # The answer may have been stored by an activity that was then lost, or before the session was reset.
            stored = await self.store.read_turn(request.session, request.turn)
            described = await describe_workflow(client, request.saga_id)
            if stored and (stored.saga_id or not described):
                return stored.summary

            transcript = await TurnTranscript.read(self.store, request)
            if not described:
                if not request.begins_saga or await read_closed(client, request.saga_id):
                    return await transcript.add_failure(f"{request.saga_id} has ended, and its history has expired")
                await DeferredSaga(request, transcript.turn).start(client)
            elif request.begins_saga:
                began = await read_start_input(client, request.saga_id, TurnInput)
                if began.message_id != request.message.id:
                    return await transcript.add_failure(why_number_is_reused(request.saga_id))

            try:
                result = await _hand_over(request, transcript.turn, failure)
            except WorkflowFailureError as error:
                return await transcript.add_failure(_why_terminated(request.saga_id, error))
            return None if result is None else await self._store_result(transcript, result)

    @activity.defn(name=ADD_SETTLEMENT)
    async def add_settlement(self, late: LateRollback) -> ContextRef | None:
        """Add a notice that says how the rollback of an earlier turn has ended, and return the new context."""
        async with heartbeats(sparse=True):
            principal = Principal(tenant=late.tenant)
            request = NoticeRequest(report=late.report, principal=principal, thread_id=late.session, earlier=True)
            text = await self.graphs.write_notice(late.graph, request)
            return await add_settlement(self.store, late, text)

    @activity.defn(name=UNDO_FOR_EDIT)
    async def undo_for_edit(self, edit: MessageEditRequest, tenant: str) -> MessageEditRequest:
        """Undo the sagas of the turns that a message replaces, and return its edit with the effects that remain."""
        async with heartbeats(sparse=True):
            return await undo_for_edit(activity.client(), edit, tenant)

    @activity.defn(name=STORE_SESSION)
    async def store_session(self, session: str, state: SessionInput | None) -> None:
        """Store the state of a session that closes while it is idle; with None, delete that state.

        A run that starts from that state deletes it before its first turn. Say a client has read the state, and has
        started the run only after ``admin forget`` began. The run's input has the user's facts, so it is deleted too.
        """
        async with heartbeats(sparse=True):
            if state is None and not await self.store.may_reopen(session):
                await delete_run(activity.client(), session, activity.info().workflow_run_id or "")
                raise CountermandError(EXPIRED)
            await self.store.write_idle_session(session, state)

    @activity.defn(name=REOPEN_SESSION)
    async def reopen_session(self, session: str) -> None:
        """Start an idle session again, for a saga that has to signal it."""
        await reopen_session(activity.client(), session)

    async def _store_result(self, transcript: TurnTranscript, result: TurnResult) -> TurnSummary:
        """End a turn with its saga's last result, which may be the answer to another message."""
        request = transcript.request
        if result.turn != request.turn:
            result = await self._result_of_late_message(request, result)
        if result.turn_id != request.message.turn_id:
            return await transcript.add_failure(why_number_is_reused(request.saga_id))
        return await self._add_answer(transcript, result, has_saga=True)

    async def _add_answer(self, transcript: TurnTranscript, result: TurnResult, *, has_saga: bool) -> TurnSummary:
        return await transcript.add_answer(await self.graphs.in_own_words(transcript.turn, result), has_saga=has_saga)

    async def _result_of_late_message(self, request: TurnRequest, last: TurnResult) -> TurnResult:
        """Answer a message whose open saga has ended first. "Yes, book it" would confirm what no longer exists."""
        notice = NoticeRequest(
            report=last.saga, principal=request.message.sender, thread_id=request.session, message_ignored=True
        )
        text = await self.graphs.write_notice(request.graph.name, notice)
        kept = last.model_dump(include={"session", "saga", "session_state", "thread"})
        return TurnResult(**kept, turn=request.turn, turn_id=request.message.turn_id, messages=[AIMessage(text)])

    async def _record_model_calls(self, saga: DeferredSaga, turn: TurnInput) -> None:
        """Add a turn without a saga to the audit log and the metrics, as its saga would have."""
        if self.audit and (entries := _audit_entries(turn, saga.model_calls)):
            appending = self.audit.submit(saga.id, entries)
            await asyncio.wait_for(asyncio.wrap_future(appending), _APPEND_TIMEOUT)
        for call in saga.model_calls:
            measure_usage(activity.metric_meter(), call.model, call.usage)


async def _hand_over(request: TurnRequest, turn: TurnInput, failure: RunFailure | None) -> TurnResult | None:
    """Send a turn to its saga. Returns the turn's result, or the saga's last one, or None if it has neither yet.

    Raises:
        WorkflowFailureError: The saga was terminated.
    """
    saga = activity.client().get_workflow_handle_for(GraphTurn.run, request.saga_id)
    # The cancel comes first, so that the saga starts no further run.
    if request.message.cancel_reason:
        await if_found(saga.cancel(reason=request.message.cancel_reason))
    await if_found(saga.signal(GraphTurn.continue_turn, args=[turn, failure]))

    described = await saga.describe()
    if described.close_time is None:
        result = await saga.query(GraphTurn.last_result)
        if result is None:
            return None
        if result.open_until:
            return result if result.turn == turn.turn else None
    return await saga.result()


def _why_terminated(saga_id: str, error: WorkflowFailureError) -> str:
    why = as_one_line(str(error.cause))
    # ``STOPPED`` is the reason with which the restore of a backup terminates a saga.
    outcome = "a person has to resolve it" if why == STOPPED else "recovery undoes it"
    return f"{saga_id} was terminated ({why}); {outcome}"


def _result_without_saga(saga: DeferredSaga, turn: TurnInput, output: GraphRunOutput) -> TurnResult:
    report = SagaReport(id=saga.id, state=SagaState.COMMITTED)
    return TurnResult(
        session=turn.session,
        turn=turn.turn,
        turn_id=turn.turn_id,
        saga=report,
        usage=usage_by_model(saga.model_calls),
        session_state=transaction_of(turn).earlier.merged(output.seen),
        thread=output.thread,
        no_effect=True,
        messages=[*output.messages] or [without_answer(report)],
    )


def _audit_entries(turn: TurnInput, model_calls: Sequence[ModelDecision]) -> list[AuditEntry]:
    """The message and the decisions. There is no close, since a saga may still take the turn over, and end it."""
    now = datetime.now(UTC)
    entries: list[AuditEntry] = []
    if user := turn.principal.stored.user:
        entries.append(MessageEntry(seq=1, time=now, actor=f"customer:{user}", text=digest(turn.text)))
    for call in model_calls:
        actor = f"agent:{call.agent or turn.graph.agent}"
        seq = len(entries) + 1
        entries.append(
            DecisionEntry(seq=seq, time=now, actor=actor, model=call.model, prompt=call.prompt, reply=call.reply)
        )
    return [entry.model_copy(update={"tenant": turn.principal.stored.tenant}) for entry in entries]
