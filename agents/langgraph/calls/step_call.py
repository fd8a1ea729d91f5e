"""Takes one call of a declared tool through its saga, and gives the caller what the tool would have given it.

A call may be sent more than once before it has its outcome::

    send pay(900)    the reply asks for an approval     the run is interrupted, or the call waits for the inbox
    send pay(900)    the reply says "pending"           the call waits for its provider
    send pay(900)    the reply has the result           the caller gets it

During a request, the saga hands each attempt back to the caller, where the tool's code runs (``tool_runner.py``).
"""

import inspect
import uuid
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial

from langgraph.errors import GraphInterrupt

from countermand.agents.langgraph.approvals import (
    REPEAT,
    AnsweredApproval,
    EditDecision,
    ReviewDecision,
)
from countermand.agents.langgraph.calls import results
from countermand.agents.langgraph.calls.parallel_calls import ParallelCallStatus
from countermand.agents.langgraph.calls.task_context import TaskContext, agent_in
from countermand.agents.langgraph.calls.tool_runner import ToolRunner
from countermand.agents.langgraph.calls.waits import CallWaits
from countermand.agents.langgraph.internals import checkpoints_before, is_pause
from countermand.agents.langgraph.table.attempts import ToolAttemptResult
from countermand.agents.langgraph.table.rows import CallRow, CallSite, RestChoice, ToolTraits
from countermand.agents.langgraph.tool_arguments import (
    edited,
    injected_by_caller,
    parameters_of,
    recorded_arguments,
    state_read_by,
    without_defaults,
)
from countermand.agents.langgraph.transaction.earlier_sagas import is_call
from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.agents.langgraph.transaction.tool_activities import AttemptDispatcher
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.client.loop_bridge import CallerCancelled, SyncCaller, WaitingCaller
from countermand.saga.model.errors import (
    CountermandError,
    NoTransaction,
    PolicyRefused,
    ToolError,
    ToolRefused,
)
from countermand.saga.model.exception_formatting import for_developer, without_detail
from countermand.saga.model.ids import REQUEST
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import SagaState
from countermand.saga.model.tool_descriptor import describe
from countermand.saga.model.toolset import runs_on_worker, tools_of
from countermand.saga.model.types import EffectKind, JsonObject
from countermand.saga.pipeline.spans import traceparent_of
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.workflows.messages import CallDetails, CallRequest, SagaReply
from countermand.tools import name_index
from countermand.tools.adapters.internals import code_of
from countermand.tools.adapters.saga_tool import ToolInvocation, message_in
from countermand.tools.adapters.time_zones import zones_in
from countermand.tools.declaration import alternatives_in


class StepCall:
    """One tool call on its way through the saga.

    The caller waits for ``run`` within ``entered``, and then takes the ``result``.

    Args:
        transaction: The transaction in which the call is made.
        task: The task that makes it.
        invocation: The tool, and the arguments as its code gets them.
        args: The arguments that the model or the code has chosen, as JSON.
        excused: Whether a refusal is left to the caller, and rolls nothing back.

    Raises:
        ToolRefused: The call comes from a ``@task`` whose caller has failed.
    """

    def __init__(
        self,
        transaction: Transaction,
        task: TaskContext,
        invocation: ToolInvocation,
        args: JsonObject,
        *,
        excused: bool,
    ) -> None:
        transaction.check_open()
        if task.is_left_over:
            refusal = f"{invocation.tool.name} was not called, because the code that has started its task has failed"
            given = without_defaults(invocation.tool.declaration, args)
            transaction.calls.add_left_over(task.position, invocation.tool.name, given, refusal)
            raise ToolRefused(refusal)
        if task.pause is not None:
            # The task will run again. A call from its retry or its ``except`` clause would then be one too many.
            raise GraphInterrupt(task.pause)

        self._transaction = transaction
        self._task = task
        self._invocation = invocation
        self._tool = invocation.tool.declaration
        self._is_read = self._tool.effect is EffectKind.READ
        self._outer = task.composite_call_of(invocation)
        self._agent = agent_in(invocation.config.get("metadata", {}))

        # A hand-written tool node passes on no call id. The model's last message then shows that it has asked.
        has_call_id = invocation.call_id is not None
        calls_in_message = task.calls_of(self._tool.name)
        is_inner = self._outer is not None
        self._by_model = has_call_id or is_inner or calls_in_message > 0
        self._site = CallSite(
            task.position,
            # If the message has only one call of the tool, a second call from that node is the node's own retry.
            by_model=has_call_id or is_inner or calls_in_message > 1,
            is_inner=is_inner,
            only_call=task.only_call == self._tool.name,
            injected=injected_by_caller(invocation),
            outer_call_id=task.outer_call_ids.get(invocation.run_id, ""),
            ranks=task.ranks(),
        )
        self._row = transaction.calls.enter(self._site, self._tool.name, without_defaults(self._tool, args))
        # A new row has no description until ``_describe`` runs.
        self._is_repeat = bool(self._row.description)
        # A repeat shares the row, and gives it a later ``made``. ``_is_latest`` notices that.
        self._made = self._row.made
        self._describe(self._row, args, excused=excused)

        # If a runnable around the call fails, its retry or its fallback may take the call.
        task.on_failure.append((invocation.parent_run_id, self._row.unclaim_for_good))
        self._questions = task.questions.enter(self._row, is_repeat=self._is_repeat, turn=self._turn_to_ask())
        self._code = ToolRunner(transaction, invocation, self._questions)
        self._reply = SagaReply()
        self._repeats_residual = False
        self._replays_refusal = self._row.replays_refusal

    def _turn_to_ask(self) -> int | None:
        """The call's place among those of its message that may ask. An irreversible one waits for all the others."""
        if not self._invocation.tool.definition.may_ask or self._tool.effect is EffectKind.IRREVERSIBLE:
            return None
        slot = self._task.slots.get((self._outer or self._invocation).run_id)
        return slot.siblings.place_of(slot.call) if slot else 0

    def _describe(self, row: CallRow, args: JsonObject, *, excused: bool) -> None:
        """Record what the table needs to judge the call without its tool, as in the process that resumes the run."""
        row.traits = ToolTraits(
            parameters=parameters_of(self._tool),
            alternatives=alternatives_in(self._invocation.tool.definition.declared.options),
            uses_outbox=self._tool.outbox,
            # ``once_per`` takes a lock on its action.
            takes_locks=bool(self._tool.locks or self._tool.once_per),
            is_shared=self._transaction.is_shared(self._tool.name),
            is_shadowed=self._transaction.graph_tools.is_shadowed(self._tool),
            defined_as=self._tool.site.qualified_name,
        )
        # The result of an inner call reaches its model within the result of the outer one.
        row.add_id((self._outer or self._invocation).call_id)
        row.outer_call_id = self._site.outer_call_id
        row.declare(self._tool.optional, excused=excused)
        row.description = describe_call(self._tool.name, args)

    @contextmanager
    def entered(self) -> Generator[None]:
        """Surround the caller's wait for ``run``: check that the call can be made, and record its outcome."""
        row = self._row
        try:
            if not self._is_read:
                row.check_state(self._state_read() | self._site.injected)
            # If an earlier saga has the result, this transaction needs neither the tool nor its undo.
            if not row.committed_in:
                self._transaction.prepare(self._invocation.tool.definition)
            yield
            self._record_reply()
        except Exception as error:
            # A tool's own errors arrive in the reply. This one is ours, and must count even if the graph handles it.
            if not is_pause(error):
                self._transaction.fail(error)
            raise
        except BaseException:
            # The caller was cancelled, but the effect may still land. Only a repeat of the call can account for it.
            row.expect_effect()
            if self._is_latest:
                row.unclaim_for_good()
            raise
        finally:
            if self._is_latest:
                row.running = False
            if self._is_read or self._reply.repeated:
                # The run need not account for a read, nor for a ``once_per`` call that got an earlier call's result.
                row.superseded = True
            self._questions.ended.set_result(self._code.last.raised if is_pause(self._code.last.raised) else None)

    def _state_read(self) -> dict[str, str]:
        """The digests of the fields of the graph's state that the tool gets, without their defaults."""
        initial = self._task.initial_state
        if not self._task.is_tool_node:
            # Say a node has set a field for the first call, and leaves its default now. That is a change.
            initial = {name: initial[name] for name in initial.keys() - self._row.digests.state.keys()}
        return state_read_by(self._invocation, initial)

    def _record_reply(self) -> None:
        """Record the saga's final reply in the table."""
        row = self._row
        # A tool's own ``interrupt()`` is no refusal, since the resumed run makes the call again.
        refusal = "" if is_pause(self._code.last.raised) else self._reply.error
        row.record_reply(
            has_result=self._reply.result is not None, refusal=refusal, has_invalid_id=self._reply.invalid_id
        )

        if refusal and not self._replays_refusal:
            row.siblings_started = self._task.siblings_started()
        # A message that a tool has returned to a model names that one call, and so can't be given to a repeat.
        attempt = self._code.last
        has_own_message = self._invocation.call_id is not None and any(map(message_in, attempt.refused))
        if refusal and not (has_own_message or self._replays_refusal):
            self._transaction.refused_attempts[row.identity] = attempt
            row.refusal_form = attempt.refusal_form(self._invocation.tool.definition.results)
        if refusal:
            row.refusal_form = row.refusal_form.model_copy(update={"was_undone": self._reply.was_undone})

    @property
    def _is_latest(self) -> bool:
        """Whether no repeat has taken the call. After a node's timeout, its retry may come before this one ends."""
        return self._row.made is self._made

    async def run(self, caller: WaitingCaller) -> None:
        """Send the call until it no longer waits for an approval or for its provider. Runs on the engine's loop."""
        transaction = self._transaction
        row = self._row
        if self._replays_refusal:
            in_this_process = transaction.refused_attempts.get(row.identity)
            self._code.last = in_this_process or results.refused_before(self._invocation, row.refusal_form)
            self._reply = SagaReply(
                error=row.refusal, invalid_id=row.has_invalid_id, was_undone=row.refusal_form.was_undone
            )
            return
        if row.committed_in:
            # The run is a replay or a fork, and an earlier saga has made this call.
            self._reply = await self._earlier_result(row.committed_in)
            return
        if original_outcome := transaction.request.original_outcome:
            # The run repeats a request with an idempotency key.
            self._reply = original_outcome.reply_to(row.identity, self._tool, recorded_arguments(self._invocation))
            form = original_outcome.refusal_of(row.identity).form
            self._code.last = results.refused_before(self._invocation, form)
            if form.was_undone:
                self._reply = self._reply.model_copy(update={"was_undone": True})
            return

        await transaction.threads.mark(caller)
        await transaction.engine.client()
        await transaction.displace_other_run()
        await self._questions.await_turn()
        await self._await_checkpoints(caller)
        waits = CallWaits(transaction, self._task, row)
        while not caller.left:
            reply = await self._send_or_refuse(waits, caller)
            self._reply = reply
            if reply.pending is not None:
                row.expect_effect()
                await waits.for_provider(reply.pending, caller)
            elif reply.approval is not None:
                await waits.for_approval(reply.approval, caller, tells_model=self._invocation.call_id is not None)
            elif reply.result_in:
                self._reply = await self._earlier_result(transaction.saga_client.id)
                return
            else:
                break
        if is_pause(self._code.last.raised) and (earlier := await self._questions.earlier_pause()):
            self._code.last.raised = earlier

    async def _await_checkpoints(self, caller: WaitingCaller) -> None:
        """If a repeat of the request would continue this run, store what has led to the call before its effect."""
        # A sync tool that an async node calls blocks the loop on which the checkpoints are written.
        blocks_loop = isinstance(caller, SyncCaller) and caller.loop is not None
        if self._transaction.saga_client.id.startswith(REQUEST) and self._task.resumable_id and not blocks_loop:
            await self._transaction.checkpoints.wait_for(checkpoints_before(self._invocation.config))

    async def _earlier_result(self, saga_id: str) -> SagaReply:
        """Fetch the call's result from the history of the workflow that has made it, or else from the saga's record."""
        transaction = self._transaction
        if reply := await transaction.saga(saga_id).result(self._row.identity):
            return reply
        saga = await read_saga(await transaction.engine.client(), saga_id)
        args = recorded_arguments(self._with_edits())
        steps = [step for step in saga.steps if is_call(step, self._tool.name, args) and step.result is not None]
        equal_calls = [each for each in transaction.calls.equal_to(self._row) if each.done]
        if len(steps) != len(equal_calls):
            raise CountermandError(
                f"Temporal no longer has the result of {self._row.description} in saga {saga_id}: send new input"
            )
        return SagaReply(result=steps[equal_calls.index(self._row)].result)

    def result(self) -> object:
        """Turn the saga's reply into what the tool itself would have returned or raised, and show it in the stream."""
        transaction = self._transaction
        reply = self._reply
        attempt = self._code.last
        # Progress events are about effects. A call whose tool has raised ``interrupt()`` has no outcome yet.
        if not self._is_read and not is_pause(attempt.raised):
            event = {"countermand": "step", "saga": transaction.saga_client.id, "tool": self._tool.name}
            transaction.show({**event, "call": self._row.description, "outcome": self._outcome()})

        if reply.ended is not None:
            self._stop_run(reply.ended.report.state)
        if self._outer:
            return results.of_inner_call(self._invocation, attempt, reply)
        if reply.result is None and attempt.refused:
            self._report_refusal_to_siblings()
        if reply.result is None:
            # A hand-written tool node passes the error's text on to its model.
            reason = without_detail(reply.error) if self._by_model else reply.error
            if attempt.raised and not isinstance(attempt.meaning, ToolRefused | None):
                transaction.faults.append(attempt.raised)
            return results.refusal(
                self._invocation,
                attempt,
                reason,
                in_tool_node=self._task.is_tool_node,
                advice=self._advice(),
                was_undone=reply.was_undone,
            )
        if attempt.returned:
            # The code has run in this process, so the caller gets the original object, and not a copy from its record.
            return attempt.returned[0]
        try:
            return results.restored(self._invocation, reply.result, by_model=self._by_model)
        except ToolError as error:
            # The call had its effect. A graph that handles this error would take it for failed, and make another.
            transaction.fail(error)
            raise

    def _report_refusal_to_siblings(self) -> None:
        """Stop the calls that need this one. To LangChain's callbacks, a returned refusal looks like a result."""
        if slot := self._task.slots.pop(self._invocation.run_id, None):
            slot.siblings.end(slot.call, ParallelCallStatus.FAILED)

    def for_caller(self, result: object) -> object:
        """Add a note for the model to a result that comes from an earlier call, as with ``once_per``."""
        if self._reply.repeated and self._invocation.call_id is not None:
            return results.with_repeat_note(self._invocation, result)
        return result

    def _outcome(self) -> str:
        """The call's outcome, for the run's progress events."""
        if self._reply.result is None:
            return "failed"
        return "queued" if self._tool.outbox else "done"

    def _stop_run(self, state: SagaState) -> None:
        """Raise, because the saga has ended in this state while the run is still making calls."""
        transaction = self._transaction
        if state is SagaState.COMMITTED:
            transaction.fail(
                CountermandError(f"another run of this thread has committed saga {transaction.saga_client.id}")
            )
        else:
            # The tool's own error, if it has raised one, becomes the cause of ``SagaRolledBack``.
            transaction.fail(None if is_pause(self._code.last.raised) else self._code.last.raised)
        # This raises in both cases.
        transaction.check_open()

    async def _send_or_refuse(self, waits: CallWaits, caller: WaitingCaller) -> SagaReply:
        """Return the saga's reply, or this process's own refusal, which the saga only logs."""
        self._row.is_held_back = False
        try:
            await self._await_siblings()
            if self._tool.effect is EffectKind.IRREVERSIBLE:
                send = partial(self._send_when_admitted, caller)
                at_most = self._transaction.saga_options.lock_timeout
                reply = await self._transaction.pivots.send(self._row, send, caller, at_most)
                if self._row.is_held_back:
                    await waits.for_choice()
                return reply
            return await self._send_when_admitted(caller)
        except PolicyRefused as refusal:
            if refusal.rule == "pivot":
                await waits.for_choice()
            self._transaction.decisions.add_refusal(self._tool.name, self._invocation.chosen, refusal.rule)
            self._row.is_held_back = refusal.rule in {"after", "pivot"}
            if refusal.rule == "schema":
                # The tool's next call then counts as their correction.
                self._row.fingerprint = ""
            return SagaReply(error=f"{self._tool.name}: {refusal}")

    async def _await_siblings(self) -> None:
        """Wait for the calls of the same message that come first. Raises as ``ParallelCallOrder.await_turn``."""
        # An inner effect waits in the slot of its outer call.
        run = self._outer if self._outer and not self._is_read else self._invocation
        slot = self._task.slots.get(run.run_id)
        # A message's only call has no slot. A repeat of a call that is done has no new effect to put in order.
        if slot is not None and not self._row.done:
            try:
                await slot.siblings.await_turn(slot.call, self._tool, is_repeat=self._is_repeat)
            except GraphInterrupt as pause:
                # As in ``CallWaits``, the task has to pause even if its code swallows this.
                self._task.must_pause(pause.args[0])
                raise

    async def _send_when_admitted(self, caller: WaitingCaller) -> SagaReply:
        """Wait for the lock queue and for admission, then send the call. Raises ``Overloaded``."""
        engine = self._transaction.engine
        saga_client = self._transaction.saga_client
        lock_timeout = self._transaction.saga_options.lock_timeout
        async with engine.lock_queues.turn(
            self._queued_locks(), lock_timeout, is_new=not saga_client.started
        ) as ticket:
            async with saga_client.admitted(waited=ticket.waited):
                if caller.left:
                    raise CallerCancelled
                reply = await self._send(caller, stalled=ticket.stalled)
            # A tool that ran and refused also acquired its locks, so the queue made progress.
            tool_has_refused = bool(self._code.last.raised or self._code.last.refused)
            ticket.has_got_locks = reply.result is not None or tool_has_refused
        return reply

    def _queued_locks(self) -> tuple[str, ...]:
        """The names of the locks for which the call waits in this process, before it goes to the saga."""
        transaction = self._transaction
        # A repeat of a call that is done only fetches its result.
        if not self._tool.locks or self._row.done:
            return ()
        if any(other.traits.takes_locks for other in transaction.calls.rows if other is not self._row):
            # Its saga may hold a lock already. It may then be part of a deadlock, which only the lock table can see.
            return ()
        return self._tool.locks_of(recorded_arguments(self._invocation), transaction.saga_client.start.principal)

    async def _send(self, caller: WaitingCaller, *, stalled: timedelta) -> SagaReply:
        """Send one request. Raises ``PolicyRefused`` for what only this process can judge.

        ``stalled`` is the part of the saga's ``lock_timeout`` that the call has used up in this process's queues.
        """
        transaction = self._transaction
        row = self._row
        if transaction.is_finished:
            # The run has ended while this call was waiting for its turn.
            raise NoTransaction(self._tool.name)

        invocation = self._with_edits()
        args = recorded_arguments(invocation)
        if invocation is not self._invocation:
            row.record_edit(row.fingerprint)
            row.record_arguments(without_defaults(self._tool, args), describe_call(self._tool.name, args))
        self._check_may_be_made(args)
        request = await self._request(args, caller, stalled=stalled)

        self._code.last = ToolAttemptResult()
        self._code.context.read_error = None
        dispatcher = AttemptDispatcher(
            transaction.engine.activities,
            invocation.tool.definition,
            self._code.context,
            caller,
            partial(self._code.job, invocation, args),
            checks=self._limit_checks(caller),
            overrule_answer=self._code.overrule_answer,
        )
        is_sync = not inspect.iscoroutinefunction(code_of(invocation.tool.wrapped))
        origin = transaction.caller_threads.add(caller, runs_code=is_sync)
        self._code.context.origin = None if dispatcher.detached else origin
        with transaction.run_state.sending() as state_delta:
            call = transaction.saga_client.call(
                request.model_copy(update={"state_delta": state_delta}), dispatcher, transaction.decisions
            )
            # If the tool fails, the saga may recover or roll back before it replies.
            reply = await transaction.progress.show_during(call, caller, is_delayed=lambda: dispatcher.is_delayed)

        if (read_error := self._code.context.read_error) is not None:
            self._code.last = ToolAttemptResult(raised=read_error, meaning=ToolRefused(reply.error))
        return reply

    def _limit_checks(self, caller: WaitingCaller) -> list[Callable[[], Awaitable[None]]]:
        """The checks of the session's limit, if the call makes spending final. That of the commit would be too late."""
        transaction = self._transaction
        is_after_pivot = any(effect.is_pivot for effect in transaction.calls.effects())
        makes_spending_final = self._tool.price is not None if is_after_pivot else self._row.is_pivot
        # The turns of a served conversation don't overlap.
        if transaction.served or not makes_spending_final:
            return []
        return [partial(check, caller) for check in transaction.threads.limit_checks.values()]

    def _with_edits(self) -> ToolInvocation:
        """The call with the arguments that a reviewer has put in place of the model's. Raises ``PolicyRefused``."""
        invocation = self._invocation
        for answer in self._row.approval.answers:
            if isinstance(answer.decision, EditDecision):
                invocation = edited(invocation, answer.decision)
        return invocation

    def _check_may_be_made(self, args: JsonObject) -> None:
        """Apply the rules that need the table of calls or the thread, and so run locally. Raises ``PolicyRefused``."""
        transaction = self._transaction
        row = self._row
        # An earlier saga of the thread may have made this very call, and failed to undo it.
        if refusal := transaction.earlier.residual_effects.why_not(self._tool.name, args):
            self._repeats_residual = True
            raise PolicyRefused(REPEAT, refusal)

        # A call in the outbox is made only at the commit, so the saga can still be rolled back after queueing it.
        row.is_pivot = self._tool.effect is EffectKind.IRREVERSIBLE and not self._tool.outbox
        if row.done or self._is_read:
            # A repeat only gets its earlier result.
            return
        if transaction.run_state.requested_outcome.abort_reason:
            raise PolicyRefused("aborted", "the transaction was aborted: call no more tools")
        if row.is_pivot:
            self._check_pivot()
        if earlier := transaction.calls.may_repeat(row, is_strict=transaction.options.is_strict):
            reason = f"no rollback would undo it, and it may repeat {earlier.description}, which is in effect"
            advice = "code that runs again must first repeat its calls, with the same arguments"
            raise PolicyRefused(REPEAT, for_developer(reason, advice))

    async def _request(self, args: JsonObject, caller: WaitingCaller, *, stalled: timedelta) -> CallRequest:
        """Build the call's next request, with a person's last answer to its approval, if there is one."""
        answer = self._row.approval.answers[-1] if self._row.approval.answers else None
        details = await self._details(args, answer, caller, stalled=stalled)
        return CallRequest(
            id=uuid.uuid4().hex,
            tool=self._tool.name,
            args=args,
            # An edit approves the call too, with the arguments that the reviewer has written.
            approved=None if answer is None else answer.decision.type != "reject",
            question=answer.question.id if answer else "",
            details=details,
        )

    async def _details(
        self, args: JsonObject, answer: AnsweredApproval | None, caller: WaitingCaller, *, stalled: timedelta
    ) -> CallDetails:
        """Collect what the saga needs to judge and run the call. It has neither the tool nor the run's messages."""
        transaction = self._transaction
        engine = transaction.engine
        definition = self._invocation.tool.definition

        # A served run is itself on a worker, so nothing ties a worker's tool to this process.
        runs_on_any_worker = bool(transaction.served) and await self._is_workers_tool()
        # A fork has left an effect of this tool in place. A person decides whether the call repeats it.
        may_repeat_residual = transaction.earlier.residual_effects.may_be_repeated_by(self._tool, self._row.fingerprint)
        # Say one task makes all calls of a model's message, and two need an approval. The task runs again for each
        # answer, and sends both calls again. The saga must not give a second try to one that was approved and refused.
        shares_task = self._site.is_inner or (bool(self._invocation.call_id) and self._task.only_call is None)
        edit = answer.decision if answer and isinstance(answer.decision, EditDecision) else None
        context = self._code.context.recorded(engine.activities.listed, transaction.saga_client.start.principal)
        context += self._tool.site.recorded

        return CallDetails(
            identity=self._row.identity,
            tool=describe(self._tool),
            queue=None if runs_on_any_worker else engine.own_queue,
            environment=tuple(engine.environment.items()),
            traceparent=traceparent_of(transaction.span),
            seen=transaction.reads.state_for(self._tool, args),
            reason=answer.decision.message if answer and isinstance(answer.decision, ReviewDecision) else "",
            context=context + zones_in(self._invocation.chosen),
            is_edited=edit is not None,
            unwritten=edit.unwritten(args) if edit else (),
            ask=REPEAT if may_repeat_residual else None,
            agent=self._agent,
            shares_task=shares_task and answer is not None,
            waited_for_locks=stalled,
            can_pause=self._task.resumable_id is not None,
            blocks_caller=isinstance(caller, SyncCaller) and not runs_on_worker(definition.tool),
            policy=self._policy_to_send(),
            new_names=name_index.new_names(),
        )

    def _policy_to_send(self) -> Policy:
        """This release's policy, whose rules the saga adds to its own; an empty one if the saga has the same."""
        policy = self._transaction.policy
        start = self._transaction.saga_client.start
        # ``client`` numbers the runs of a served turn from 1. An earlier one may have belonged to another release, and
        # have changed the saga's rules, so ``start.policy`` no longer shows which rules the saga has.
        follows_served_run = start.client > 1
        if policy == start.policy and not follows_served_run:
            return Policy()
        return policy

    async def _is_workers_tool(self) -> bool:
        """Whether the application's workers serve the tool, and its call needs nothing of its graph.

        A tool that ``runs_on_worker`` gets only its arguments.
        """
        if not runs_on_worker(self._tool):
            return False
        served = tools_of(await self._transaction.engine.client())
        return served.get(self._tool.name) is self._tool

    def _check_pivot(self) -> None:
        """Refuse an irreversible call if the saga is already bound to be rolled back, which it then could not be."""
        if not self._transaction.options.is_strict:
            # Neither a stopped agent nor a refusal rolls this transaction back.
            return
        for stop in self._transaction.run_state.unfinished.stops:
            # An agent has ended early. That rolls the saga back, unless a retry still takes up the agent's work.
            if not stop.may_be_retried:
                raise PolicyRefused("pivot", f"it can't be undone, and {stop.reason}")
        for other in self._transaction.calls.refused():
            # A call without a refusal has only been interrupted, and may still be made.
            if other.refusal:
                raise PolicyRefused("pivot", f"it can't be undone, and {other.tool} is still refused")

    def _advice(self) -> str:
        """Tell the model what a correction may change, and what is undone without one."""
        row = self._row
        effects = [effect.description for effect in self._transaction.calls.effects()]
        had_invalid_arguments = not row.fingerprint or row.has_invalid_id
        alternatives = None if had_invalid_arguments else row.traits.alternatives
        refusal_is_harmless = row.may_be_refused or self._is_read
        if row.is_undecided and (words := self._transaction.replies.words):
            return (
                f"\n\nThe user has said neither yes nor no to this call, and wrote: {words}\n\nRespond to that. If "
                "they want the call, changed or not, make it again. Don't tell them that it is done before then."
            )
        if self._repeats_residual:
            # A correction would be the very duplicate that was refused.
            consequence = "" if refusal_is_harmless else " Any other calls since the user's message will be undone."
            return f"\n\nTell the user so, and don't make it again in other words.{consequence}"
        if refusal_is_harmless or (not effects and alternatives is None):
            return ""

        if alternatives is None:
            arguments = "the same or corrected arguments"
        elif alternatives:
            arguments = f"the same arguments, apart from {', '.join(sorted(alternatives))},"
        else:
            arguments = "the same arguments"
        undone = f"{', '.join(effects)} and any later call" if effects else "any later call"
        condition = f"\n\nUnless a call of {row.tool} with {arguments} succeeds before you answer"
        if row.rest is RestChoice.OFFERED:
            return f"{condition}, {undone} will stay only if the user agrees. Don't ask them: that is done for you."
        return f"{condition}, {undone} will be undone. In that case, don't tell the user that it is done."
