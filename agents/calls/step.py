"""Takes one call of a declared tool through its saga, and gives the caller what the tool would have given it.

A call may be sent more than once before it has its outcome::

    send pay(900)    the reply asks for an approval     the run is interrupted, or the call waits for the inbox
    send pay(900)    the reply says "pending"           the call waits for its provider
    send pay(900)    the reply has the result           the caller gets it

During a request, the saga hands each attempt back to the caller, where the tool's code runs (``tool_code.py``).
"""

import uuid
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial

from langgraph.errors import GraphInterrupt
from langgraph.types import Interrupt

from countermand.agents.calls import results
from countermand.agents.calls.approvals import (
    REPEAT,
    Edit,
    Question,
    SpokenQuestion,
    Verdict,
    interrupt_for,
    interrupt_in_words,
)
from countermand.agents.calls.arguments import (
    edited,
    mismatched_names,
    recorded_arguments,
    state_read_by,
    without_defaults,
)
from countermand.agents.calls.caller import Caller, CallerLeft
from countermand.agents.calls.engine import Handoff
from countermand.agents.calls.entries import Entry
from countermand.agents.calls.langgraph_internals import is_pause, skip_answers
from countermand.agents.calls.notices import describe_call
from countermand.agents.calls.positions import CALLED
from countermand.agents.calls.task import Task, agent_in
from countermand.agents.calls.tool_code import Attempt, ToolCode
from countermand.agents.calls.transaction import Transaction, logger
from countermand.saga.driven.messages import CallDetails, CallRequest, DescribedTool, Reply, describe
from countermand.saga.model.errors import (
    CountermandError,
    NoTransaction,
    PolicyRefused,
    ToolError,
    ToolRefused,
)
from countermand.saga.model.locks import lock_names
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import ApprovalRequest, PendingStep, SagaState
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.model.wording import for_developer
from countermand.saga.policy.ownership import checked_ids, returned_kinds
from countermand.tools.langchain import namesakes
from countermand.tools.langchain.saga_tool import Definition, Invocation

_LONGEST_BLOCK = timedelta(hours=1)
"""A run that can be resumed is interrupted, rather than wait longer than this for a pending step."""

_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 5.0
"""Seconds between looks at a pending step."""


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
        self._transaction = transaction
        self._task = task
        self._invocation = invocation
        self._tool = invocation.tool.declaration
        self._script_tools = [each.tool for each in invocation.tool.definition.script_tools]
        # The memo counts a script as one effect.
        self._is_read = self._tool.effect is Effect.READ and not self._script_tools
        self._agent = agent_in(invocation.config.get("metadata") or {})
        self._by_model = invocation.call_id is not None or task.calls_of(self._tool.name) > 0
        self._entry = transaction.memo.enter(
            task.position,
            self._tool.name,
            without_defaults(self._tool, args),
            by_model=invocation.call_id is not None or task.calls_of(self._tool.name) > 1,
            only_call=task.only_call == self._tool.name,
        )
        self._is_repeat = bool(self._entry.shown)
        self._made = self._entry.made
        self._describe(self._entry, args, excused=excused)
        enclosing_run = invocation.run_manager.parent_run_id if invocation.run_manager else None
        task.on_failure.append((enclosing_run, self._entry.abandon))
        self._code = ToolCode(transaction, invocation)
        self._reply = Reply()

    def _describe(self, entry: Entry, args: JsonObject, *, excused: bool) -> None:
        """Give the memo what it needs to judge the call without its tool, as in the process that resumes the run."""
        position = self._task.position
        is_in_subgraph = len(position) > 1 and position[-1].graph != CALLED
        if self._by_model and is_in_subgraph:
            entry.job = self._task.job()
        entry.add_id(self._invocation.call_id)
        entry.excused = excused
        entry.queued = self._tool.outbox
        entry.locks = bool(self._tool.locks or self._tool.once_per or self._script_tools)
        entry.shared = self._transaction.is_shared(self._tool.name)
        entry.mismatched = mismatched_names(self._tool, entry.values.keys())
        entry.shown = describe_call(self._tool.name, args)
        entry.may_differ = frozenset(self._invocation.tool.definition.declared.alternatives)

    @contextmanager
    def entered(self) -> Generator[None]:
        """Keep the memo's entry up to date, however the wait for ``run`` ends."""
        entry = self._entry
        try:
            if not self._is_read:
                entry.check_state(state_read_by(self._invocation))
            if not entry.committed_in:
                self._transaction.prepare(self._invocation.tool.definition)
            yield
            self._note_reply()
        except Exception as error:
            if not is_pause(error):
                self._transaction.fail(error)
            raise
        except BaseException:
            # It was cancelled, and its effect may still land. Only a repeat of the call can account for it.
            entry.expect_effect()
            if self._is_latest:
                entry.abandon()
            raise
        finally:
            if self._is_latest:
                entry.finish()
            if self._is_read or self._reply.repeated:
                entry.supersede()

    def _note_reply(self) -> None:
        entry = self._entry
        has_interrupted = is_pause(self._code.last.raised)
        entry.answer(has_result=self._reply.result is not None, refusal="" if has_interrupted else self._reply.error)
        if entry.done and entry.identity not in self._task.finished:
            self._task.finished.add(entry.identity)
            if entry.interrupts and not self._code.answers.places:
                # The tool's code did not run again, so the task's next ``interrupt()`` would get the tool's answers.
                entry.interrupts = skip_answers(entry.interrupts)

    @property
    def _is_latest(self) -> bool:
        """Whether no repeat has claimed the call. After a node's timeout, its retry may come before this one ends."""
        return self._entry.made is self._made

    async def run(self, caller: Caller) -> None:
        """Send the call until it no longer waits for an approval or for its provider. Runs on the engine's loop."""
        transaction = self._transaction
        entry = self._entry
        if entry.committed_in:
            self._reply = await transaction.saga(entry.committed_in).result(entry.identity)
            return
        if transaction.first is not None:
            self._reply = transaction.first.reply_to(self._tool, recorded_arguments(self._invocation))
            return
        await transaction.mark_threads(caller)
        await transaction.engine.client()
        while not caller.left:
            reply = await self._send_or_refuse(caller)
            self._reply = reply
            if reply.pending is not None:
                entry.expect_effect()
                await self._await_pending(reply.pending, caller)
            elif reply.approval is None:
                return
            else:
                await self._ask_person(reply.approval, caller)

    def result(self) -> object:
        """The tool's result, or its refusal as the caller expects it."""
        transaction = self._transaction
        reply = self._reply
        attempt = self._code.last
        if not self._is_read and not is_pause(attempt.raised):
            event = {"countermand": "step", "saga": transaction.remote.id, "tool": self._tool.name}
            transaction.show({**event, "call": self._entry.shown, "outcome": self._outcome()})
        if reply.ended is not None:
            self._stop_run(reply.ended.report.state)
        if reply.result is None:
            return results.refusal(self._invocation, attempt, reply.error, warning=self._warning())
        if attempt.returned:
            return attempt.returned[0]
        try:
            return results.restored(self._invocation, reply.result, dry_run=transaction.options.dry_run)
        except ToolError as error:
            # The call had its effect. A graph that handles this error would take it for failed, and make another.
            transaction.fail(error)
            raise

    def for_caller(self, result: object) -> object:
        """Add a note for the model to a result that comes from an earlier call, as with ``once_per``."""
        if self._reply.repeated and self._invocation.call_id is not None:
            return results.with_repeat_note(self._invocation, result)
        return result

    def _outcome(self) -> str:
        """The call's outcome, for the run's progress events."""
        if self._reply.result is None:
            return "failed"
        if self._transaction.options.dry_run:
            return "planned"
        return "queued" if self._tool.outbox else "done"

    def _stop_run(self, state: SagaState) -> None:
        """Raise, because the saga has ended in this state while the run is still making calls."""
        transaction = self._transaction
        if state is SagaState.COMMITTED:
            transaction.fail(CountermandError(f"another run of this thread has committed saga {transaction.remote.id}"))
        else:
            transaction.fail(self._code.last.raised)
        transaction.check_open()

    async def _send_or_refuse(self, caller: Caller) -> Reply:
        """Return the saga's reply, or this process's own refusal, which the saga only logs."""
        try:
            await self._await_siblings()
            return await self._send_in_turn(caller)
        except PolicyRefused as refusal:
            self._transaction.decisions.add_refusal(self._tool.name, self._invocation.chosen, refusal.rule)
            if refusal.rule == "schema":
                self._entry.args = ""
            return Reply(error=f"{self._tool.name}: {refusal}")

    async def _await_siblings(self) -> None:
        """Wait for the calls of the same message that come first. Raises as ``Siblings.await_turn``."""
        run_manager = self._invocation.run_manager
        place = self._task.places.get(run_manager.run_id) if run_manager else None
        if place is not None and not self._entry.done:
            await place.siblings.await_turn(place.call, self._tool, is_repeat=self._is_repeat)

    async def _send_in_turn(self, caller: Caller) -> Reply:
        """Send the call once it may ask for its locks, and its saga may begin. Raises ``Overloaded``."""
        engine = self._transaction.engine
        remote = self._transaction.remote
        lock_timeout = self._tool.execution.lock_timeout
        async with engine.lock_queues.turn(self._queued_locks(), lock_timeout, is_new=not remote.started) as turn:
            async with remote.admitted(waited=turn.waited):
                if caller.left:
                    raise CallerLeft
                reply = await self._send(caller, stalled=turn.stalled)
            has_refused = bool(self._code.last.raised or self._code.last.refused)
            turn.has_got_locks = reply.result is not None or has_refused
        return reply

    def _queued_locks(self) -> tuple[str, ...]:
        """The locks for which the call waits in this process first; none if its saga may hold a lock already."""
        transaction = self._transaction
        if not self._tool.locks or self._entry.done or transaction.options.dry_run:
            return ()
        if any(other.locks for other in transaction.memo.entries if other is not self._entry):
            return ()
        return lock_names(self._tool.locks, recorded_arguments(self._invocation))

    async def _send(self, caller: Caller, *, stalled: timedelta) -> Reply:
        """Send one request. Raises ``PolicyRefused`` for what only this process can judge."""
        transaction = self._transaction
        entry = self._entry
        if transaction.is_finished:
            raise NoTransaction(self._tool.name)
        invocation = self._invocation
        for answer in entry.answers:
            if isinstance(answer.decision, Edit):
                invocation = edited(invocation, answer.decision)
        args = recorded_arguments(invocation, dry_run=transaction.options.dry_run)
        self._check_may_be_made(args)
        request = await self._request(args, stalled=stalled)
        self._code.last = Attempt()
        handoff = Handoff(invocation.tool.definition, self._code.context, caller, partial(self._code.job, invocation))
        with transaction.memo.sending() as notes:
            call = transaction.remote.call(request.model_copy(update={"notes": notes}), handoff, transaction.decisions)
            reply = await transaction.showing_undos(
                call, caller, expects_rollback=lambda: self._code.last.raised is not None
            )
        if self._code.answers.places:
            entry.interrupts = len(self._code.answers.places)
        if self._script_tools:
            entry.pivots = reply.pivoted
        return reply

    @property
    def _tools(self) -> list[AnyTool]:
        """The tools whose effects the call may have."""
        return self._script_tools or [self._tool]

    def _check_may_be_made(self, args: JsonObject) -> None:
        transaction = self._transaction
        entry = self._entry
        if refusal := transaction.remains.why_not(self._tool.name, args):
            if transaction.options.is_strict:
                transaction.memo.decision.abort_reason = refusal
            raise PolicyRefused(REPEAT, refusal)
        entry.pivots = any(tool.effect is Effect.IRREVERSIBLE and not tool.outbox for tool in self._tools)
        if entry.done:
            # It only gets its earlier result.
            return
        if entry.pivots:
            self._check_pivot()
        if not self._is_read:
            self._check_not_twice()

    async def _request(self, args: JsonObject, *, stalled: timedelta) -> CallRequest:
        transaction = self._transaction
        engine = transaction.engine
        reads = transaction.reads
        definition = self._invocation.tool.definition
        last = self._entry.answers[-1] if self._entry.answers else None
        served_by = await self._served_by()
        checked = self._with_id_checks(args, served_by) if self._by_model else self._tool
        may_repeat_what_remains = any(tool.name in transaction.remains.tools for tool in self._tools)
        policy = transaction.options.policy or Policy()
        start = transaction.remote.start
        # An earlier run of a served turn may have been another release's, which has renamed the saga's rules.
        saga_has_policy = policy == start.policy and start.client <= 1
        details = CallDetails(
            identity=self._entry.identity,
            tool=describe(checked, definition.results.schema() if transaction.options.dry_run else None),
            # A served run is no better a place than any worker, which also keeps to the rate of the tool's provider.
            queue=None if transaction.served and served_by else engine.own_queue,
            environment=(*engine.environment.items(),),
            seen=reads.state_for_script(self._tools) if self._script_tools else reads.state_for(self._tool, args),
            reason=last.decision.message if last and isinstance(last.decision, Verdict) else "",
            context=self._code.context.recorded(engine.activities.listed, start.principal),
            ask=REPEAT if may_repeat_what_remains else None,
            agent=self._agent,
            script_tools=script_tools_of(definition),
            shares_task=bool(last and self._invocation.call_id and self._task.only_call is None),
            waited_for_locks=stalled,
            policy=Policy() if saga_has_policy else policy,
            new_names=namesakes.new_names(),
        )
        return CallRequest(
            id=uuid.uuid4().hex,
            tool=self._tool.name,
            args=args,
            approved=last.decision.type != "reject" if last else None,
            question=last.question.id if last else "",
            details=details,
        )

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
        find_skipped = memo.skipped_for_good if self._transaction.options.is_strict else memo.reworded_by
        skipped = find_skipped(self._entry)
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

    async def _ask_person(self, approval: ApprovalRequest, caller: Caller) -> None:
        """Interrupt the run for an approval; or, if the run could not be resumed, wait for a decision in the inbox."""
        served = self._transaction.served
        task_id = self._task.resumable_id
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
        transaction = self._transaction
        shown = {"pending": pending.model_dump(mode="json")}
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

    def _warning(self) -> str:
        """Return a warning of what the refusal will undo, so that the model does not announce those calls as done."""
        entry = self._entry
        effects = [effect.shown for effect in self._transaction.memo.effects()]
        if not effects or entry.excused or self._is_read:
            return ""
        if not entry.args:
            arguments = "valid arguments"
        elif entry.may_differ:
            arguments = f"the same arguments, apart from {', '.join(sorted(entry.may_differ))}"
        else:
            arguments = "the same arguments"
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


def script_tools_of(definition: Definition) -> tuple[DescribedTool, ...]:
    """The tools that a script may call, with what the saga needs to plan it."""
    tools = [each.tool for each in definition.script_tools]
    # A description has no types of results, which say what kinds of ids come from tools.
    return tuple(
        describe(each.tool.with_argument_ids(checked_ids(each.tool, tools)), each.results.schema())
        for each in definition.script_tools
    )
