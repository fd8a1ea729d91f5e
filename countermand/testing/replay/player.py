"""Stubs the tools that a replayed graph calls, using the results in a bundle.

When the graph calls ``book(item="flight")``, the player looks for a recorded call with the same tool and arguments, and
returns its result or raises its error. The saga still makes a real step of the call, so the policy and the rollback run
as they would in production. A declared tool reaches the player through its transaction (``attempt``). An undeclared
tool knows nothing of Countermand, so its code is replaced during the replay (``stubbing_tools``).
"""

import inspect
import json
import threading
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from difflib import unified_diff
from fnmatch import fnmatchcase
from functools import wraps
from itertools import combinations
from typing import Any, NoReturn, TypeVar, cast
from uuid import UUID

from langchain_core.messages import ToolMessage
from langchain_core.runnables import ensure_config
from langchain_core.tools import BaseTool
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from pydantic import JsonValue
from typing_extensions import override

from countermand.agents.langgraph.calls.tool_runner import running_tool
from countermand.agents.langgraph.graph_tools import tool_nodes_in, unwrapped
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.task_positions import TaskPosition
from countermand.agents.langgraph.transaction.run_recorder import (
    RecordedToolCall,
    RunRecorder,
    for_recording,
    results_of,
)
from countermand.saga.model.errors import ToolError, ToolRefused
from countermand.saga.model.serialization import load
from countermand.saga.model.types import JsonObject, StepContext
from countermand.testing.generated_values import GeneratedValueMap
from countermand.testing.recorded_responses import CallNotRecorded, error_of, replacing
from countermand.testing.replay.bundle import BundledLookup, BundledStep, ReplayBundle
from countermand.tools.adapters.result_serialization import AnyResultSerializer, UntypedResult, as_plain
from countermand.tools.adapters.saga_tool import SagaTool, ToolInvocation

T = TypeVar("T")

_IS_STUBBED = "countermand_stand_in"
"""Marks a tool's metadata while the tool is stubbed. Callbacks get the metadata, but not the tool."""


@dataclass(frozen=True)
class RealTools:
    """The tools whose own code runs in a replay.

    Attributes:
        patterns: The names, or patterns of names, that the user has chosen.
        steering: Undeclared tools that are part of the graph, such as handoffs, and that its code lists as reads.
    """

    patterns: Collection[str]
    steering: Collection[str]

    def includes(self, tool: str) -> bool:
        """Whether the user has chosen a tool."""
        return any(fnmatchcase(tool, pattern) for pattern in self.patterns)

    def includes_undeclared(self, tool: str) -> bool:
        """Whether an undeclared tool's own code runs."""
        return tool in self.steering or self.includes(tool)


class ToolResultPlayer(RunRecorder):
    """Returns recorded results for the tools that are not ``real``, and records the new run.

    Attributes:
        missing: A message about the first call without a recorded result; empty if there is none.
        models_started: The number of model calls that the graph has begun.
        unreachable: A message about the first undeclared tool that was refused because it has no stub.
    """

    # By default LangChain only logs a callback's exception. ``on_tool_start`` needs its exception to stop the tool.
    raise_error = True

    def __init__(self, bundle: ReplayBundle, replacements: GeneratedValueMap, real: RealTools) -> None:
        super().__init__()
        self.real = real
        self.replacements = replacements
        self.missing = ""
        self.models_started = 0
        self.unreachable = ""
        self._bundle = bundle
        self._unused = [*bundle.runs.tool_calls]
        self._unused_lookups = [*bundle.lookups]
        self._positions_of_writes: set[TaskPosition] = set()
        # The model's id for each call that a stub handles, by LangChain's id of the tool's run.
        self._call_ids: dict[UUID | None, str | None] = {}
        self._lock = threading.Lock()

    @property
    def has_parallel_writes(self) -> bool:
        """Whether the new run has made compensable calls in parallel, so that their order is a matter of chance."""
        return any(_are_parallel(*pair) for pair in combinations(self._positions_of_writes, 2))

    def approves(self, tool: str, args: JsonObject) -> bool:
        """Approve a call if the recorded run called its tool. A call that was rejected then left no step."""
        # Nor did one whose object could not be read after its approval. That read stops it now too.
        unreadable = [each for each in self._bundle.lookups if each.kind == "read" and each.error is not None]
        masked = for_recording(args)
        is_unreadable = any(each.tool == tool and self.replacements.is_same(each.args, masked) for each in unreadable)
        return tool in self._bundle.tools or is_unreadable

    def find_step(self, tool: str, args: JsonValue, number: int = 0) -> BundledStep | None:
        """Find the recorded step with these arguments. Of several equal steps, prefer the one with this number."""
        masked = for_recording(args)
        with_number = self._bundle.steps[number - 1 : number]  # Empty without a number.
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

        recorded = self._take_next(matches, self._unused_lookups, self._bundle.lookups)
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
        return super().watch(invocation, position)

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
        with super().attempt(invocation, step) as returned:
            if not is_real:
                result = _restored(results_of(invocation), self._result_of(name, args, is_step=step is not None))
                # JSON has turned the pair of content and artifact into a list.
                has_artifact = invocation.tool.response_format == "content_and_artifact"
                returned.append(tuple(cast("Any", result)) if has_artifact else result)
            yield returned

        if is_real and (recorded := self._take(name, args)):
            current = self.recorded.tool_calls[-1]
            self.replacements.learn(recorded.result, current.result, name)

    def _result_of(self, tool: str, args: JsonValue, *, is_step: bool) -> JsonObject:
        """Return the recorded result of a declared tool's call, or raise its recorded error."""
        if recorded := self._take(tool, args):
            if recorded.error is not None:
                raise error_of(recorded.error)
            return recorded.result or {}
        if not is_step:
            self._fail(tool, args)
        # Say the tool returned ``Pending``, and the provider finished later. The recorder has then seen no result, but
        # the saga's step has one, or else the message of the failure.
        step = self.step_of(tool, args)
        if step.result is None:
            raise ToolRefused(step.message)
        return step.result

    # Undeclared tools and models.

    @override
    def on_chat_model_start(self, *given: Any, **named: Any) -> None:
        self.models_started += 1
        super().on_chat_model_start(*given, **named)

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
        self.unreachable = self.unreachable or (
            f"{name} was not called: the bundle can't answer for an undeclared tool that is neither in a ToolNode nor "
            "in the module of a node. Pass the tool in tools=[...], or let it run with real= or --real"
        )
        raise CallNotRecorded(self.unreachable)

    @contextmanager
    def stubbing_tools(self, graph: AnyGraph, given: Iterable[BaseTool]) -> Generator[None]:
        """Make the undeclared tools return their recorded results, for the duration of a block.

        LangChain has no hook that supplies a tool's result, so each tool object's code is stubbed. These objects
        are the ``given`` ones, those in the graph's tool nodes, and those in the modules of its nodes.
        """
        recorded_names = self._bundle.tools
        with ExitStack() as stack:
            for tool in _undeclared_tools_in([*given, graph, *_variables_around(graph)]):
                metadata = tool.metadata or {}
                needs_stub = tool.name in recorded_names and not self.real.includes_undeclared(tool.name)
                # A tool may be found twice, in the graph and in its module, and gets only one stub.
                if needs_stub and _IS_STUBBED not in metadata:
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

        return self._take_next(matches, self._unused, self._bundle.runs.tool_calls)

    def _take_next(self, matches: Callable[[T], bool], unused: list[T], recorded: Sequence[T]) -> T | None:
        """Remove the first match from ``unused``. If all are used, as in a retry, return the last recorded one."""
        with self._lock:
            for index, item in enumerate(unused):
                if matches(item):
                    return unused.pop(index)
        return next(filter(matches, reversed(recorded)), None)

    def _fail(self, tool: str, args: JsonValue) -> NoReturn:
        """Raise ``CallNotRecorded``. The first such call is kept in ``missing``, since the graph may catch errors."""
        if not self.missing:
            diff = diff_of(self._expected_instead(tool), {"tool": tool, "args": args})
            self.missing = f"a call of {tool} is not recorded:\n{diff}"
        raise CallNotRecorded(f"this call of {tool} is not recorded")

    def _expected_instead(self, tool: str) -> JsonValue:
        """Return the recorded call to show next to one that is not recorded: of the same tool, or else the next."""
        # A tool over pydantic models runs on the worker, and not in the graph. Its calls are recorded only as steps.
        of_same_tool = [call for call in (*self._unused, *self._bundle.steps) if call.tool == tool]
        candidates = of_same_tool or self._unused
        if not candidates:
            return None
        expected = candidates[0]
        return {"tool": expected.tool, "args": self.replacements.apply(expected.args)}


def _variables_around(graph: AnyGraph) -> Iterator[object]:
    """Yield the tools and graphs in the modules that define a graph's nodes and tools, whose code may call them."""
    tools = [getattr(tool, "wrapped", tool) for node in tool_nodes_in(graph) for tool in node.tools_by_name.values()]
    runnables = [*tools, *(unwrapped(node.bound) for node in graph.nodes.values())]
    functions = [getattr(runnable, name, None) for runnable in runnables for name in ("func", "afunc", "coroutine")]
    for function in filter(None, functions):
        variables: dict[str, Any] = getattr(inspect.unwrap(function), "__globals__", {})
        for variable in variables.copy().values():
            values: Sequence[object] = variable if type(variable) in (list, tuple) else [variable]
            # Not ``isinstance``, which would evaluate a lazy proxy.
            yield from (value for value in values if issubclass(type(value), BaseTool | ToolNode | Pregel))
    for _, subgraph in cast("Iterable[tuple[str, object]]", graph.get_subgraphs()):
        if isinstance(subgraph, Pregel):
            yield from _variables_around(cast("AnyGraph", subgraph))


def _undeclared_tools_in(values: Iterable[object]) -> Iterator[BaseTool]:
    """Yield the undeclared tools among these values, and in the tool nodes and graphs among them."""
    for value in values:
        if isinstance(value, ToolNode):
            yield from _undeclared_tools_in(value.tools_by_name.values())
        elif isinstance(value, Pregel):
            yield from _undeclared_tools_in(tool_nodes_in(cast("AnyGraph", value)))
        elif isinstance(value, BaseTool) and not isinstance(value, SagaTool):
            yield value


def diff_of(recorded: JsonValue, current: JsonValue) -> str:
    """A unified diff of two values. None stands for a call or a step that does not exist."""

    def lines(value: JsonValue) -> list[str]:
        return json.dumps(value, indent=2, ensure_ascii=False).splitlines() if value else []

    return "\n".join(unified_diff(lines(recorded), lines(current), fromfile="recorded", tofile="now", lineterm=""))


def _restored(results: AnyResultSerializer, recorded: JsonObject) -> object:
    """Restore a recorded result to the type that its tool returned, or to plain data if its classes are unknown."""
    value = load(UntypedResult, recorded)
    with suppress(ToolError):
        return results.restore(value)
    return as_plain(value)


def _are_parallel(one: TaskPosition, other: TaskPosition) -> bool:
    """Whether two tasks run in parallel: the first segments in which their positions differ share a superstep."""
    for segment, other_segment in zip(one, other, strict=False):
        if segment != other_segment:
            return segment.step == other_segment.step
    return False
