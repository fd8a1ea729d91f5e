"""``ChatSession``: orders the turns of one conversation, and names the context that the next one continues.

Two messages that are answered at the same time would each continue the same context, and one answer would be lost. So
every message goes through this workflow, which gives it a number and runs one turn at a time::

    say(id=a)    turn 1 starts
    say(id=b)    turn 2 is queued, and starts with the context that turn 1 has left
    say(id=a)    a client's retry: it gets the ticket of turn 1 again, unless turn 1 was rolled back

The session also keeps the conversation's facts: small named values that tools and MCP clients store.

The messages are stored as a ``SessionContext``; the session holds only a reference to it.
"""

import asyncio
from collections import deque
from itertools import zip_longest
from typing import NamedTuple

from temporalio import workflow
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, ChildWorkflowError, WorkflowAlreadyStartedError

from countermand.agents.chat.session_state import (
    AcceptedTurn,
    MessageEditRequest,
    SendMessageRequest,
    SessionInput,
    SessionStatus,
    TurnState,
)
from countermand.agents.chat.turn_io import TOOL_MISSING, RelayedTurnIds
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.agents.chat.workflows.session_turn import (
    LateRollbackReports,
    SessionTurn,
    TurnRequest,
    TurnSummary,
    add_late_reports,
    after_reset,
    message_id_of,
    summary_of_turn,
    turn_id_of,
)
from countermand.cache.values import FactConflict, PutFactRequest, SessionFact, SessionFacts
from countermand.saga.execution.residuals_workflow import SETTLED
from countermand.saga.history.temporal_queries import owned_by
from countermand.saga.model.access import Ownership
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.reports import SagaReport, is_unresolved
from countermand.saga.model.serialization import violation
from countermand.saga.model.sizes import json_bytes
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import Principal
from countermand.saga.model.workflow_helpers import cancel_workflow, uninterrupted

MAX_FACTS = 100
MAX_FACT_BYTES = 8_000
MAX_FACTS_BYTES = 400_000
MAX_QUEUED = 8
MAX_TURNS = 4_000
"""With these limits, the state of a session that continues as new fits into a payload of 2 MB."""

SHOWN_TURNS = 100
"""How many of the newest turns a status includes."""

# The types of the errors with which a session refuses a message. ``ChatClient`` raises the exceptions of these names.
CLOSED = "SessionClosed"
NOT_OWNER = "AccessDenied"
BUSY = "SessionBusy"
KEY_REUSED = "IdempotencyError"
NOT_EDITABLE = "MessageNotEditable"


class _AcceptedMessage(NamedTuple):
    """The id and the content digest of a message, by which a session recognizes a repeat."""

    turn_id: str
    content: str


@workflow.defn(name="ChatSession", sandboxed=False)
class ChatSession:
    """Runs the turns of a conversation one at a time, in order. Its messages are stored elsewhere."""

    @workflow.init
    def __init__(self, start: SessionInput) -> None:
        self._start = start
        self._id = workflow.info().workflow_id
        self._context = start.context
        self._facts = {fact.name: fact for fact in start.facts}

        # The messages so far. Turns are numbered from 1, and a repeated id belongs to its latest turn.
        self._accepted = [
            _AcceptedMessage(*message) for message in zip_longest(start.turn_ids, start.contents, fillvalue="")
        ]
        self._turn_by_id = {turn_id: turn for turn, turn_id in enumerate(start.turn_ids, start=1)}
        self._queue = deque(start.queued)
        self._ended_turns = len(start.turn_ids) - len(start.queued)
        self._child_started = False

        # How the turns have ended. ``SessionInput`` describes each of these.
        self._rolled_back = {*start.rolled_back}
        self._kept_turns = [*start.kept_turns]
        self._unresolved_sagas = {*start.unresolved_sagas}
        self._open_since = start.open_since
        # The reports of rollbacks that have ended after their turns, and that the context does not mention yet.
        self._late_reports: list[SagaReport] = []

        # Reasons for this run to end.
        self._closed = start.closed
        self._cancelled = False
        self._is_history_outdated = False

    @workflow.run
    async def run(self, start: SessionInput) -> SessionStatus:
        """Serve turns until the session is closed or cancelled, and continue as new whenever the history is long."""
        try:
            await self._serve_turns(last_turn=self._ended_turns + start.turns_per_run)
        except asyncio.CancelledError:
            self._closed = True
            self._cancelled = True

        # An update that is still running when this run ends would fail for its client.
        await uninterrupted(workflow.wait_condition(workflow.all_handlers_finished))
        while self._late_reports:
            await uninterrupted(self._add_late_reports())
        if workflow.cancellation_reason() is not None:
            # The cancel may have arrived during the waits above, which ignore it.
            self._cancelled = True

        has_more_to_serve = bool(self._queue) or not self._closed
        if has_more_to_serve and not self._cancelled:
            workflow.continue_as_new(self._next_input())
        await self._abandon_open_saga("the conversation was closed")
        return self.status()

    async def _serve_turns(self, last_turn: int) -> None:
        """Run turns up to ``last_turn``. Return earlier if the session ends, or needs a new history."""
        while self._ended_turns < last_turn and not self._cancelled and not self._needs_new_history():
            await workflow.wait_condition(self._can_proceed)
            if self._late_reports:
                await self._add_late_reports()
            elif self._queue:
                await self._run_turn(self._queue.popleft())
            else:
                # Nothing is left to do, so the session was closed, or needs a new history.
                return

    @workflow.signal(name="countermand.renew_history")
    def renew_history(self, _reason: str) -> None:
        """Continue with a new history after the current turn, so that the old one's encryption key can be retired."""
        self._is_history_outdated = True

    @workflow.update(name="countermand.say")
    async def say(self, message: SendMessageRequest) -> AcceptedTurn:
        """Queue a message, unless it is a repeat, and return its turn's ticket without waiting for the answer."""
        is_new = self._is_new(message)
        if is_new:
            self._accepted.append(_AcceptedMessage(message.turn_id, message.content))
            self._turn_by_id[message.turn_id] = len(self._accepted)
            self._queue.append(message)
        ticket = self._ticket(self._turn_by_id[message.turn_id])
        return ticket.model_copy(update={"is_repeat": not is_new})

    def _is_new(self, message: SendMessageRequest) -> bool:
        """Whether a message needs a turn. A repeat needs one only if its earlier turn was rolled back."""
        earlier_turn = self._turn_by_id.get(message.turn_id)
        return earlier_turn is None or earlier_turn in self._rolled_back

    @say.validator
    def _check_say(self, message: SendMessageRequest) -> None:
        # Checked here, because a client's own check would lose a race between two first messages.
        ownership = Ownership.of(Principal(user=self._start.user, tenant=self._start.tenant))
        if not ownership.may_control(Principal(user=message.by, tenant=message.tenant)):
            raise ApplicationError("it belongs to another user: start a new one", type=NOT_OWNER)
        if self._closed or workflow.cancellation_reason() is not None:
            raise ApplicationError("the session is closed: start another one", type=CLOSED)
        earlier_turn = self._turn_by_id.get(message.turn_id)
        if earlier_turn is not None and self._accepted[earlier_turn - 1].content != message.content:
            raise ApplicationError("its id was used for another message", type=KEY_REUSED)
        if not self._is_new(message):
            # A repeat only gets its ticket, so the remaining checks don't apply.
            return

        if message.edit and (problem := self.why_not_editable(message.edit)):
            raise ApplicationError(problem, type=NOT_EDITABLE)
        # This worker lacks tools of the graph, and so could not undo their calls.
        if missing := set(self._start.graph.tools) - served_tools().keys():
            raise ApplicationError(str(ToolMissing(*missing)), type=TOOL_MISSING)
        if len(self._accepted) >= MAX_TURNS:
            raise ApplicationError(f"the session has had its {MAX_TURNS:,} turns: start another one", type=CLOSED)
        if len(self._queue) >= MAX_QUEUED:
            raise ApplicationError(
                f"{MAX_QUEUED} turns are already waiting: send the message again when one has ended", type=BUSY
            )

    @workflow.query(name="countermand.why_not_editable")
    def why_not_editable(self, edit: MessageEditRequest) -> str:
        """Return why an edit would be refused now, or an empty string. Clients check this before undoing anything."""
        if self._closed or len(self._accepted) >= MAX_TURNS:
            return "the conversation accepts no more messages: start another one"
        if edit.newest != len(self._accepted):
            return "the conversation has continued meanwhile: look at it again"
        if self._ended_turns < edit.newest:
            return "a message is still being answered: wait for it, or stop it"
        if edit.turn not in self._kept_turns:
            return "this message was replaced or never answered: send a new one"
        return ""

    @workflow.signal(name="countermand.close")
    def close(self) -> None:
        """End the session after the turns that it has accepted."""
        self._closed = True

    @workflow.signal(name=SETTLED)
    def settled(self, report: SagaReport) -> None:
        """Add a notice to the conversation that says how the rollback of an earlier turn ended."""
        self._late_reports.append(report)

    async def _add_late_reports(self) -> None:
        """Add notices of late rollbacks to the context. This runs between turns, so that no turn overwrites them."""
        reports = tuple(self._late_reports)
        late = LateRollbackReports(
            session=self._id,
            tenant=self._start.tenant,
            graph=self._start.graph.name,
            context=self._context,
            reports=reports,
        )
        self._context = await add_late_reports(late)
        # More reports may have arrived meanwhile.
        del self._late_reports[: len(reports)]

        for report in reports:
            if is_unresolved(report):
                self._unresolved_sagas.add(report.id)
            else:
                self._unresolved_sagas.discard(report.id)

        if self._open_since and any(report.id == self._saga_id(self._open_since) for report in reports):
            # The open saga has ended between two turns, as when no reply came in time. The next message begins another.
            self._open_since = None

    @workflow.query(name="countermand.status")
    def status(self) -> SessionStatus:
        """The status of the session."""
        turns = range(1, len(self._accepted) + 1)
        newest = tuple(self._ticket(turn) for turn in turns[-SHOWN_TURNS:])
        return SessionStatus(session=self._id, tenant=self._start.tenant, context=self._context, turns=newest)

    @workflow.query(name="countermand.facts")
    def facts(self) -> SessionFacts:
        """The facts that tools and MCP clients stored."""
        kept = tuple(self._facts.values())
        return SessionFacts(
            tenant=self._start.tenant,
            session=self._id,
            # Facts are never deleted, so the sum of their versions counts all changes.
            version=sum(fact.version for fact in kept),
            facts=kept,
        )

    @workflow.update(name="countermand.put_fact")
    def put_fact(self, put: PutFactRequest) -> SessionFact | FactConflict:
        """Store a fact if its current version is the expected one; 0 means that it does not exist."""
        known = self._facts.get(put.name)
        version = known.version if known else 0
        if version != put.expected_version:
            return FactConflict(current_version=version)
        fact = SessionFact(name=put.name, value=put.value, version=version + 1)
        self._facts[put.name] = fact
        return fact

    @put_fact.validator
    def _check_put_fact(self, put: PutFactRequest) -> None:
        if put.name not in self._facts and len(self._facts) >= MAX_FACTS:
            raise ApplicationError(f"a session has at most {MAX_FACTS} facts: overwrite one", type="TooManyFacts")
        if problem := violation(put.model_dump(mode="json")):
            raise ApplicationError(f"fact {put.name!r}: {problem}", type="FactNoJson")

        size = json_bytes(put.model_dump(mode="json"))
        if size > MAX_FACT_BYTES:
            raise ApplicationError(
                f"fact {put.name!r} has {size:,} bytes, but the limit is {MAX_FACT_BYTES:,}", type="FactTooLarge"
            )
        others = sum(json_bytes(fact.model_dump(mode="json")) for fact in self._facts.values() if fact.name != put.name)
        if others + size > MAX_FACTS_BYTES:
            raise ApplicationError(
                f"the session's facts would have {others + size:,} bytes, but the limit is {MAX_FACTS_BYTES:,}",
                type="TooManyFacts",
            )

    def _ticket(self, turn: int) -> AcceptedTurn:
        return AcceptedTurn(
            turn=turn,
            saga_id=turn_id_of(self._id, turn),
            turn_id=self._accepted[turn - 1].turn_id,
            state=self._state_of(turn),
        )

    def _state_of(self, turn: int) -> TurnState:
        if turn <= self._ended_turns:
            return TurnState.ENDED
        # The next turn starts at once, unless the session was cancelled: then it never does.
        if turn == self._ended_turns + 1 and not self._cancelled:
            return TurnState.RUNNING
        return TurnState.QUEUED

    def _saga_id(self, turn: int) -> str:
        """The id of the saga that a turn begins."""
        return f"{self._id}/s{turn}" if self._start.graph.keep_open else turn_id_of(self._id, turn)

    def _can_proceed(self) -> bool:
        return bool(self._queue or self._late_reports) or self._closed or self._needs_new_history()

    def _needs_new_history(self) -> bool:
        return self._is_history_outdated or workflow.info().is_continue_as_new_suggested()

    async def _run_turn(self, message: SendMessageRequest) -> None:
        """Run the next turn to its end. If the session is cancelled meanwhile, cancel the turn, and still wait."""
        turn = self._ended_turns + 1
        if message.edit:
            # The edited turn and all later ones are withdrawn. The client has undone their sagas, also an open one.
            del self._kept_turns[self._kept_turns.index(message.edit.turn) :]
            self._open_since = None
        relay = self._join_open_saga(turn) if self._start.graph.keep_open else None

        request = TurnRequest(
            session=self._id,
            tenant=self._start.tenant,
            turn=turn,
            message=message,
            context=self._context,
            graph=self._start.graph,
            model=self._start.model,
            options=self._start.options,
            relay=relay,
            unresolved_sagas=tuple(sorted(self._unresolved_sagas)),
        )
        child = asyncio.create_task(self._run_child(request))
        try:
            await asyncio.shield(child)
        except asyncio.CancelledError:
            self._closed = True
            await uninterrupted(self._cancel_child(turn))
            await uninterrupted(child)
            # The cancel is delivered only once, and queued turns must not start after it.
            self._cancelled = True
        self._ended_turns = turn

    def _join_open_saga(self, turn: int) -> RelayedTurnIds:
        """Assign a turn to the saga that waits for a message. If none waits, the turn begins one."""
        if self._open_since is None:
            self._open_since = turn
        saga_id = self._saga_id(self._open_since)
        return RelayedTurnIds(turn=turn_id_of(self._id, turn), saga=saga_id, continues=self._open_since < turn)

    async def _cancel_child(self, turn: int) -> None:
        """Cancel a turn with the session's reason; the caller still waits for its answer."""
        await workflow.wait_condition(lambda: self._child_started)
        reason = workflow.cancellation_reason() or "the session was cancelled"
        await cancel_workflow(message_id_of(self._id, turn), reason)

    async def _run_child(self, request: TurnRequest) -> None:
        """Run a turn's ``SessionTurn``, and record how the turn has ended."""
        summary = await self._summary_of(request)
        if summary is None:
            # The context stays as it was. By default, a summary has no outcome, and assumes effects.
            summary = TurnSummary(context=self._context)
        self._context = summary.context

        # The saga of a terminated turn, which has no outcome, is yet to be undone by its recovery.
        if summary.ending in {None, TurnOutcome.COMPENSATING, TurnOutcome.NEEDS_ATTENTION}:
            self._unresolved_sagas.add(self._saga_id(self._open_since or request.turn))
        if summary.ending is None:
            await self._abandon_open_saga("its turn was terminated")
            return

        self._kept_turns.append(request.turn)
        # Without ``keep_open``, no saga is ever open, and each turn begins one.
        begins_saga = self._open_since in {None, request.turn}
        if summary.ending is not TurnOutcome.OPEN:
            self._open_since = None
        # Only a saga's first message may be tried again. A later one, such as "yes", means nothing by itself.
        if begins_saga and summary.ending is TurnOutcome.COMPENSATED:
            self._rolled_back.add(request.turn)

    async def _summary_of(self, request: TurnRequest) -> TurnSummary | None:
        """Run a turn, and return how it has ended; None if its ``SessionTurn`` was terminated."""
        message_id = message_id_of(self._id, request.turn)
        self._child_started = False
        try:
            handle = await workflow.start_child_workflow(
                SessionTurn.run,
                request,
                id=message_id,
                id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
                parent_close_policy=workflow.ParentClosePolicy.ABANDON,
                search_attributes=owned_by(request.options, Principal(user=request.message.by, tenant=request.tenant)),
            )
        except WorkflowAlreadyStartedError:
            # The turn was started before this session was reset: it must not run again.
            self._child_started = True
            return await after_reset(summary_of_turn, message_id)
        self._child_started = True
        try:
            return await handle
        except ChildWorkflowError:
            return None

    async def _abandon_open_saga(self, reason: str) -> None:
        """Roll back the saga that waits for a message, if there is one."""
        if self._open_since is not None:
            await uninterrupted(cancel_workflow(self._saga_id(self._open_since), reason))
            self._open_since = None

    def _next_input(self) -> SessionInput:
        return self._start.model_copy(
            update={
                "context": self._context,
                "turn_ids": tuple(message.turn_id for message in self._accepted),
                "contents": tuple(message.content for message in self._accepted),
                "rolled_back": tuple(sorted(self._rolled_back)),
                "kept_turns": tuple(self._kept_turns),
                "unresolved_sagas": tuple(sorted(self._unresolved_sagas)),
                "open_since": self._open_since,
                "queued": tuple(self._queue),
                "closed": self._closed,
                "facts": tuple(self._facts.values()),
            }
        )
