"""Takes one call of a declared tool through its saga, and gives the caller what the tool would have given it."""

import inspect
import json
import re
import sys
import uuid
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, is_dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, cast, get_args
from uuid import UUID

from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langchain_core.tools import ToolException
from langgraph.errors import GraphInterrupt
from langgraph.prebuilt import InjectedState, ToolRuntime
from langgraph.types import Interrupt
from pydantic import BaseModel, RootModel
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from countermand.agents.calls.approvals import (
    REPEAT,
    Edit,
    Question,
    SpokenQuestion,
    Verdict,
    interrupt_for,
    interrupt_in_words,
)
from countermand.agents.calls.caller import Caller, CallerLeft, Job
from countermand.agents.calls.engine import Handoff
from countermand.agents.calls.langgraph_internals import Answers, interrupts, skip_answers
from countermand.agents.calls.notices import describe_call
from countermand.agents.calls.positions import CALLED, Position
from countermand.agents.calls.remote import fast_digest
from countermand.agents.calls.siblings import Place
from countermand.agents.calls.transaction import Transaction, logger
from countermand.saga.audit.entries import digest
from countermand.saga.driven.messages import CallDetails, CallRequest, DescribedTool, Reply, describe
from countermand.saga.model.errors import (
    CountermandError,
    NotCalled,
    NoTransaction,
    PolicyRefused,
    ToolDeclarationError,
    ToolError,
    ToolRefused,
    ToolUnavailable,
)
from countermand.saga.model.locks import ALREADY_DONE, lock_names
from countermand.saga.model.masking import masked_refusal
from countermand.saga.model.pending import Failed, Queued
from countermand.saga.model.reports import ApprovalRequest, PendingStep, SagaState
from countermand.saga.model.sizes import json_bytes, over_limit
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset, bound, tools_of
from countermand.saga.model.types import Effect, JsonObject, StepContext
from countermand.saga.model.values import load
from countermand.saga.model.wording import as_one_line, for_developer, without_detail
from countermand.saga.policy.calls import parse_arguments, stored_arguments
from countermand.saga.policy.ownership import checked_ids, returned_kinds
from countermand.tools.langchain.call_context import CallContext
from countermand.tools.langchain.declaring import record_result
from countermand.tools.langchain.results import ExternalResult, as_plain
from countermand.tools.langchain.saga_tool import Definition, Invocation, code_of, is_async, message_in, parse, text_of

_LONGEST_BLOCK = timedelta(hours=1)
"""A run that can be resumed is interrupted, rather than wait longer than this for a pending step."""

_FIRST_PAUSE, _LONGEST_PAUSE = 0.1, 5.0
"""Seconds between looks at a pending step."""

_CHANGES_IN_A_REPEAT = {"messages", "remaining_steps", "is_last_step"}
"""The fields of an agent's state that differ when LangGraph runs a task again."""

running_tool: ContextVar[tuple[Transaction, str] | None] = ContextVar("running_tool", default=None)
"""The declared tool whose code is running. Work that it starts in the background may outlive its transaction."""


@dataclass
class Task:
    """One execution of a graph's task, or the code of a block.

    Attributes:
        resumable_id: LangGraph's id of the task; None if it can't be interrupted.
        only_call: The tool for whose single call the task exists.
        outer: The execution within which it runs, if any.
        has_failed: Whether it has failed or timed out, or a runnable around it has.
        pause: The interrupts of a call within it that waits for a yes or no; empty if another task has the question.
        finished: The identities of its calls that have a result.
        on_failure: For each of its calls and graphs: the LangChain run that made it, and what to do if that fails.
        places: The places of its running calls among those of their message, by the LangChain runs of their tools.
    """

    position: Position = ()
    resumable_id: str | None = None
    only_call: str | None = None
    messages: Sequence[object] = ()
    outer: "Task | None" = None
    has_failed: bool = False
    pause: tuple[Interrupt, ...] | None = None
    finished: set[str] = field(default_factory=set[str])
    on_failure: list[tuple[UUID | None, Callable[[], None]]] = field(default_factory=lambda: [])  # noqa: PIE807 - typed
    places: dict[UUID, Place] = field(default_factory=dict[UUID, Place])

    @property
    def is_left_over(self) -> bool:
        """Whether it belongs to code that has failed. LangGraph lets the ``@task``s of such code run on."""
        return self.has_failed or (self.outer is not None and self.outer.is_left_over)

    def lineage(self) -> list["Task"]:
        """It, and the executions around it."""
        return [self, *(self.outer.lineage() if self.outer else ())]

    def calls_of(self, tool: str) -> int:
        """Count the calls of a tool in the model's last message. A hand-written tool node passes on no call ids."""
        last = self.messages[-1] if self.messages else None
        return sum(call["name"] == tool for call in last.tool_calls) if isinstance(last, AIMessage) else 0

    def job(self) -> str:
        """The digest of the instructions that its graph was given; empty if it has no messages."""
        said = [message.text for message in self.messages if isinstance(message, HumanMessage)]
        return fast_digest(said)[-8:] if said else ""

    def show_messages(self, transaction: Transaction) -> None:
        """Let the transaction's policy know what the task has read."""
        transaction.reads.scan(self.messages, of_user=len(self.position) <= 1, tainted=transaction.earlier.tainted)


class StepCall:
    """One tool call on its way through the saga.

    The caller waits for ``run`` within ``entered``, and then takes the ``result``.
    """

    def __init__(
        self, transaction: Transaction, task: Task, invocation: Invocation, args: JsonObject, *, excused: bool
    ) -> None:
        transaction.check_open()
        if task.is_left_over:
            refusal = f"{invocation.tool.name} was not called, because the code that has started its task has failed"
            given = without_defaults(invocation.tool.declaration, args)
            transaction.memo.add_left_over(task.position, invocation.tool.name, given, refusal)
            raise ToolRefused(refusal)
        self._transaction, self._task, self._invocation = transaction, task, invocation
        self._tool, call_id = invocation.tool.declaration, invocation.call_id
        self._script_tools = [each.tool for each in invocation.tool.definition.script_tools]
        # The memo counts a script as one effect.
        self._is_read = self._tool.effect is Effect.READ and not self._script_tools
        self._agent = agent_in(invocation.config.get("metadata") or {})
        self._by_model = call_id is not None or task.calls_of(self._tool.name) > 0
        self._entry = entry = transaction.memo.enter(
            task.position,
            self._tool.name,
            without_defaults(self._tool, args),
            by_model=call_id is not None or task.calls_of(self._tool.name) > 1,
            only_call=task.only_call == self._tool.name,
        )
        self._is_repeat = bool(entry.shown)
        self._made = entry.made
        is_in_subgraph = len(task.position) > 1 and task.position[-1].graph != CALLED
        if self._by_model and is_in_subgraph:
            entry.job = task.job()
        entry.add_id(call_id)
        entry.excused = excused
        entry.queued = self._tool.outbox
        entry.locks = bool(self._tool.locks or self._tool.once_per or self._script_tools)
        entry.shared = transaction.is_shared(self._tool.name)
        entry.shown = describe_call(self._tool.name, args)
        entry.may_differ = frozenset(invocation.tool.definition.declared.alternatives)
        task.on_failure.append((invocation.run_manager and invocation.run_manager.parent_run_id, entry.abandon))
        self._context = CallContext.capture(invocation.config)
        self._reply, self._answers = Reply(), Answers()
        # What the tool's code did in the last attempt, if one ran in this process. A refusal can be returned, too.
        self._returned: list[object] = []
        self._refused: list[object] = []
        self._raised: BaseException | None = None
        self._meaning: ToolError | None = None

    @contextmanager
    def entered(self) -> Generator[None]:
        """Keep the memo's entry up to date, however the wait for ``run`` ends."""
        transaction, entry = self._transaction, self._entry
        try:
            if not self._is_read:
                entry.check_state(_state_read_by(self._invocation))
            if not entry.committed_in:
                transaction.prepare(self._invocation.tool.definition)
            yield
            self._note_reply()
        except Exception as error:
            if not interrupts(error):
                transaction.fail(error)
            raise
        except BaseException:
            # It was cancelled, and its effect may still land. Only a repeat of the call can account for it.
            entry.done = True
            if self._is_latest:
                entry.abandon()
            raise
        finally:
            if self._is_latest:
                entry.running = False
            entry.superseded |= self._is_read or self._reply.repeated

    def _note_reply(self) -> None:
        entry = self._entry
        entry.done = entry.has_result = self._reply.result is not None
        if entry.done and entry.refusal:
            # The stored results of other tasks have its refusal, and know nothing of its effect.
            entry.drop_holders(lambda holder: holder != entry.position)
        entry.refusal = "" if interrupts(self._raised) else self._reply.error
        if entry.done and entry.identity not in self._task.finished:
            self._task.finished.add(entry.identity)
            if entry.interrupts and not self._answers.places:
                entry.interrupts = skip_answers(entry.interrupts)

    @property
    def _is_latest(self) -> bool:
        """Whether no repeat has claimed the call. After a node's timeout, its retry may come before this one ends."""
        return self._entry.made is self._made

    async def run(self, caller: Caller) -> None:
        """Send the call until it no longer waits for an approval or for its provider. Runs on the engine's loop."""
        transaction, entry = self._transaction, self._entry
        if entry.committed_in:
            self._reply = await transaction.saga(entry.committed_in).result(entry.identity)
            return
        if transaction.first is not None:
            self._reply = transaction.first.reply_to(self._tool, _recorded_arguments(self._invocation))
            return
        await transaction.mark_threads(caller)
        await transaction.engine.client()
        while not caller.left:
            try:
                await self._await_siblings()
                self._reply = reply = await self._send_in_turn(caller)
            except PolicyRefused as refusal:
                self._reply = reply = Reply(error=f"{self._tool.name}: {refusal}")
                transaction.decisions.add_refusal(self._tool.name, self._invocation.chosen, refusal.rule)
                entry.args = "" if refusal.rule == "schema" else entry.args
            if reply.pending is not None:
                # It may have its effect at any time, so the run has to account for it.
                entry.done = True
                await self._await_pending(reply.pending, caller)
            elif reply.approval is None:
                return
            else:
                await self._ask_person(reply.approval, caller)

    def result(self) -> object:
        """The tool's result, or its refusal as the caller expects it."""
        transaction, reply, saga_id = self._transaction, self._reply, self._transaction.remote.id
        if not self._is_read and not interrupts(self._raised):
            outcome = "failed" if reply.result is None else "queued" if self._tool.outbox else "done"
            outcome = "planned" if transaction.options.dry_run and reply.result is not None else outcome
            event = {"countermand": "step", "saga": saga_id, "tool": self._tool.name, "call": self._entry.shown}
            transaction.show({**event, "outcome": outcome})
        if reply.ended is not None:
            committed = reply.ended.report.state is SagaState.COMMITTED
            transaction.fail(
                CountermandError(f"another run of this thread has committed saga {saga_id}")
                if committed
                else self._raised
            )
            transaction.check_open()
        if reply.result is None:
            return self._refusal()
        try:
            return self._restored(reply.result)
        except ToolError as error:
            # The call had its effect. A graph that handles this error would take it for failed, and make another.
            transaction.fail(error)
            raise

    def for_caller(self, result: object) -> object:
        """Add a note for the model to a result that comes from an earlier call, as with ``once_per``."""
        tool, call_id = self._invocation.tool, self._invocation.call_id
        if not self._reply.repeated or call_id is None:
            return result
        text = text_of(result) + ALREADY_DONE
        if message := message_in(result):
            message.content = text
            return result
        return (text, cast("Sequence[object]", result)[1]) if tool.response_format == "content_and_artifact" else text

    async def _await_siblings(self) -> None:
        """Wait for the calls of the same message that come first. Raises as ``Siblings.await_turn``."""
        run_manager = self._invocation.run_manager
        place = self._task.places.get(run_manager.run_id) if run_manager else None
        if place is not None and not self._entry.done:
            await place.siblings.await_turn(place.call, self._tool, is_repeat=self._is_repeat)

    async def _send_in_turn(self, caller: Caller) -> Reply:
        """Send the call once it may ask for its locks, and its saga may begin. Raises ``Overloaded``."""
        engine, remote = self._transaction.engine, self._transaction.remote
        lock_timeout = self._tool.execution.lock_timeout
        async with engine.lock_queues.turn(self._queued_locks(), lock_timeout, is_new=not remote.started) as turn:
            async with remote.admitted(waited=turn.waited):
                if caller.left:
                    raise CallerLeft
                reply = await self._send(caller, stalled=turn.stalled)
            turn.has_got_locks = reply.result is not None or bool(self._raised or self._refused)
        return reply

    def _queued_locks(self) -> tuple[str, ...]:
        """The locks for which the call waits in this process first; none if its saga may hold a lock already."""
        transaction = self._transaction
        if not self._tool.locks or self._entry.done or transaction.options.dry_run:
            return ()
        if any(other.locks for other in transaction.memo.entries if other is not self._entry):
            return ()
        return lock_names(self._tool.locks, _recorded_arguments(self._invocation))

    async def _send(self, caller: Caller, *, stalled: timedelta) -> Reply:
        transaction, entry, invocation = self._transaction, self._entry, self._invocation
        if transaction.is_finished:
            raise NoTransaction(self._tool.name)
        for answer in entry.answers:
            if isinstance(answer.decision, Edit):
                invocation = _edited(invocation, answer.decision)
        dry_run, definition, reads = transaction.options.dry_run, invocation.tool.definition, transaction.reads
        args = _recorded_arguments(invocation, dry_run=dry_run)
        last = entry.answers[-1] if entry.answers else None
        if refusal := transaction.remains.why_not(self._tool.name, args):
            if transaction.options.is_strict:
                transaction.memo.decision.abort_reason = refusal
            raise PolicyRefused(REPEAT, refusal)
        tools = self._script_tools or [self._tool]
        entry.pivots = any(tool.effect is Effect.IRREVERSIBLE and not tool.outbox for tool in tools)
        if entry.pivots and not entry.done:
            self._check_pivot()
        if not (entry.done or self._is_read):
            self._check_not_twice()
        served_by = await self._served_by()
        checked = self._with_id_checks(args, served_by) if self._by_model else self._tool
        details = CallDetails(
            identity=entry.identity,
            tool=describe(checked, definition.results.schema() if dry_run else None),
            # A served run is no better a place than any worker, which also keeps to the rate of the tool's provider.
            queue=None if transaction.served and served_by else transaction.engine.own_queue,
            environment=(*transaction.engine.environment.items(),),
            seen=reads.state_for_script(tools) if self._script_tools else reads.state_for(self._tool, args),
            reason=last.decision.message if last and isinstance(last.decision, Verdict) else "",
            context=self._context.recorded(transaction.engine.activities.listed, transaction.remote.start.principal),
            ask=REPEAT if any(tool.name in transaction.remains.tools for tool in tools) else None,
            agent=self._agent,
            script_tools=script_tools_of(definition),
            shares_task=bool(last and invocation.call_id and self._task.only_call is None),
            waited_for_locks=stalled,
        )
        request = CallRequest(
            id=uuid.uuid4().hex,
            tool=self._tool.name,
            args=args,
            approved=last.decision.type != "reject" if last else None,
            question=last.question.id if last else "",
            details=details,
        )
        self._returned, self._refused, self._raised = [], [], None
        handoff = Handoff(
            invocation.tool.definition, self._context, caller, lambda step: self._attempt(invocation, step)
        )
        with transaction.memo.sending() as notes:
            call = transaction.remote.call(request.model_copy(update={"notes": notes}), handoff, transaction.decisions)
            reply = await transaction.showing_undos(call, caller, lambda: self._raised)
        entry.interrupts = len(self._answers.places) or entry.interrupts
        entry.pivots = reply.pivoted if self._script_tools else entry.pivots
        return reply

    async def _served_by(self) -> Toolset | None:
        """The tools of the application's workers, if the call is for one of them and needs nothing of its graph."""
        if not self._invocation.tool.definition.on_worker or self._script_tools:
            return None
        served = tools_of(await self._transaction.engine.client())
        return served if served.get(self._tool.name) is self._tool else None

    def _with_id_checks(self, args: JsonObject, served_by: Toolset | None) -> AnyTool:
        """The tool, set to refuse the ids that a model may have guessed."""
        tool = self._transaction.reads.with_id_checks(self._tool, args)
        if served_by is None:
            return tool
        # The types of their results say which ids come from tools, even before any tool has returned one.
        return tool.with_argument_ids(returned_kinds(self._tool, args, served_by.values()))

    def _check_not_twice(self) -> None:
        """Refuse a new call if it may repeat an earlier effect, in a way that no later rollback would repair."""
        memo = self._transaction.memo
        skipped = (
            memo.skipped_for_good(self._entry) if self._transaction.options.is_strict else memo.reworded_by(self._entry)
        )
        if skipped:
            reason = f"no rollback would undo it, and it may repeat {skipped.shown}, which is in effect"
            advice = "code that runs again must first repeat its calls, with the same arguments"
            raise PolicyRefused(REPEAT, for_developer(reason, advice))
        if memo.made_for_same_job(self._entry):
            reason = "another agent with the same instructions has already made this call"
            advice = (
                "to retry an agent, raise an error within with_retry(). To have its job done twice, give each of the "
                "two jobs its own words"
            )
            raise PolicyRefused(REPEAT, for_developer(reason, advice))

    def _check_pivot(self) -> None:
        """Refuse an irreversible call if the saga would be rolled back anyway."""
        memo = self._transaction.memo
        if memo.decision.abort_reason:
            raise PolicyRefused("pivot", "it can't be undone, and the transaction was aborted")
        if not self._transaction.options.is_strict:
            return
        for stop in memo.unfinished.stops:
            if not stop.may_be_retried:
                raise PolicyRefused("pivot", f"it can't be undone, and {stop.reason}")
        for other in memo.refused():
            if other.refusal:
                raise PolicyRefused("pivot", f"it can't be undone, and {other.tool} is still refused")

    def _attempt(self, invocation: Invocation, step: StepContext) -> Job[BaseModel]:
        def run() -> BaseModel:
            with self._attempting():
                return self._record(invocation, invocation.run(step))

        async def arun() -> BaseModel:
            with self._attempting():
                return self._record(invocation, await invocation.arun(step))

        return Job(run, arun if is_async(invocation.tool.wrapped) else None)

    @contextmanager
    def _attempting(self) -> Generator[None]:
        """Turn the errors of the tool's code into the ``ToolError`` that says what they mean for the step."""
        declared, results = self._invocation.tool.definition.declared, self._invocation.tool.definition.results
        self._returned, self._refused, self._raised = [], [], None
        self._meaning = None
        # A sync tool runs in its caller's thread, which may be in an ``except`` block.
        already_handled = sys.exception()
        try:
            with bound(running_tool, (self._transaction, self._tool.name)), self._answers.for_attempt():
                yield
        except Exception as error:  # noqa: BLE001 - the caller gets it with the step's outcome
            if self._returned:
                # It returned ``Pending``, an error, or a result that does not fit its annotation.
                self._returned = []
                raise error if isinstance(error, ToolError) else ToolUnavailable(as_one_line(error)) from None
            self._raised = error
            if interrupts(error) and (declared.interrupts_first or self._tool.effect is Effect.READ):
                raise NotCalled("it interrupted the run before its effect") from None
            if interrupts(error):
                self._raised = ToolDeclarationError(
                    "it called interrupt(), and would run again from its start: if it has no effect before that, "
                    "declare interrupts_first=True"
                )
                # Even if a probe finds the effect, nobody has answered the question.
                self._transaction.fail(self._raised)
            self._meaning = declared.tool_error(self._raised, results, already_handled)
            raise self._meaning from None

    def _record(self, invocation: Invocation, result: object) -> BaseModel:
        if inspect.iscoroutine(result):
            # Its effect would come after its step has ended, or never.
            result.close()
            raise ToolDeclarationError("it returned a coroutine: make it an 'async def', and await that")
        self._returned = [result]
        definition = invocation.tool.definition
        try:
            recorded = record_result(result, invocation.chosen, definition.results, definition.declared)
        except ToolRefused:
            self._refused = [] if isinstance(result, Failed) else [result]
            raise
        if definition.declared.record is None:
            self._context.hold(result if isinstance(recorded, ExternalResult) else recorded)
        return recorded

    async def _ask_person(self, approval: ApprovalRequest, caller: Caller) -> None:
        """Interrupt the run for an approval; or, if the run could not be resumed, wait for a decision in the inbox."""
        served, task_id = self._transaction.served, self._task.resumable_id
        can_pause = any(task.resumable_id for task in self._task.lineage())
        if self._transaction.options.approvals == "text" and can_pause and not served:
            raise await self._suspension(*self._question_in_words(approval))
        # A served run that stopped here would run its undeclared tools again.
        if task_id is None or (served and served.undeclared):
            await self._await_approval(approval, caller)
        elif served:
            # The decision comes from the inbox, and the turn then starts another run.
            raise await self._suspension(Interrupt.from_ns({"countermand_approval": approval.id}, task_id))
        else:
            self._entry.question = Question.about(approval)
            raise await self._suspension(interrupt_for(approval))

    def _question_in_words(self, approval: ApprovalRequest) -> tuple[Interrupt, ...]:
        """The one question of this run. A plain yes names no call, so the other calls ask when it has its answer."""
        own = interrupt_in_words(approval)
        position = self._task.position
        question = self._transaction.asked_in_words.setdefault(position[0].graph, SpokenQuestion(own))
        if question.interrupt.id == own.id:
            self._entry.question = Question.about(approval)
        interrupts = question.raise_at(position)
        for task in self._task.lineage():
            task.pause = task.pause or interrupts
        return interrupts

    async def _await_approval(self, approval: ApprovalRequest, caller: Caller) -> None:
        logger.warning(
            "%s waits for a person: run 'countermand approvals grant %s', or declare it with approval='never'",
            approval.tool,
            approval.id,
        )
        while not caller.left and await self._transaction.remote.is_pending(approval.id):
            self._transaction.check_open()

    async def _await_pending(self, pending: PendingStep, caller: Caller) -> None:
        """Wait until a pending step changes; or interrupt the run, if its user has to act or the wait may be long."""
        transaction, shown = self._transaction, {"pending": pending.model_dump(mode="json")}
        is_long = transaction.served or pending.url or pending.deadline - datetime.now(UTC) > _LONGEST_BLOCK
        task_id = self._task.resumable_id
        if task_id is not None and is_long and not (transaction.served and transaction.served.undeclared):
            raise await self._suspension(Interrupt.from_ns(shown, task_id))
        caller.send({"countermand": "pending", "saga": transaction.remote.id, **shown})
        if not transaction.served:  # The chat or batch of a served graph shows it itself.
            log_pending(pending, transaction.remote.id)
        pause = _FIRST_PAUSE
        while await transaction.remote.still_awaits(pending, after=pause):
            if caller.left:
                raise CallerLeft
            transaction.check_open()
            pause = min(1.5 * pause, _LONGEST_PAUSE)

    async def _suspension(self, *interrupts: Interrupt) -> GraphInterrupt:
        """Save the memo, and return the error that pauses the run.

        Unlike ``interrupt()``, it does not count among the task's questions, and takes none of their answers.
        """
        await self._transaction.save()
        return GraphInterrupt(interrupts)

    def _restored(self, recorded: JsonObject) -> object:
        tool, call_id, returned = self._invocation.tool, self._invocation.call_id, self._returned
        if returned:
            return returned[0]
        if self._transaction.options.dry_run and not self._script_tools:
            return _simulated(self._invocation, recorded)
        if self._tool.outbox:
            queued = recorded if call_id else Queued()
            return (queued, None) if tool.response_format == "content_and_artifact" else queued
        if self._script_tools or (tool.definition.on_worker and call_id):
            return recorded
        result = tool.definition.results.restore(load(self._tool.result, recorded))
        if (message := message_in(result)) and call_id:
            # A model that was asked again has given the call another id.
            message.tool_call_id = call_id
        if tool.response_format == "content_and_artifact":
            # A probe may return the content alone.
            return tuple(cast("Sequence[object]", result) if isinstance(result, list | tuple) else (result, None))
        return result

    def _refusal(self) -> object:
        """Report a refusal: to plain code as the tool raised or returned it, and to a model as an error message."""
        raised, refused, tool, call_id = self._raised, self._refused, self._invocation.tool, self._invocation.call_id
        if call_id is None and refused:
            return refused[0]
        if call_id is None or interrupts(raised):
            raise raised or ToolRefused(self._reply.error)
        if refused and (message := message_in(refused[0])):
            message.content, message.status = masked_refusal(message.text) + self._warning(), "error"
            return refused[0]
        text, handler = text_of(refused[0]) if refused else self._reply.error, tool.handle_tool_error
        if isinstance(raised, ToolException) and not isinstance(handler, bool | None):
            text = text_of(handler(raised)) if callable(handler) else handler
        elif isinstance(self._meaning, ToolRefused):
            text = str(self._meaning)
        text = masked_refusal(without_detail(text)) + self._warning()
        message = ToolMessage(text, name=tool.name, tool_call_id=call_id, status="error")
        return (message, None) if tool.response_format == "content_and_artifact" else message

    def _warning(self) -> str:
        """Return a warning of what the refusal will undo, so that the model does not announce those calls as done."""
        transaction, entry = self._transaction, self._entry
        effects = [effect.shown for effect in transaction.memo.effects()]
        if not effects or entry.excused or self._is_read:
            return ""
        same = f"the same arguments, apart from {', '.join(sorted(entry.may_differ))}" if entry.may_differ else ""
        arguments = (same or "the same arguments") if entry.args else "valid arguments"
        return (
            f"\n\nUnless a call of {entry.tool} with {arguments} succeeds before you answer, everything in this "
            f"transaction will be undone: {', '.join(effects)}. In that case, don't tell the user that it is done."
        )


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


def _simulated(invocation: Invocation, recorded: JsonObject) -> object:
    """The result of a dry run's call. Plain code gets the tool's own type, if that accepts made-up values."""
    tool, result = invocation.tool, as_plain(ExternalResult.model_validate(recorded))
    if tool.response_format == "content_and_artifact":
        return recorded, None
    with suppress(ToolError, ValueError):
        return (
            result if invocation.call_id else tool.definition.results.restore(load(tool.declaration.result, recorded))
        )
    return result


def _recorded_arguments(invocation: Invocation, *, dry_run: bool = False) -> JsonObject:
    """The arguments without the injected ones, as the undo will read them. Raises ``PolicyRefused``."""
    tool, given = invocation.tool.declaration, invocation.chosen
    # LangChain validates arguments only against a pydantic model, not against a JSON schema.
    has_json_schema = issubclass(tool.args, RootModel)
    if invocation.tool.definition.on_worker or has_json_schema:
        args = parse_arguments(invocation.tool.declaration.args, to_jsonable_python(given), dry_run=dry_run)
    else:
        known = tool.args.model_fields
        args = tool.args.model_construct(
            **{name: given[name] for name in known if name in given and given[name] is not known[name].default}
        )
    recorded = stored_arguments(args)
    if why := over_limit("arguments", json_bytes(recorded), tool.execution.max_bytes):
        raise PolicyRefused("schema", why)
    return recorded


def without_defaults(tool: AnyTool, args: JsonObject) -> JsonObject:
    """The arguments that differ from their defaults: a call is the same whether it passes a default or omits it."""
    optional = {name: field for name, field in tool.args.model_fields.items() if not field.is_required()}
    defaults = {
        name: to_jsonable_python(field.default, fallback=str, bytes_mode="base64")
        for name, field in optional.items()
        if not field.default_factory
    }
    return {name: value for name, value in args.items() if name not in defaults or value != defaults[name]}


def _state_read_by(invocation: Invocation) -> dict[str, str]:
    """A digest of each field of the graph's state that a tool gets, through ``ToolRuntime`` or ``InjectedState``."""
    values: dict[str, object] = {}
    parameters = inspect.signature(code_of(invocation.tool.wrapped)).parameters
    schema: Mapping[str, FieldInfo] = getattr(invocation.tool.args_schema, "model_fields", {})
    for name, value in invocation.arguments.items():
        annotated = get_args(parameters[name].annotation) if name in parameters else ()
        for mark in (*annotated, *(schema[name].metadata if name in schema else ()), value):
            state: Any = cast("Any", mark).state if isinstance(mark, ToolRuntime) else value
            if isinstance(mark, InjectedState) and mark.field:
                values[mark.field] = value
            elif mark is InjectedState or isinstance(mark, InjectedState | ToolRuntime):
                values |= cast("Any", state) if isinstance(state, Mapping) else getattr(state, "__dict__", {})
    digests: dict[str, str] = {}
    for name in values.keys() - _CHANGES_IN_A_REPEAT:
        with suppress(TypeError, ValueError, RuntimeError):  # It is no data, but a connection or the like.
            digests[str(name)] = digest(json.dumps(_as_data(values[name]), sort_keys=True))[-8:]
    return digests


def _as_data(value: Any) -> object:  # noqa: ANN401 - whatever a state holds
    """A value as JSON that is the same in every process, although the order within a set is not."""
    if isinstance(value, Iterator):
        raise TypeError("reading it would use it up")
    if is_dataclass(value) and not isinstance(value, type):
        value = {each.name: getattr(value, each.name) for each in fields(value)}
    if isinstance(value, BaseModel | Mapping):
        return {str(key): _as_data(each) for key, each in dict(cast("Any", value)).items()}
    if isinstance(value, AbstractSet):
        return sorted(map(str, cast("AbstractSet[object]", value)))
    if isinstance(value, list | tuple):
        return [_as_data(each) for each in cast("Sequence[object]", value)]
    return to_jsonable_python(value, bytes_mode="base64")


def _edited(invocation: Invocation, edit: Edit) -> Invocation:
    tool, action = invocation.tool, edit.edited_action
    if action.name != tool.name:
        raise PolicyRefused("approval", f"the reviewer wants {action.name} to be called instead, with {action.args}")
    injected = {name: value for name, value in invocation.arguments.items() if name not in invocation.chosen}
    try:
        return replace(invocation, arguments=parse(tool.wrapped, {**action.args, **injected}, invocation.call_id))
    except ValueError as error:
        raise PolicyRefused("approval", f"the reviewer's arguments are invalid: {as_one_line(error)}") from error


def agent_in(metadata: Mapping[str, object]) -> str | None:
    """The name that ``create_agent`` has given to the agent of a run."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", str(metadata.get("lc_agent_name") or ""))[:64] or None


def script_tools_of(definition: Definition) -> tuple[DescribedTool, ...]:
    """The tools that a script may call, with what the saga needs to plan it."""
    tools = [each.tool for each in definition.script_tools]
    # A description has no types of results, which say what kinds of ids come from tools.
    return tuple(
        describe(each.tool.with_argument_ids(checked_ids(each.tool, tools)), each.results.schema())
        for each in definition.script_tools
    )
