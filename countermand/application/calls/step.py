"""Takes one call of a declared tool through its saga, and gives the caller what the tool would have given it."""

import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import cast
from uuid import UUID

from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import ToolException
from pydantic import RootModel
from pydantic_core import to_jsonable_python

from countermand.application.calls.approvals import Answer, Edit, Questions
from countermand.application.calls.attempts import Attempts, interrupts
from countermand.application.calls.ledger import Entry, Position
from countermand.application.calls.pending import await_pending
from countermand.application.calls.tool_interrupts import skip_answers
from countermand.application.calls.transaction import Transaction, logger
from countermand.application.engine.waiting import Mode
from countermand.saga.driven.application import CallDetails
from countermand.saga.driven.described import describe
from countermand.saga.driven.messages import CallRequest, Reply
from countermand.saga.model.errors import CountermandError, PolicyRefused, ToolError, ToolRefused
from countermand.saga.model.pending import Pending, Queued
from countermand.saga.model.reports import ApprovalRequest, SagaState
from countermand.saga.model.sizes import json_bytes, over_limit
from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.model.values import load
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.arguments import parse_arguments, stored_arguments
from countermand.tools.langchain.call_context import CallContext
from countermand.tools.langchain.invocation import error_in, message_in, parse
from countermand.tools.langchain.saga_tool import Invocation


@dataclass
class Task:
    """One execution of a graph's task, or the code of a block.

    Attributes:
        questions: None if it can't be interrupted.
        only_call: The tool for whose single call the task exists.
        handles_errors: Whether the graph shows a tool's errors to the model.
        may_continue: Whether it is within an agent or a nested block with ``on_refusal="continue"``.
        subgraphs: Numbers the graphs that it runs.
        finished: The identities of its calls that have a result.
        on_failure: For each of its calls and graphs: the LangChain run that made it, and what to do if that fails.
    """

    position: Position = ()
    questions: Questions | None = None
    only_call: str | None = None
    handles_errors: bool = False
    messages: Sequence[object] = ()
    may_continue: bool = False
    subgraphs: "count[int]" = field(default_factory=count)
    finished: set[str] = field(default_factory=set[str])
    on_failure: list[tuple[UUID | None, Callable[[], None]]] = field(default_factory=lambda: [])  # noqa: PIE807 - typed

    def has_parallel_calls(self, tool: str) -> bool:
        """Whether it answers several calls of a tool. A hand-written tool node passes them on without their ids."""
        last = self.messages[-1] if self.messages else None
        return isinstance(last, AIMessage) and sum(call["name"] == tool for call in last.tool_calls) > 1

    def show_messages(self, transaction: Transaction) -> None:
        """Let the transaction's policy know what the task has read."""
        transaction.reads.scan(self.messages, of_user=len(self.position) <= 1, tainted=transaction.earlier.tainted)


class StepCall:
    """One call."""

    def __init__(self, transaction: Transaction, task: Task, invocation: Invocation, mode: Mode) -> None:
        self._transaction, self._task, self._invocation, self._mode = transaction, task, invocation, mode
        self._tool = invocation.tool.declaration
        self._attempts = Attempts(transaction, invocation, mode)
        self._asked = False

    async def run(self) -> object:
        """Return the tool's result, or its refusal as the caller expects it."""
        transaction, task, invocation = self._transaction, self._task, self._invocation
        transaction.check_open()
        entry = transaction.ledger.enter(
            task.position,
            self._tool.name,
            to_jsonable_python(invocation.chosen, fallback=str, bytes_mode="base64"),
            by_model=invocation.call_id is not None or task.has_parallel_calls(self._tool.name),
            only_call=task.only_call == self._tool.name,
        )
        entry.call_id, entry.may_differ = invocation.call_id, invocation.tool.definition.alternatives
        entry.excused = task.may_continue
        task.on_failure.append((invocation.run_manager and invocation.run_manager.parent_run_id, entry.abandon))
        try:
            reply = await self._decide(entry)
            entry.done = reply.result is not None
            if entry.done and entry.identity not in task.finished:
                task.finished.add(entry.identity)
                if entry.interrupts and not self._asked:
                    entry.interrupts = skip_answers(entry.interrupts)
            entry.refusal = "" if interrupts(self._attempts.raised) else reply.error
        except BaseException as error:
            if isinstance(error, Exception) and not interrupts(error):
                transaction.failure = transaction.failure or error
            elif not interrupts(error):
                # It was cancelled, and its effect may still land. Only a repeat of the call can account for it.
                entry.done = entry.released = True
            raise
        finally:
            entry.running = False
            entry.superseded |= self._tool.effect is Effect.READ
        if reply.ended is not None:
            transaction.ended = reply.ended
            transaction.failure = transaction.failure or self._attempts.raised
            if reply.ended.report.state is SagaState.COMMITTED:
                transaction.failure = CountermandError(
                    f"another run of this thread has committed saga {transaction.remote.id}"
                )
            transaction.check_open()
        if reply.result is None:
            return self._refusal(reply)
        try:
            return self._result(reply.result)
        except ToolError as error:
            # The call had its effect. A graph that handles this error would take it for failed, and make another.
            transaction.failure = transaction.failure or error
            raise

    async def _decide(self, entry: Entry) -> Reply:
        """Send the call until it no longer waits for an approval, or for its provider."""
        transaction, questions = self._transaction, self._task.questions
        if entry.committed_in:
            return await self._mode.wait(
                transaction.engine.submit(transaction.saga(entry.committed_in).result(entry.identity))
            )
        await self._mode.wait(transaction.engine.submit(transaction.engine.client()))
        while True:
            try:
                reply = await self._send(entry, questions.answers(entry) if questions else [])
            except PolicyRefused as refusal:
                return Reply(error=f"{self._tool.name}: {refusal}")
            if reply.pending is not None:
                # It may have its effect at any time, so the run has to account for it.
                entry.done = True
                await await_pending(transaction, reply.pending, self._mode, resumable=questions is not None)
            elif reply.approval is None:
                return reply
            elif questions is None:
                await self._wait_for(reply.approval)
            else:
                questions.ask(entry, reply.approval)
                await transaction.save(self._mode)

    async def _send(self, entry: Entry, answers: list[Answer | Edit]) -> Reply:
        transaction, invocation = self._transaction, self._invocation
        transaction.prepare(invocation.tool.definition)
        for answer in answers:
            invocation = _edited(invocation, answer) if isinstance(answer, Edit) else invocation
        args = _recorded_arguments(invocation)
        entry.pivots = self._tool.effect is Effect.IRREVERSIBLE and not self._tool.outbox
        if entry.pivots and not entry.done and transaction.ledger.decision.abort_reason:
            raise PolicyRefused("pivot", "it can't be undone, and the transaction was aborted")
        if entry.pivots and not entry.done and transaction.terms.on_refusal != "continue":
            for other in transaction.ledger.refused():
                if other.refusal:
                    raise PolicyRefused("pivot", f"it can't be undone, and {other.tool} is still refused")
        last = answers[-1] if answers else None
        context = CallContext.capture(invocation.config)
        details = CallDetails(
            identity=entry.identity,
            tool=describe(self._tool),
            queue=transaction.engine.own_queue,
            notes=transaction.ledger.changes(),
            seen=transaction.reads.state_for(self._tool, args),
            reason=last.message if isinstance(last, Answer) else "",
            context_names=context.names(self._tool, transaction.remote.start.principal),
        )
        request = CallRequest(
            id=uuid.uuid4().hex,
            tool=self._tool.name,
            args=args,
            approved=last.type != "reject" if last else None,
            details=details.model_dump(mode="json", exclude_defaults=True),
        )
        transaction.started, self._attempts = True, Attempts(transaction, invocation, self._mode)
        reply = await self._attempts.send(request, context)
        if places := self._attempts.answers.places:
            self._asked, entry.interrupts = True, len(places)
        return reply

    async def _wait_for(self, approval: ApprovalRequest) -> None:
        logger.warning(
            "%s waits for a person: run 'countermand approvals grant %s', or declare it with approval='never'",
            approval.tool,
            approval.id,
        )
        while await self._mode.wait(self._transaction.engine.submit(self._transaction.remote.is_pending(approval.id))):
            self._transaction.check_open()

    def _result(self, recorded: JsonObject) -> object:
        tool, returned = self._invocation.tool, self._attempts.returned
        if returned and error_in(returned[0]) is None and not isinstance(returned[0], Pending):
            return returned[0]
        if self._tool.outbox:
            queued = recorded if self._invocation.call_id else Queued()
            return (queued, None) if tool.response_format == "content_and_artifact" else queued
        if tool.definition.on_worker and self._invocation.call_id:
            return recorded
        result = tool.definition.results.restore(load(self._tool.result, recorded))
        if (message := message_in(result)) and self._invocation.call_id:
            # A model that was asked again has given the call another id.
            message.tool_call_id = self._invocation.call_id
        if tool.response_format == "content_and_artifact":
            # A probe may return the content alone.
            pair = cast("Sequence[object]", result) if isinstance(result, list | tuple) else (result, None)
            return tuple(pair)
        return result

    def _refusal(self, reply: Reply) -> object:
        raised, returned, tool = self._attempts.raised, self._attempts.returned, self._invocation.tool
        if returned and error_in(returned[0]) is not None:
            return returned[0]
        handled = self._task.handles_errors or (tool.handle_tool_error and isinstance(raised, ToolException))
        if self._invocation.call_id is None or (raised and (handled or interrupts(raised))):
            raise raised or ToolRefused(reply.error)
        message = ToolMessage(
            str(raised or reply.error), name=tool.name, tool_call_id=self._invocation.call_id, status="error"
        )
        return (message, None) if tool.response_format == "content_and_artifact" else message


def _recorded_arguments(invocation: Invocation) -> JsonObject:
    """The arguments without the injected ones, as the undo will read them. Raises ``PolicyRefused``."""
    tool, given = invocation.tool.declaration, invocation.chosen
    # LangChain validates arguments only against a pydantic model, not against a JSON schema.
    has_json_schema = issubclass(tool.args, RootModel)
    if invocation.tool.definition.on_worker or has_json_schema:
        args = parse_arguments(invocation.tool.declaration.args, to_jsonable_python(given))
    else:
        fields = tool.args.model_fields
        args = tool.args.model_construct(
            **{name: given[name] for name in fields if name in given and given[name] is not fields[name].default}
        )
    recorded = stored_arguments(args)
    if why := over_limit("arguments", json_bytes(recorded), tool.max_bytes):
        raise PolicyRefused("schema", why)
    return recorded


def _edited(invocation: Invocation, edit: Edit) -> Invocation:
    tool, action = invocation.tool, edit.edited_action
    if action.name != tool.name:
        raise PolicyRefused("approval", f"the reviewer wants {action.name} to be called instead, with {action.args}")
    injected = {name: value for name, value in invocation.arguments.items() if name not in invocation.chosen}
    try:
        return replace(invocation, arguments=parse(tool.wrapped, {**action.args, **injected}, invocation.call_id))
    except ValueError as error:
        raise PolicyRefused("schema", f"the reviewer's arguments are invalid: {as_one_line(error)}") from error
