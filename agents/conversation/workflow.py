"""``ChatSession``: one conversation as an entity workflow; each turn is a child ``GraphTurn``."""

import asyncio
from collections import deque
from datetime import timedelta

from langchain_core.messages import AIMessage
from temporalio import workflow
from temporalio.exceptions import ApplicationError, ChildWorkflowError, WorkflowAlreadyStartedError

from countermand.agents.context.attachments import (
    user_message,
)
from countermand.agents.context.ledger_note import TRANSACTIONS
from countermand.agents.context.messages import (
    Notice,
    as_json,
    as_notice,
    cut_back,
    drop_oldest_turns,
    instruction_messages,
    turn_starts,
    with_instruction_digests,
)
from countermand.agents.conversation.state import Edit, Say, SessionInput, SessionStatus, TurnState, TurnTicket
from countermand.agents.team.definition import Team
from countermand.agents.turn.ending import Ending
from countermand.agents.turn.messages import (
    TOOL_MISSING,
    Relay,
    TurnInput,
    TurnResult,
    describe_settlement,
    result_of_turn,
)
from countermand.agents.turn.relay import start_turn
from countermand.cache.values import Context, ContextRef, Fact, FactConflict, Facts, PutFact
from countermand.saga.execution.residuals import SETTLED
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.in_workflow import cancel_workflow, uninterrupted
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT
from countermand.saga.model.sizes import json_bytes
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import Principal
from countermand.saga.model.values import violation

MAX_FACTS = 100
MAX_FACT_BYTES = 8_000
MAX_FACTS_BYTES = 400_000
MAX_QUEUED = 8
MAX_TURNS = 4_000
"""With these limits, the state of a session that continues as new fits into a payload of 2 MB."""

RESET_TURN_TIMEOUT = timedelta(days=1)
"""The time limit of one attempt to wait for a turn that was started before the session was reset."""

SHOWN_TURNS = 100
"""How many of the newest turns a status includes."""

CLOSED, BUSY = "SessionClosed", "SessionBusy"
"""The errors for a message that is not accepted: the session takes no more messages, or none for now."""

KEY_REUSED, NOT_EDITABLE = "IdempotencyError", "NotEditable"


@workflow.defn(name="ChatSession")
class ChatSession:
    """Keeps a conversation, and runs its turns one at a time, in order."""

    @workflow.init
    def __init__(self, start: SessionInput) -> None:
        self._start = start
        self._conversation = [*start.conversation]
        self._version = start.version
        self._turn_ids, self._contents = [*start.turn_ids], [*start.contents]
        self._turns = {turn_id: turn for turn, turn_id in enumerate(start.turn_ids, start=1)}
        self._rolled_back, self._kept_turns = {*start.rolled_back}, [*start.kept_turns]
        self._asked_tools = {*start.asked_tools}
        self._turns_with_effects = [*start.turns_with_effects]
        self._open_since = start.open_since
        self._queue = deque(start.queued)
        self._ended_turns = len(start.turn_ids) - len(start.queued)
        self._team = with_instruction_digests(start.team)
        self._closed, self._cancelled = start.closed, False
        self._child_started = False
        self._in_turn = False
        self._settled: list[SagaReport] = []
        self._facts = {fact.name: fact for fact in start.facts}
        self._session_state = start.session_state
        self._thread, self._said = start.thread, start.said
        self._ref: ContextRef = self._context().ref

    @workflow.run
    async def run(self, start: SessionInput) -> SessionStatus:
        """Serve turns until closed or cancelled."""
        try:
            until = self._ended_turns + start.turns_per_run
            while self._ended_turns < until and not (self._cancelled or workflow.info().is_continue_as_new_suggested()):
                await workflow.wait_condition(self._can_proceed)
                if not self._queue:
                    break
                await self._run_turn(self._queue.popleft())
        except asyncio.CancelledError:
            self._closed = self._cancelled = True
        await uninterrupted(workflow.wait_condition(workflow.all_handlers_finished))
        if not self._cancelled and (self._queue or not self._closed):
            workflow.continue_as_new(self._next_input())
        await self._abandon_open_saga("the conversation was closed")
        return self.status()

    @workflow.update(name="countermand.say")
    async def say(self, message: Say) -> TurnTicket:
        """Queue a message, unless it is a repeat, and return its turn's ticket without waiting for the answer."""
        if is_new := self._is_new(message):
            self._turn_ids.append(message.turn_id)
            self._contents.append(message.content)
            self._turns[message.turn_id] = len(self._turn_ids)
            self._queue.append(message)
        return self._ticket(self._turns[message.turn_id]).model_copy(update={"is_repeat": not is_new})

    def _is_new(self, message: Say) -> bool:
        return message.turn_id not in self._turns or self._turns[message.turn_id] in self._rolled_back

    @say.validator
    def _check_say(self, message: Say) -> None:
        if self._closed or workflow.cancellation_reason() is not None:
            raise ApplicationError("the session is closed: start another one", type=CLOSED)
        if message.turn_id in self._turns and self._contents[self._turns[message.turn_id] - 1] != message.content:
            raise ApplicationError("its id was used for another message", type=KEY_REUSED)
        if not self._is_new(message):
            return
        if message.edit and (problem := self.why_not_editable(message.edit)):
            raise ApplicationError(problem, type=NOT_EDITABLE)
        if missing := self._team.tools - served_tools().keys():
            raise ApplicationError(str(ToolMissing(*missing)), type=TOOL_MISSING)
        if len(self._turn_ids) >= MAX_TURNS:
            raise ApplicationError(f"the session has had its {MAX_TURNS:,} turns: start another one", type=CLOSED)
        if len(self._queue) >= MAX_QUEUED:
            raise ApplicationError(
                f"{MAX_QUEUED} turns are already waiting: send the message again when one has ended", type=BUSY
            )

    @workflow.query(name="countermand.why_not_editable")
    def why_not_editable(self, edit: Edit) -> str:
        """Return why an edit would be refused now, or an empty string. Clients check this before undoing anything."""
        if self._closed or len(self._turn_ids) >= MAX_TURNS:
            return "the conversation accepts no more messages: start another one"
        if edit.newest != len(self._turn_ids):
            return "the conversation has continued meanwhile: look at it again"
        if self._ended_turns < edit.newest:
            return "a message is still being answered: wait for it, or stop it"
        if edit.turn not in self._kept_turns:
            return "this message was replaced, summarized or never answered: send a new one"
        return ""

    @workflow.signal(name="countermand.close")
    def close(self) -> None:
        """End the session after the turns that it has accepted."""
        self._closed = True

    @workflow.signal(name=SETTLED)
    def settled(self, report: SagaReport) -> None:
        """Add a notice to the conversation that says how the rollback of an earlier turn ended."""
        self._settled.append(report)
        # Deferred during a turn, which reads the context by its version.
        if not self._in_turn:
            self._add_settlements()

    def _add_settlements(self) -> None:
        if self._settled:
            self._conversation += [
                as_notice(AIMessage(describe_settlement(report)), Notice.SETTLEMENT) for report in self._settled
            ]
            if self._open_since and any(report.id == self._saga_id(self._open_since) for report in self._settled):
                self._open_since = None
            self._said += len(self._settled)
            self._settled.clear()
            self._version += 1
            self._ref = self._context().ref

    @workflow.query(name="countermand.status")
    def status(self) -> SessionStatus:
        """The status of the session."""
        newest = tuple(map(self._ticket, range(1, len(self._turn_ids) + 1)[-SHOWN_TURNS:]))
        return SessionStatus(session=workflow.info().workflow_id, version=self._version, turns=newest)

    @workflow.query(name="countermand.context")
    def context(self) -> Context:
        """The conversation that the next turn continues."""
        return self._context()

    @workflow.query(name=TRANSACTIONS)
    def transactions(self) -> list[str]:
        """The ids of the sagas that may have had effects, oldest first."""
        return [self._saga_id(turn) for turn in self._turns_with_effects]

    @workflow.query(name="countermand.facts")
    def facts(self) -> Facts:
        """The facts that tools and MCP clients stored."""
        kept = tuple(self._facts.values())
        return Facts(
            tenant=self._start.tenant,
            session=workflow.info().workflow_id,
            # Facts are never deleted, so the sum of their versions counts all changes.
            version=sum(fact.version for fact in kept),
            facts=kept,
        )

    @workflow.update(name="countermand.put_fact")
    def put_fact(self, put: PutFact) -> Fact | FactConflict:
        """Store a fact if its current version is the expected one; 0 means that it does not exist."""
        known = self._facts.get(put.name)
        version = known.version if known else 0
        if version != put.expected_version:
            return FactConflict(current_version=version)
        fact = Fact(name=put.name, value=put.value, version=version + 1)
        self._facts[put.name] = fact
        return fact

    @put_fact.validator
    def _check_put_fact(self, put: PutFact) -> None:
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

    def _ticket(self, turn: int) -> TurnTicket:
        turn_id, state = self._turn_ids[turn - 1], TurnState.QUEUED
        if turn <= self._ended_turns:
            state = TurnState.ENDED
        elif turn == self._ended_turns + 1 and not self._cancelled:
            state = TurnState.RUNNING
        return TurnTicket(turn=turn, saga_id=self._turn_id(turn), turn_id=turn_id, state=state)

    def _saga_id(self, turn: int) -> str:
        """The id of the saga that a turn begins."""
        return f"{workflow.info().workflow_id}/s{turn}" if self._team.spans_messages else self._turn_id(turn)

    def _turn_id(self, turn: int) -> str:
        return f"{workflow.info().workflow_id}/t{turn}"

    def _can_proceed(self) -> bool:
        return bool(self._queue) or self._closed or workflow.info().is_continue_as_new_suggested()

    async def _run_turn(self, message: Say) -> None:
        turn = self._ended_turns + 1
        if message.edit:
            self._cut_back(message.edit)
        saga_id, relay = self._turn_id(turn), None
        if self._team.spans_messages:
            self._open_since = self._open_since or turn
            relay = Relay(turn=saga_id, saga=self._saga_id(self._open_since), continues=self._open_since < turn)
        request = TurnInput(
            text=message.text,
            attachments=message.attachments,
            model=self._start.model,
            team=self._team_of_turn(),
            session=workflow.info().workflow_id,
            turn=turn,
            context=self._ref,
            principal=Principal(user=message.by, tenant=self._start.tenant),
            session_state=self._session_state,
            thread=self._thread,
            said=self._said,
            confirmed=message.confirmed,
            relay=relay,
            withdrawn=message.edit and message.edit.withdrawn,
            options=self._start.options,
        )
        self._in_turn = True
        child = asyncio.create_task(self._run_child(saga_id, request))
        try:
            await asyncio.shield(child)
        except asyncio.CancelledError:
            self._closed = True
            await uninterrupted(self._cancel_child(saga_id))
            await uninterrupted(child)
            # The cancel is delivered only once, and queued turns must not start after it.
            self._cancelled = True
        self._ended_turns, self._in_turn = turn, False
        self._add_settlements()

    def _cut_back(self, edit: Edit) -> None:
        place = self._kept_turns.index(edit.turn)
        kept = cut_back(self._conversation, len(self._kept_turns) - place, edit.withdrawn)
        self._conversation, self._said = kept, self._said - len(self._conversation) + len(kept)
        del self._kept_turns[place:]
        self._thread, self._open_since = edit.thread, None
        self._asked_tools |= {effect.tool for effect in edit.withdrawn.remains}
        self._version += 1
        self._ref = self._context().ref

    def _team_of_turn(self) -> Team:
        """Return the team, with approval required for each tool that has an effect which an edit could not undo.

        A model may repeat such a call with other arguments, so every call of the tool needs approval.
        """
        approvals = self._team.policy.approvals | dict.fromkeys(sorted(self._asked_tools), "always")
        return self._team.model_copy(update={"policy": self._team.policy.model_copy(update={"approvals": approvals})})

    async def _cancel_child(self, saga_id: str) -> None:
        """Cancel the saga with the session's reason; the caller still waits for its answer."""
        await workflow.wait_condition(lambda: self._child_started)
        reason = workflow.cancellation_reason() or "the session was cancelled"
        await cancel_workflow(saga_id, reason)

    async def _run_child(self, saga_id: str, request: TurnInput) -> None:
        self._child_started = False
        try:
            handle = await start_turn(request, saga_id)
            self._child_started = True
            result: TurnResult | None = await handle
        except WorkflowAlreadyStartedError:
            # The turn was started before this session was reset: it must not run again.
            self._child_started = True
            result = await workflow.execute_activity(
                result_of_turn,
                saga_id,
                summary="result of the turn before the reset",
                start_to_close_timeout=RESET_TURN_TIMEOUT,
                heartbeat_timeout=HEARTBEAT_TIMEOUT,
            )
        except ChildWorkflowError as error:
            # It was terminated: recovery undoes it, and the conversation continues without it.
            workflow.logger.warning("turn %s ended without an answer: %s", saga_id, error)
            result = None
        begins_saga = self._open_since in {None, request.turn}
        if begins_saga and (result is None or (result.saga.steps and not result.no_effect)):
            self._turns_with_effects.append(request.turn)
        if result is None:
            await self._abandon_open_saga("its turn was terminated")
        else:
            self._open_since = self._open_since if result.open_until else None
            self._continue_from(request, result)
            # A later message of a saga, such as "yes", means nothing without the earlier ones.
            if begins_saga and result.ending is Ending.COMPENSATED:
                self._rolled_back.add(request.turn)

    async def _abandon_open_saga(self, reason: str) -> None:
        if self._open_since is not None:
            await uninterrupted(cancel_workflow(self._saga_id(self._open_since), reason))
            self._open_since = None

    def _continue_from(self, request: TurnInput, result: TurnResult) -> None:
        self._session_state = result.session_state
        self._thread, self._said = result.thread, self._said + 1 + len(result.messages)
        # A file that the provider did not accept would make every later turn fail too.
        said = user_message(request.text, request.attachments if result.usage else ())
        earlier = result.compaction.of(self._conversation)
        self._conversation = drop_oldest_turns([*earlier, said, *result.conversation])
        self._kept_turns = [*self._kept_turns, request.turn][-len(turn_starts(self._conversation)) :]
        self._version += 1
        self._ref = self._context().ref

    def _context(self) -> Context:
        return Context(
            tenant=self._start.tenant,
            session=workflow.info().workflow_id,
            version=self._version,
            messages=as_json([*instruction_messages(self._start.team), *self._conversation]),
            state=self._thread.values,
        )

    def _next_input(self) -> SessionInput:
        return self._start.model_copy(
            update={
                "conversation": tuple(self._conversation),
                "version": self._version,
                "turn_ids": tuple(self._turn_ids),
                "contents": tuple(self._contents),
                "rolled_back": tuple(sorted(self._rolled_back)),
                "kept_turns": tuple(self._kept_turns),
                "asked_tools": tuple(sorted(self._asked_tools)),
                "turns_with_effects": tuple(self._turns_with_effects),
                "open_since": self._open_since,
                "queued": tuple(self._queue),
                "closed": self._closed,
                "facts": tuple(self._facts.values()),
                "session_state": self._session_state,
                "thread": self._thread,
                "said": self._said,
            }
        )
