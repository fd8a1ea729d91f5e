"""Runs the undos of the fault ``kill`` in a second process, which has made none of the calls.

Say ``book`` keeps each booking's id in a module's dict, and its undo looks the id up there. That passes every test in
one process, and cancels nothing after a crash. In the fresh process the dict is empty, so the booking remains.

A test's providers may themselves be variables of the first process. So an undo moves only if the fresh process has seen
the providers' state change, and reads the same state as the first.
"""

import asyncio
import multiprocessing
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any, cast

from pydantic import BaseModel, JsonValue
from temporalio.testing import ActivityEnvironment

from countermand.application.loading import load_application
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.lossy_results import load_result
from countermand.saga.model.masking import masked
from countermand.saga.model.pending import Pending, StillPending
from countermand.saga.model.serialization import load_recorded
from countermand.saga.model.types import JsonObject, StepContext, UndoResult
from countermand.testing.provider_state import ProviderState, result_of
from countermand.tools.adapters.call_context import CapturedContexts, captured_contexts
from countermand.tools.loading import import_named

_STANDARD_ERROR = 2

_ANSWER_WITHIN = 120.0
"""Seconds that the fresh process may take to import the application, or to run an undo."""


@dataclass(frozen=True)
class ApplicationNames:
    """The names by which a process imports a graph, its state function and its stage function."""

    graph: str
    state: str
    stage: str | None


@dataclass(frozen=True)
class _UndoRequest:
    tool: str
    call: StepContext
    args: JsonObject
    result: JsonObject | None


@dataclass(frozen=True)
class _Failure:
    """An error as text, since the user's own exception may not survive pickling."""

    message: str


class FreshProcess:
    """The first process's side. ``why_unusable`` says why an undo has not moved."""

    def __init__(self, connection: Connection[Any, Any]) -> None:
        self.why_unusable = "they need a worker's connections, or the state does not show their effects"
        self._connection = connection
        self._first_state: JsonValue | _Failure = None
        self._has_seen_change = False
        # Independent undos run at the same time.
        self._lock = threading.Lock()

    @classmethod
    @asynccontextmanager
    async def started(cls, names: ApplicationNames) -> AsyncGenerator[FreshProcess]:
        """Start the process, and wait until it has imported the application and run the stage function."""
        own_end, other_end = multiprocessing.Pipe()
        with own_end:
            with other_end:
                number = other_end.fileno()
                # Its output must not spoil the command's JSON. Ctrl-C reaches only this process, which stops the other.
                process = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-P", "-c", f"from {__name__} import serve; serve({number})"),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=_STANDARD_ERROR,
                    pass_fds=[number],
                    start_new_session=True,
                )
            try:
                fresh = cls(cast("Connection[Any, Any]", own_end))
                # Its import may reset the providers, which must not happen during a run.
                fresh._first_state = await fresh._ask(names)
                yield fresh
            finally:
                with suppress(ProcessLookupError):
                    process.kill()
                await process.wait()

    async def shares(self, state: ProviderState) -> bool:
        """Whether the process reaches the providers that have this state."""
        seen = self._first_state if isinstance(self._first_state, _Failure) else await self._ask(None)
        if isinstance(seen, _Failure):
            self.why_unusable = f"it has failed with {seen.message}"
            return False
        self._has_seen_change |= seen != self._first_state
        if self._has_seen_change and not state.differing(ProviderState(seen)):
            return True
        self.why_unusable = "it reads another state, as it does if your providers are variables"
        return False

    async def undo(self, tool: str, call: StepContext, args: BaseModel, result: BaseModel | None) -> UndoResult:
        """Stand in for a tool's undo."""
        recorded = None if result is None else result.model_dump(mode="json")
        match await self._ask(_UndoRequest(tool, call, args.model_dump(mode="json", by_alias=True), recorded)):
            case _Failure(message):
                raise ToolUnavailable(f"in a fresh process, {message}", retry_after=timedelta(milliseconds=1))
            case Pending() as pending:
                raise StillPending(pending)
            case undone:
                return cast("UndoResult", undone)

    async def _ask(self, request: object) -> Any:  # noqa: ANN401 - what ``serve`` sends
        return await asyncio.to_thread(self._exchange, request)

    def _exchange(self, request: object) -> object:
        with self._lock:
            with suppress(EOFError, OSError):
                self._connection.send(request)
                if self._connection.poll(_ANSWER_WITHIN):
                    return self._connection.recv()
            # A late answer would be taken for that of the next request.
            self._connection.close()
            return _Failure("no answer")


def serve(descriptor: int) -> None:
    """The fresh process. It answers the application's names and None with the state, and an undo with its result."""
    connection: Connection[Any, Any] = Connection(descriptor)
    with ExitStack() as resources, asyncio.Runner() as runner, suppress(EOFError):
        names: ApplicationNames = connection.recv()
        try:
            application = _LoadedApplication(names, resources)
            runner.run(result_of(_function(names.stage) if names.stage else None))
        except Exception as error:  # noqa: BLE001 - the first process reports it
            connection.send(_failure_of(error))
            return
        request = None
        while True:
            connection.send(runner.run(application.answer(request)))
            request = connection.recv()


class _LoadedApplication:
    """The user's application in the fresh process."""

    def __init__(self, names: ApplicationNames, resources: ExitStack) -> None:
        self._sagas = load_application(names.graph, resources)[0]
        self._state = _function(names.state)

    async def answer(self, request: _UndoRequest | None) -> object:
        try:
            if request is None:
                return ProviderState(await result_of(self._state)).value
            undoing: Awaitable[UndoResult] = ActivityEnvironment().run(self._undo, request)
            if loop := self._sagas.graph_loop:
                # The graph was loaded on an event loop of its own, to which its connections belong.
                return (await loop.run(undoing, copy_context())).result()
            return await undoing
        except StillPending as accepted:
            return accepted.pending
        except Exception as error:  # noqa: BLE001 - the first process reports it
            return _failure_of(error)

    async def _undo(self, request: _UndoRequest) -> UndoResult:
        activities = self._sagas.activities
        tool = activities.registry.find(request.tool)
        if tool is None or tool.undo is None:
            raise ToolRefused(f"there is no tool {request.tool}: pass it to Countermand()")
        captured_contexts.set(CapturedContexts({}, activities.listed))
        result = None if request.result is None else load_result(tool.result, request.result, load_recorded)
        return await tool.undo(request.call, load_recorded(tool.args, request.args), result)


def _function(name: str) -> Callable[[], object]:
    return cast("Callable[[], object]", import_named(name, "the command"))


def _failure_of(error: Exception) -> _Failure:
    return _Failure(masked(f"{type(error).__name__}: {as_one_line(error)}"))
