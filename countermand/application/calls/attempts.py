"""Sends a call to its saga, and runs the tool's code whenever the step's activity hands an attempt over."""

import asyncio
import inspect
from concurrent.futures import Future
from contextvars import ContextVar

from langgraph.errors import GraphInterrupt

from countermand.application.calls.tool_interrupts import Answers, possible_effect_before
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.handoff import Attempt, Handoff
from countermand.application.engine.waiting import Mode, run_sync
from countermand.application.langgraph_internals import is_invalid_answer
from countermand.saga.driven.messages import CallRequest, Reply
from countermand.saga.model.errors import ToolDeclarationError, ToolError, ToolRefused
from countermand.saga.model.scope import bound
from countermand.saga.model.types import Effect
from countermand.tools.langchain.call_context import CallContext
from countermand.tools.langchain.declaring import as_tool_error, check_no_failure, record_result
from countermand.tools.langchain.invocation import is_async
from countermand.tools.langchain.saga_tool import Invocation

_GRACE = 5.0
"""Seconds that an async tool gets to finish after its run is cancelled. Cut off, its outcome is unknown."""

running_tool: ContextVar[tuple[Transaction, str] | None] = ContextVar("running_tool", default=None)
"""The declared tool whose code is running. Work that it starts in the background may outlive its transaction."""


def interrupts(error: BaseException | None) -> bool:
    """Whether an error only pauses the run: an interrupt, or an invalid answer to one, which can be given again."""
    return isinstance(error, GraphInterrupt) or (error is not None and is_invalid_answer(error))


class Attempts:
    """The attempts at one call. The last one has ``returned`` a value, or ``raised``; neither if none ran here."""

    def __init__(self, transaction: Transaction, invocation: Invocation, mode: Mode) -> None:
        self._transaction, self._invocation, self._mode = transaction, invocation, mode
        self.returned: list[object] = []
        self.raised: BaseException | None = None
        self.answers = Answers()

    async def send(self, request: CallRequest, context: CallContext) -> Reply:
        """Make the call."""
        engine, handoff = self._transaction.engine, Handoff(self._invocation.tool.definition, context)
        reply = engine.submit(self._transaction.remote.call(request, handoff))
        try:
            while attempt := await self._mode.wait(engine.submit(handoff.next())):
                await (self._run(attempt) if self._mode is Mode.SYNC else self._run_shielded(attempt, reply))
        except BaseException:
            if engine.running:
                engine.submit(handoff.close())
            raise
        return await self._mode.wait(reply)

    async def _run_shielded(self, attempt: Attempt, reply: Future[Reply]) -> None:
        if is_async(self._invocation.tool.wrapped):
            code = asyncio.create_task(self._run(attempt, Mode.ASYNC))
        else:
            # The thread reports its own outcome, also if this loop is gone by then.
            code = asyncio.create_task(asyncio.to_thread(lambda: run_sync(self._run(attempt))))
        given_up = asyncio.create_task(self._mode.wait(reply))
        try:
            await asyncio.wait([code, given_up], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await asyncio.wait([code], timeout=_GRACE)
            raise
        finally:
            code.cancel()
            given_up.cancel()

    async def _run(self, attempt: Attempt, mode: Mode = Mode.SYNC) -> None:
        if not attempt.outcome.set_running_or_notify_cancel():
            return
        invocation, definition = self._invocation, self._invocation.tool.definition
        self.returned, self.raised = [], None
        try:
            with bound(running_tool, (self._transaction, invocation.tool.name)), self.answers.for_attempt():
                self.returned = [_finished(await mode.call(invocation.run, invocation.arun, attempt.step))]
            check_no_failure(self.returned[0], definition.tool.effect, invocation.chosen)
            attempt.outcome.set_result(record_result(self.returned[0], definition.results, definition.refusals))
        except BaseException as error:
            if self.returned:
                # An error message, or a result that does not fit its annotation.
                attempt.outcome.set_exception(error if isinstance(error, ToolError) else as_tool_error(error, ()))
                return
            self.raised = self._unless_after_effect(error) if interrupts(error) else error
            paused = ToolRefused("it interrupted the run before its effect")
            attempt.outcome.set_exception(
                paused if interrupts(self.raised) else as_tool_error(self.raised, definition.refusals)
            )
            if not isinstance(error, Exception):
                raise

    def _unless_after_effect(self, interruption: BaseException) -> BaseException:
        """The interrupt, or else an error that leaves the call's outcome unknown."""
        definition = self._invocation.tool.definition
        safe = definition.interrupts_first or definition.tool.effect is Effect.READ
        if safe or (code := possible_effect_before(interruption)) is None:
            return interruption
        # Even if a probe finds the effect, nobody has answered the question.
        self._transaction.failure = ToolDeclarationError(
            f"{code:.60} comes before interrupt(), and would run twice: ask first, or, if nothing before it has an "
            "effect, declare interrupts_first=True"
        )
        return self._transaction.failure


def _finished(result: object) -> object:
    if inspect.iscoroutine(result):
        # Its effect would come after its step has ended, or never.
        result.close()
        raise ToolDeclarationError("it returned a coroutine: make it an 'async def', and await that")
    return result
