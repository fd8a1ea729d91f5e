"""Stubs the tools that a replayed graph calls, using the results in a bundle.

When the graph calls ``book(item="flight")``, the player looks for a recorded call with the same tool and arguments, and
returns its result or raises its error. The saga still makes a real step of the call, so the policy and the rollback run
as they would in production. A declared tool reaches the player through its transaction (``attempt``). An undeclared
tool knows nothing of Countermand, so its code is replaced during the replay (``stubbing_tools``).
"""

import inspect
import threading
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from fnmatch import fnmatchcase
from functools import wraps
from itertools import combinations
from typing import Any, NamedTuple, NoReturn, cast, override
from uuid import UUID

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import BaseTool
from langgraph.errors import GraphBubbleUp
from pydantic import JsonValue

from countermand.agents.langgraph.calls.tool_runner import running_tool
from countermand.agents.langgraph.graph_tools import all_tools_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.task_positions import TaskPosition, first_difference
from countermand.agents.langgraph.transaction.run_recorder import (
    RecordedRun,
    RecordedToolCall,
    RunRecorder,
    for_recording,
    never_failing,
    recorded_result,
    results_of,
)
from countermand.saga.model.errors import ToolError, ToolRefused
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.serialization import load
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject, StepContext
from countermand.testing.generated_values import GeneratedValueMap
from countermand.testing.recorded_responses import CallNotRecorded, error_of, replacing
from countermand.testing.replay.bundle import BundledLookup, BundledMessage, BundledStep, ReplayBundle
from countermand.tools.adapters.result_serialization import AnyResultSerializer, UntypedResult, as_plain
from countermand.tools.adapters.saga_tool import SagaTool, ToolInvocation

_IS_STUBBED = "countermand_stand_in"
"""Marks a tool's metadata while the tool is stubbed. Callbacks get the metadata, but not the tool."""


_AT_ONCE = timedelta(milliseconds=1)


@dataclass(frozen=True)
class RealTools:
    """The tools whose own code runs in a replay: all but the ``recorded`` ones.

    Attributes:
        recorded: Names, or patterns of names. One that begins with ``!`` makes an exception, as in ``.gitignore``.
        undeclared: Tools that run all the same if they are undeclared, such as handoffs.
    """

    recorded: Collection[str] = ()
    undeclared: Collection[str] = ()

    def includes(self, tool: str) -> bool:
        """Whether a declared tool's own code runs."""
        matching = [pattern for pattern in self.recorded if fnmatchcase(tool, pattern.removeprefix("!"))]
        return not matching or any(pattern.startswith("!") for pattern in matching)

    def includes_undeclared(self, tool: str) -> bool:
        """Whether an undeclared tool's own code runs."""
        return tool in self.undeclared or self.includes(tool)


class ObservedAttempt(NamedTuple):
    """What the code of a declared tool has returned, or the ``error`` that it has raised."""

    invocation: ToolInvocation
    result: object = None
    error: Exception | None = None


class ToolResultPlayer(RunRecorder):
    """Returns recorded results for the tools that are not ``real``, and records the new runs.

    Args:
        shortens_waits: Whether the providers show each change at once, so that no saga needs to wait for one.

    Attributes:
        runs: The runs of each message so far.
        attempts: The last attempt at each step, by the step's key.
        unreachable: The first undeclared tool that was refused because it has no stub.
        inbox: Called with each request for an approval, before its run is interrupted.
    """

    # By default LangChain only logs a callback's exception. ``on_tool_start`` needs its exception to stop the tool.
    raise_error = True

    def __init__(self, bundle: ReplayBundle, real: RealTools, *, shortens_waits: bool) -> None:
        super().__init__()
        self.real = real
        self.replacements = GeneratedValueMap()
        self.runs: list[list[RecordedRun]] = []
        self.attempts: dict[str, ObservedAttempt] = {}
        self.unreachable = ""
        self.inbox: Callable[[ApprovalRequest], Awaitable[None]] | None = None
        self._bundle = bundle
        self._shortens_waits = shortens_waits
        self._patches = ExitStack()
        self._calls: Sequence[RecordedToolCall] = ()
        self._unused: list[RecordedToolCall] = []
        self._lookups = [lookup for saga in bundle.sagas for lookup in saga.lookups]
        self._unused_lookups = [*self._lookups]
        self._positions_of_writes: set[TaskPosition] = set()
        # The model's id for each call that a stub handles, by LangChain's id of the tool's run.
        self._call_ids: dict[UUID | None, str | None] = {}
        self._lock = threading.Lock()

    @property
    def has_parallel_writes(self) -> bool:
        """Whether the new run has made compensable calls in parallel, so that their order is a matter of chance."""
        return any(_are_parallel(*pair) for pair in combinations(self._positions_of_writes, 2))

    @property
    def all_runs(self) -> list[RecordedRun]:
        """The runs of all messages so far."""
        return [run for of_message in self.runs for run in of_message]

    def restart(self, replacements: GeneratedValueMap) -> None:
        """Begin a conversation."""
        self.replacements = replacements
        self.runs = []

    def begin_message(self, message: BundledMessage) -> None:
        """Answer the next calls with the results of this message."""
        self.runs.append([])
        self._calls = message.tool_calls
        self._unused = [*message.tool_calls]

    @override
    def begin(self, graph: AnyGraph, given: object, config: RunnableConfig, context: object) -> None:
        super().begin(graph, given, config, context)
        self.runs[-1].append(self.recorded)

    @override
    async def on_approval_request(self, approval: ApprovalRequest) -> None:
        await super().on_approval_request(approval)
        if self.inbox:
            await self.inbox(approval)

    @override
    async def save(self, store: object, application: str, thread: str) -> None:
        """Store nothing: a replay's runs stay in ``runs``."""

    def find_step(self, tool: str, args: JsonValue, number: int = 0) -> BundledStep | None:
        """Find the recorded step with these arguments. Of equal steps, prefer the current saga's with this number."""
        masked = for_recording(args)
        unfinished = [saga for message in self._bundle.messages[len(self.runs) - 1 :] for saga in message.sagas]
        with_number = unfinished[0].steps[number - 1 : number] if unfinished else ()  # Empty without a number.
        for step in (*with_number, *self._bundle.steps):
            if step.tool == tool and self.replacements.is_same(step.args, masked):
                return step
        return None

    def step_of(self, tool: str, args: JsonValue, number: int = 0) -> BundledStep:
        """As ``find_step``, but raises ``CallNotRecorded`` if there is no such step."""
        step = self.find_step(tool, args, number)
        if step is None:
            self._fail(tool, for_recording(args))
        return step

    def take_lookup(self, asked: BundledLookup) -> BundledLookup:
        """Consume the next recorded answer to a lookup. Raises ``CallNotRecorded`` for a price that is not recorded."""

        def matches(recorded: BundledLookup) -> bool:
            is_same_kind = (recorded.tool, recorded.kind) == (asked.tool, asked.kind)
            return is_same_kind and self.replacements.is_same(recorded.args, asked.args)

        recorded = self._take_next(matches, self._unused_lookups, self._lookups)
        if recorded is None and asked.kind == "price":
            self._fail(asked.tool, asked.args)
        # Any other lookup passes. If its call is new, that call then fails, with a better message.
        return recorded or asked

    # Declared tools.

    @override
    def watch(self, invocation: ToolInvocation, position: TaskPosition) -> ToolInvocation:
        """Route a declared tool's code through ``attempt``, and record its position for ``has_parallel_writes``."""
        if invocation.tool.declaration.undo:
            self._positions_of_writes.add(position)
        self._shorten_waits(invocation.tool.declaration)
        return super().watch(invocation, position)

    def _shorten_waits(self, tool: ToolSpec) -> None:
        """Keep sagas from waiting for a tool's late or hidden effects, until ``stubbing_tools`` ends.

        They still make their last check. An injected late request has arrived by then.
        """
        if self._shortens_waits:
            with self._lock:
                self._patches.enter_context(replacing(tool, "lands_within", _AT_ONCE))
                self._patches.enter_context(replacing(tool, "visible_within", _AT_ONCE))

    @override
    @contextmanager
    def attempt(self, invocation: ToolInvocation, step: StepContext | None) -> Generator[list[object]]:
        """Supply the recorded result, so that the tool's code is skipped; or learn the ids that a real tool returns.

        The caller runs the tool's code only if the yielded list is empty, and then appends the result. ``step`` is None
        for a plain read, which is not a step of the saga.
        """
        name = invocation.tool.name
        args = for_recording(invocation.chosen)
        is_real = self.real.includes(name)
        key = step.step_key if step else ""
        with super().attempt(invocation, step) as returned:
            if not is_real:
                result = _restored(results_of(invocation), self._result_of(name, args))
                # JSON has turned the pair of content and artifact into a list.
                has_artifact = invocation.tool.response_format == "content_and_artifact"
                returned.append(tuple(cast("Any", result)) if has_artifact else result)
            try:
                yield returned
            except GraphBubbleUp:
                # An interrupt is no outcome of the call.
                raise
            except Exception as error:
                self.attempts[key] = ObservedAttempt(invocation, error=error)
                raise
        self.attempts[key] = ObservedAttempt(invocation, returned[0])

        if is_real and (recorded := self._take(name, args)):
            with never_failing():
                self.replacements.learn(recorded.result, recorded_result(results_of(invocation), returned[0]), name)

    def _result_of(self, tool: str, args: JsonValue) -> JsonObject:
        """Return the recorded result of a declared tool's call, or raise its recorded error."""
        if recorded := self._take(tool, args):
            if recorded.error is not None:
                raise error_of(recorded.error)
            return recorded.result or {}
        # Say the tool returned ``Pending``, and the provider finished later. The recorder has then seen no result, but
        # the saga's step has one, or else the message of the failure.
        step = self.step_of(tool, args)
        if step.result is None:
            raise ToolRefused(step.message)
        return step.result

    # Undeclared tools.

    @override
    def on_tool_start(self, serialized: dict[str, Any], input_str: str, **named: Any) -> None:
        super().on_tool_start(serialized, input_str, **named)
        name = serialized["name"]
        run_id = named["run_id"]
        # The recorder has just added this call to ``_undeclared``, unless its tool is declared.
        is_declared = run_id not in self._undeclared
        # ``running_tool`` is set within the code of a declared tool, and that code runs only if the tool is real.
        is_part_of_real_tool = bool(running_tool.get())
        if is_declared or is_part_of_real_tool or self.real.includes_undeclared(name):
            return
        if _IS_STUBBED in (named.get("metadata") or {}):
            self._call_ids[run_id] = named.get("tool_call_id")
            return

        # The tool's own code would run next, and only an exception from this callback prevents that.
        if name not in self._bundle.tools:
            self._fail(name, self._undeclared[run_id].args)
        self.unreachable = self.unreachable or name
        raise CallNotRecorded(f"{name} has no stub")

    @contextmanager
    def stubbing_tools(self, tools: Iterable[BaseTool]) -> Generator[None]:
        """Make undeclared tools return their recorded results, for the duration of a block.

        LangChain has no hook that supplies a tool's result, so each tool object's code is stubbed.
        """
        with self._patches as stack:
            for tool in tools:
                metadata = tool.metadata or {}
                if not self.real.includes_undeclared(tool.name):
                    stack.enter_context(replacing(tool, "metadata", metadata | {_IS_STUBBED: True}))
                    stack.enter_context(replacing(tool, "_run", self._stub(tool, "_run")))
                    stack.enter_context(replacing(tool, "_arun", self._stub(tool, "_arun")))
            yield

    def _stub(self, tool: BaseTool, method: str) -> Callable[..., object]:
        """Return the replacement for a tool's ``_run`` or ``_arun``. It handles the calls in ``_call_ids``."""
        code = getattr(tool, method)

        @wraps(code)
        def run(*given: object, **named: object) -> object:
            # Within a tool's code, the config's callbacks have the tool's own run as their parent.
            run_id = getattr(ensure_config().get("callbacks"), "parent_run_id", None)
            if run_id in self._call_ids:
                return self._recorded_output(tool, run_id)
            # A declared tool that really runs may use this tool as its code or as its undo.
            return code(*given, **named)

        @wraps(code)
        async def arun(*given: object, **named: object) -> object:
            result = run(*given, **named)
            return await result if inspect.isawaitable(result) else result

        return run if method == "_run" else arun

    def _recorded_output(self, tool: BaseTool, run_id: UUID | None) -> object:
        """Return what an undeclared tool's code returned in the recorded run, or raise what it raised."""
        args = self._undeclared[run_id].args
        recorded = self._take(tool.name, args)
        if recorded is None:
            self._fail(tool.name, args)
        if recorded.error is not None:
            raise error_of(recorded.error)

        if recorded.message is None:
            result = _restored(AnyResultSerializer(Any), recorded.result or {})
        else:
            call_id = self._call_ids[run_id] or ""
            result = ToolMessage.model_validate(recorded.message | {"name": tool.name, "tool_call_id": call_id})
        # LangChain requires a pair from such a tool. The recorded message has the artifact already.
        return (result, None) if tool.response_format == "content_and_artifact" else result

    # The recorded calls.

    def _take(self, tool: str, args: JsonValue) -> RecordedToolCall | None:
        """Consume and return the next matching recorded call."""

        def matches(call: RecordedToolCall) -> bool:
            return call.tool == tool and self.replacements.is_same(call.args, args)

        return self._take_next(matches, self._unused, self._calls)

    def _take_next[T](self, matches: Callable[[T], bool], unused: list[T], recorded: Sequence[T]) -> T | None:
        """Remove the first match from ``unused``. If all are used, as in a retry, return the last recorded one."""
        with self._lock:
            for index, item in enumerate(unused):
                if matches(item):
                    return unused.pop(index)
        return next(filter(matches, reversed(recorded)), None)

    def _fail(self, tool: str, args: JsonValue) -> NoReturn:
        """Raise ``CallNotRecorded``. The call is recorded for the comparison, since the graph may catch that."""
        error = CallNotRecorded(f"this call of {tool} is not recorded")
        self._add(RecordedToolCall(tool=tool, args=args), error=error)
        raise error


def undeclared_tools_in(graph: AnyGraph | None) -> list[BaseTool]:
    """The undeclared tools of a graph's tool nodes."""
    tools = all_tools_in(graph) if graph else ()
    return [tool for tool in tools if not isinstance(tool, SagaTool)]


def _restored(results: AnyResultSerializer, recorded: JsonObject) -> object:
    """Restore a recorded result to the type that its tool returned, or to plain data if its classes are unknown."""
    value = load(UntypedResult, recorded)
    with suppress(ToolError):
        return results.restore(value)
    return as_plain(value)


def _are_parallel(one: TaskPosition, other: TaskPosition) -> bool:
    """Whether two tasks run in parallel: the first segments in which their positions differ share a superstep."""
    apart = first_difference(one, other)
    return apart is not None and apart[0].step == apart[1].step
