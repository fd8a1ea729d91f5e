# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Access to LangGraph's private and version-dependent APIs, and a check that they work as expected.

Any release of LangGraph may rename these keys, and we would then miss a retry or an interrupt without any error. So
``check_supported`` runs a small graph through the functions of this module, before the first real run.

LangGraph stores the results, errors, interrupts and resume values of tasks as a checkpoint's pending writes. A task's
scratchpad holds its resume values, and the counters that number its interrupts, ``@task``s and subgraphs.
"""

import inspect
import re
import sys
from collections.abc import Callable, Container, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context
from copy import copy
from dataclasses import replace
from functools import cache, partial
from importlib.metadata import version
from itertools import count
from typing import Any, TypeGuard, cast
from uuid import UUID

from langchain_core.messages import ToolMessage
from langchain_core.runnables.config import RunnableConfig, var_child_runnable_config
from langchain_core.tools import BaseTool
from langgraph import errors, func
from langgraph._internal._config import ensure_config
from langgraph.cache.memory import InMemoryCache
from langgraph.channels import LastValue
from langgraph.checkpoint.base import Checkpoint, CheckpointTuple, PendingWrite
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from langgraph.pregel._call import get_runnable_for_task
from langgraph.runtime import Runtime
from langgraph.types import CachePolicy, Command, Interrupt, Send, interrupt
from langsmith import tracing_context
from pydantic import BaseModel

from countermand.agents.langgraph.task_positions import HANDLER, ChildKind
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.toolset import bound

type AnyGraph = Pregel[Any, Any, Any, Any]

STRUCTURED_RESPONSE = "structured_response"
"""The field of an agent's state with its answer in the ``response_format``."""

PREVIOUS = "__previous__"
"""The channel with what an ``@entrypoint`` has saved for its next run."""

CACHE = "__pregel_cache"
CHECKPOINTER = "__pregel_checkpointer"
"""The entries of a ``configurable`` by which a server or a parent graph replaces a graph's cache and checkpointer."""

_DURABILITY = "__pregel_durability"

# Entries of a running task's ``configurable``.
_SCRATCHPAD = "__pregel_scratchpad"
_RUNTIME = "__pregel_runtime"
_READ = "__pregel_read"
_SEND = "__pregel_send"
_CALL = "__pregel_call"

# Channels of a checkpoint's pending writes, each of which is a task's id, a channel and a value.
_INTERRUPT = "__interrupt__"
_RESUME = "__resume__"
_ERROR = "__error__"
_HANDLED_ERROR = "__error_source_node__"
_RETURN = "__return__"
_SENDS = "__pregel_tasks"

_NO_OUTPUT = {_INTERRUPT, _ERROR, _HANDLED_ERROR, _RESUME}
"""The channels of the writes that a task leaves although it has not finished."""

NO_TASK = "00000000-0000-0000-0000-000000000000"
CLEAR_RESUME = ((_RESUME, None),)
"""The task id and the write that clear a resume value which was passed without an interrupt id."""

LENIENT_RESUME = {"__pregel_strict_resume": False}
"""The ``configurable`` with which LangGraph accepts a resume value for an interrupt that is no longer listed."""

_TRIGGERS = ("branch:to:", "join:")
"""The prefixes of the channels that trigger a node. Their names end with the node's name."""

_EMPTY_JOINS: tuple[object, ...] = (set(), (set(), False), [set(), False])
"""The forms in which a checkpoint stores a join that no branch has reached."""

_INTERRUPT_ID = re.compile("[0-9a-f]{32}")

_RUN_KEY_PREFIXES = ("__pregel", "checkpoint_")
"""The prefixes of the ``configurable`` keys that tie a graph to a run and its checkpoints."""

_VALIDATES_RESUME_VALUES = hasattr(errors, "is_invalid_resume")
"""Whether an interrupt has a schema, and stays pending after an invalid resume value (LangGraph 1.2.15 and later)."""


def new_interrupt(value: object, interrupt_id: str, schema: type[BaseModel]) -> Interrupt:
    """Create an interrupt with the schema of its resume value, if LangGraph supports that."""
    if _VALIDATES_RESUME_VALUES:
        return Interrupt(value, interrupt_id, response_schema=schema.model_json_schema())
    return Interrupt(value, interrupt_id)


def writes_of(saved: CheckpointTuple) -> Sequence[PendingWrite]:
    """A checkpoint's pending writes."""
    return saved.pending_writes or []


def written_to(channel: str, writes: Sequence[PendingWrite]) -> list[Any]:
    """The values that some pending writes have for a channel."""
    return [value for _, name, value in writes if name == channel]


def pending_interrupts(saved: CheckpointTuple) -> tuple[Interrupt, ...]:
    """The interrupts of a checkpoint's tasks, except those of the tasks that have finished since."""
    finished = {task for task, channel, _ in writes_of(saved) if channel not in _NO_OUTPUT}
    # By id, because the interrupt of a ``@task`` is also listed for the task that has called it.
    pending: dict[str, Interrupt] = {}
    for task, listed in interrupts_by_task(saved).items():
        if task not in finished:
            pending.update({each.id: each for each in listed})
    return tuple(pending.values())


def interrupts_by_task(saved: CheckpointTuple) -> dict[str, tuple[Interrupt, ...]]:
    """The interrupts that a checkpoint lists for each task, also for the tasks that have finished since."""
    listed: dict[str, tuple[Interrupt, ...]] = {}
    for task, channel, value in writes_of(saved):
        if channel == _INTERRUPT:
            listed[task] = tuple(value) if isinstance(value, Sequence) else (value,)
    return listed


def interrupt_writes(interrupts: tuple[Interrupt, ...]) -> Sequence[tuple[str, object]]:
    """The writes that replace a task's interrupts. Once a task has none, LangGraph 1.2 resumes only by interrupt id."""
    return ((_INTERRUPT, interrupts),)


def is_result(cached: object) -> bool:
    """Whether what a task gives to the cache is its result. LangGraph 1.2.9 also gives it a pause or a failure."""
    return any(channel not in _NO_OUTPUT for channel, _ in cast("Iterable[tuple[str, object]]", cached))


def has_returned(cached: object, result: object) -> bool:
    """Whether what a ``@task`` gives to the cache has this very object as its result."""
    return (_RETURN, id(result)) in {(channel, id(value)) for channel, value in cast("Iterable[Any]", cached)}


def without_partial_output(writes: Sequence[tuple[str, object]]) -> Sequence[tuple[str, object]]:
    """A task's writes, without its output if it has failed. If an error handler takes over, LangGraph uses both."""
    channels = {channel for channel, _ in writes}
    if _ERROR not in channels or _HANDLED_ERROR in channels:
        return writes
    return [(channel, value) for channel, value in writes if channel in _NO_OUTPUT]


def has_unaddressed_resume(saved: CheckpointTuple) -> bool:
    """Whether a checkpoint holds a resume value without an interrupt id. Any task may consume it again."""
    return any(
        task == NO_TASK and channel == _RESUME and value is not None for task, channel, value in writes_of(saved)
    )


def missing_nodes(graph: AnyGraph, saved: CheckpointTuple) -> list[str]:
    """The nodes that a checkpoint has yet to run, and that the graph lacks. LangGraph would skip them silently."""
    return sorted(awaited_nodes(saved) - graph.nodes.keys())


def errors_after(saved: CheckpointTuple) -> list[object]:
    """What the tasks after a checkpoint have raised. Checkpointers store an error as its ``repr``."""
    return written_to(_ERROR, writes_of(saved))


def has_failed_with(saved: CheckpointTuple, kind: type[Exception]) -> bool:
    """Whether a task after a checkpoint has raised such an error."""
    errors = errors_after(saved)
    return any(isinstance(error, kind) or str(error).startswith(f"{kind.__name__}(") for error in errors)


def with_first_write(command: Command[Any], graph: AnyGraph, channel: str, value: object) -> Command[Any]:
    """Return a command that writes a value to a channel, and then applies the update that it had."""
    writes = command._update_as_tuples()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    if isinstance(graph.channels[channel], LastValue) and channel in dict(writes):
        # A channel without a reducer takes only one write, and the command's own would replace the value anyway.
        return command
    return replace(command, update=[(channel, value), *writes])


def is_for_unknown_tool(answer: ToolMessage) -> bool:
    """Whether a ``ToolNode`` has answered a call by saying that it has no such tool."""
    return answer.status == "error" and f"{answer.name} is not a valid tool" in answer.text


def answers_invalid_calls(node: ToolNode) -> bool:
    """Whether a ``ToolNode`` is known to give the text of a ``ValidationError`` to its model, and not to raise it."""
    default = inspect.signature(ToolNode).parameters["handle_tool_errors"].default
    return getattr(node, "_handle_tool_errors", None) in (True, default)


def awaited_nodes(saved: CheckpointTuple) -> set[str]:
    """The nodes that a checkpoint has yet to run: those that a ``Send`` or an edge has triggered."""
    written = [(channel, value) for _, channel, value in writes_of(saved)]
    awaited: set[str] = set()
    for channel, value in (*saved.checkpoint["channel_values"].items(), *written):
        if channel == _SENDS:
            # The checkpoint has a list of them, and a pending write has a single one.
            sends = value if isinstance(value, list) else [value]
            awaited.update(send.node for send in sends if isinstance(send, Send))
        elif channel.startswith(_TRIGGERS) and value not in _EMPTY_JOINS:
            awaited.add(channel.rpartition(":")[2])
    return awaited - {END}


class TranscriptChannelConverter:
    """Lets a checkpointer without transcripts store a ``TranscriptChannel``, as the list of its messages.

    That channel (LangGraph 1.3, in beta) gives a checkpointer only the messages that a checkpoint adds. Once it is
    restored from a list, it behaves like ``add_messages``. So only the transcripts that one run begins are needed.
    """

    def __init__(self) -> None:
        self._messages: dict[str, list[object]] = {}

    def flatten(self, checkpoint: Checkpoint) -> Checkpoint:
        """Return a checkpoint with lists in place of its transcripts. Call it for each checkpoint, in their order."""
        values = checkpoint["channel_values"]
        # Older releases have no such type to import.
        lists = {name: self._add(value) for name, value in values.items() if type(value).__name__ == "_TranscriptWrite"}
        if not lists:
            return checkpoint
        flattened = checkpoint.copy()
        flattened["channel_values"] = values | lists
        return flattened

    def _add(self, write: Any) -> list[object]:  # noqa: ANN401 - its type is private
        # An edit forks a new transcript, which shares the first ``base`` messages with its parent.
        earlier = self._messages.get(write.transcript_id) or self._messages.get(write.parent_transcript_id, [])
        messages = [*earlier[: write.base], *(entry.value for entry in write.entries)]
        if len(messages) != write.head:
            raise ValueError(f"a transcript has {len(messages)} messages, not {write.head}: use add_messages instead")
        self._messages[write.transcript_id] = messages
        return messages


def current_messages() -> Sequence[object]:
    """The ``messages`` of the graph whose task is running. The input of a ``Send``'s task does not have them."""
    read = ensure_config().get("configurable", {}).get(_READ)
    if not read:
        return ()
    with suppress(KeyError):  # The graph's state has no such field.
        messages = read("messages")
        if isinstance(messages, list):
            return messages
    return ()


def is_unset(field: str) -> bool:
    """Whether nothing has written a field of the state of the graph whose task is running."""
    with suppress(KeyError):  # The graph's state has no such field.
        return not ensure_config().get("configurable", {})[_READ]([field])
    return False


def with_tools(node: ToolNode, tools: Iterable[BaseTool]) -> ToolNode:
    """A copy of a tool node with other tools, which have the same names and injected arguments."""
    copied: Any = copy(node)
    # The functions that a node runs are its bound methods.
    vars(copied).update(
        _tools_by_name={tool.name: tool for tool in tools},
        func=copied._func,  # noqa: SLF001
        afunc=copied._afunc,  # noqa: SLF001
    )
    return copied


def middleware_of(runnable: object) -> object:
    """The object whose method a node runs, or None. ``create_agent`` makes a node of each hook of a middleware."""
    return getattr(getattr(runnable, "func", None), "__self__", None)


def is_pause(error: BaseException | None) -> bool:
    """Whether an error only pauses the run: an interrupt, or an invalid resume value, which can be corrected."""
    if isinstance(error, errors.GraphInterrupt):
        return True
    return error is not None and _VALIDATES_RESUME_VALUES and bool(errors.is_invalid_resume(error))


def names_interrupts(given: object) -> TypeGuard[Command[Any]]:
    """Whether a run's input maps interrupt ids to resume values."""
    resume_values = given.resume if isinstance(given, Command) else None
    if not isinstance(resume_values, dict) or not resume_values:
        return False
    # A resume value may itself be a dict. LangGraph also tells the two apart only by the form of the keys.
    return all(_INTERRUPT_ID.fullmatch(str(key)) for key in resume_values)


def is_unaddressed_answer(given: object) -> bool:
    """Whether a run's input has a resume value without an interrupt id."""
    return isinstance(given, Command) and given.resume is not None and not names_interrupts(cast("object", given))


def without_stale_resume_values(command: Command[Any], pending: Iterable[Interrupt]) -> Command[Any]:
    """Disable a command's resume values for interrupts that are no longer ``pending``.

    LangGraph accepts the id of a task's first interrupt for its later ones, so a duplicate value would count twice.
    """
    pending_ids = {each.id for each in pending}
    resume_values: dict[str, object] = {}
    for interrupt_id, answer in cast("dict[str, object]", command.resume).items():
        # A reversed id matches nothing, but still looks like an id. So the command still resumes the run by ids.
        key = interrupt_id if interrupt_id in pending_ids else interrupt_id[::-1]
        resume_values[key] = answer
    return replace(command, resume=resume_values)


class ResumeValues:
    """The answers that a running task has got, in their order. ``calls/questions.py`` says whose they are.

    Args:
        configurable: That of the task.
        skipped: The places that the task's own ``interrupt()`` calls pass over from now on.
    """

    def __init__(self, configurable: Mapping[str, Any], skipped: Container[int]) -> None:
        self._scratchpad = configurable[_SCRATCHPAD]
        self._send = configurable[_SEND]
        self._skipped = skipped
        counter = self._scratchpad.interrupt_counter
        # LangGraph creates its counter at the first use.
        own = counter._counter or count().__next__  # noqa: SLF001
        counter._counter = lambda: next(place for place in iter(own, None) if place not in skipped)  # noqa: SLF001

    @classmethod
    def of_running_task(cls, *, skipping: Container[int]) -> ResumeValues | None:
        """The answers of the task whose code is running; None outside of a graph."""
        configurable = (var_child_runnable_config.get() or {}).get("configurable", {})
        return cls(configurable, skipping) if _SCRATCHPAD in configurable and _SEND in configurable else None

    @property
    def count(self) -> int:
        """How many there are, which is also the place of the next."""
        return len(self._scratchpad.resume)

    @property
    def has_unreserved(self) -> bool:
        """Whether ``draw`` may find an answer."""
        is_unaddressed = self._scratchpad.get_null_resume(False) is not None
        return is_unaddressed or any(place not in self._skipped for place in range(self.count))

    def draw(self) -> int:
        """The place of the answer to the task's next ``interrupt()``."""
        return self._scratchpad.interrupt_counter()

    def add_unaddressed(self) -> None:
        """Give the next place to the answer without an id, if there is one, which any code could take otherwise."""
        answer = self._scratchpad.get_null_resume(True)
        if answer is not None:
            self._scratchpad.resume.append(answer)

    def store(self, *, is_last_invalid: bool) -> None:
        """Write the answers. LangGraph itself stores only those up to the one that the task has used last."""
        if answers := self._scratchpad.resume[: self.count - is_last_invalid]:
            self._send([(_RESUME, answers)])


@contextmanager
def answering_from(next_place: Callable[[], int | None]) -> Generator[None]:
    """Let each ``interrupt()`` within the block return the answer at the next place; or, for None, pause its task."""
    config = var_child_runnable_config.get() or {}
    settings = config.get("configurable", {})
    scratchpad = settings.get(_SCRATCHPAD)
    must_pause = False

    def counter() -> int:
        nonlocal must_pause
        place = next_place()
        must_pause = place is None
        return sys.maxsize if place is None else place

    if scratchpad:

        def unaddressed(consume: bool = False) -> object:
            return None if must_pause else scratchpad.get_null_resume(consume)

        own = replace(scratchpad, interrupt_counter=counter, get_null_resume=unaddressed)
        config = config | {"configurable": settings | {_SCRATCHPAD: own}}
    with bound(var_child_runnable_config, config):
        yield


class ScratchpadCounters:
    """The counters with which LangGraph numbers the children of one task. See ``tracking/child_tasks.py``.

    Attributes:
        task_id: The task's id.
    """

    def __init__(self, task_id: str, configurable: Mapping[str, Any]) -> None:
        self.task_id = task_id
        # All attempts of the task share these objects, and no other task has them.
        scratchpad = configurable[_SCRATCHPAD]
        self._counters = {"task": scratchpad.call_counter, "graph": scratchpad.subgraph_counter}
        self._call = configurable[_CALL]
        self._read = configurable[_READ]

    @classmethod
    def of_running_task(cls) -> ScratchpadCounters | None:
        """The counters of the task whose code is running. A callback for the task's own start comes too early."""
        config = var_child_runnable_config.get() or {}
        configurable = config.get("configurable", {})
        task_id = (config.get("metadata") or {}).get("langgraph_checkpoint_ns")
        is_in_task = _SCRATCHPAD in configurable and _CALL in configurable
        return cls(task_id, configurable) if task_id and is_in_task else None

    def replace(self, kind: ChildKind, draw: Callable[[], int]) -> int:
        """Let ``draw`` give out the numbers of one kind from now on, and return how many LangGraph has given out."""
        counter = self._counters[kind]
        own = counter._counter  # noqa: SLF001
        counter._counter = draw  # noqa: SLF001
        # LangGraph creates its counter at the first use. The next number that it gives is how many it has given.
        return own() if own else 0

    def discard_output(self) -> None:
        """Drop what the task has returned. LangGraph stores none of it after an interrupt, but shows it as output."""
        writes = self._read.args[-1].writes
        kept = [(channel, value) for channel, value in writes if channel in _NO_OUTPUT]
        writes.clear()
        writes.extend(kept)

    def review_tasks(self, review: Callable[[int, str, object], int]) -> None:
        """Let ``review`` replace the number of each ``@task`` that is called from now on.

        ``review`` gets the drawn number, and the name and the input that the task's callbacks will get.
        """
        # A node with a timeout has a guard around the function that calls its tasks.
        call = self._call if isinstance(self._call, partial) else inspect.getclosurevars(self._call).nonlocals["call"]
        (own_task,) = call.args  # A weak reference.
        schedule = call.keywords["schedule_task"]

        def schedule_reviewed(parent: object, number: int, called: Any) -> object:  # noqa: ANN401 - a private class
            # The scheduled ``@task``s inherit this function, but their own children are not ours to number.
            if parent is own_task():
                runnable: Any = get_runnable_for_task(called.func)
                number = review(number, runnable.name, runnable.trace_inputs(called.input))
            return schedule(parent, number, called)

        call.keywords["schedule_task"] = schedule_reviewed


def running_runnable() -> UUID | None:
    """The id of the innermost LangChain run whose code is running."""
    return getattr((var_child_runnable_config.get() or {}).get("callbacks"), "parent_run_id", None)


def as_output(graph: AnyGraph, values: object) -> object:
    """A state as ``version="v2"`` returns it: in the graph's output class, if that is a model or a dataclass."""
    mapper = getattr(graph, "_output_mapper", None)
    return mapper(values) if mapper else values


def configured(graph: AnyGraph, config: RunnableConfig, name: str) -> object:
    """An entry of a run's ``configurable``, which may also come from its graph or from the runnable around it."""
    return ensure_config(graph.config, config).get("configurable", {}).get(name)


def without_checkpoint(config: RunnableConfig) -> RunnableConfig:
    """A config for the newest checkpoint of a thread, in place of one that it names."""
    settings = {name: value for name, value in config.get("configurable", {}).items() if name != "checkpoint_id"}
    rest = {name: value for name, value in config.items() if name != "checkpoint_id"}
    return cast("RunnableConfig", rest | {"configurable": settings})


def checkpoints_before(config: RunnableConfig) -> dict[str, str]:
    """By namespace, the checkpoints after which a running task and those around it began, if they get stored."""
    settings = config.get("configurable", {})
    return {} if settings.get(_DURABILITY) == "exit" else settings.get("checkpoint_map", {})


def with_runtime[T](graph: AnyGraph, config: RunnableConfig, context: object, read: Callable[[Runtime[Any]], T]) -> T:
    """Call a function with the ``Runtime`` that the tasks of a run will have, before that run begins.

    Only LangGraph can build that object. So we run a graph of one node, with the run's context and settings.
    """
    results: list[T] = []

    def node(_state: object, runtime: Runtime[Any]) -> None:
        results.append(read(runtime))

    effective = ensure_config(graph.config, config)
    given = effective.get("configurable", {}).items()
    # The trial must not join the run's checkpoints. It does inherit the runtime, as the real run would.
    settings = {name: value for name, value in given if name == _RUNTIME or not name.startswith(_RUN_KEY_PREFIXES)}
    builder: Any = StateGraph(MessagesState, context_schema=graph.context_schema)
    trial = builder.add_node(node).add_edge(START, "node").compile(checkpointer=False, store=graph.store)
    with tracing_context(enabled=False):
        trial.invoke({}, {"configurable": settings, "metadata": effective.get("metadata", {})}, context=context)
    return results[0]


def subgraph_number(task_id: str) -> int | None:
    """Which of the graphs that its parent task runs a task belongs to; None if that graph has a thread of its own.

    A task's id is its path, as in ``outer:1f0|inner:9c2``. From the second subgraph on, its number is in between.
    """
    *before, _ = task_id.split("|")
    if not before:
        return None
    return int(before[-1]) if before[-1].isdigit() else 0


def has_memory(task_id: str) -> bool:
    """Whether a task belongs to a subgraph with ``checkpointer=True``, whose namespace has no id of a parent task."""
    *before, _ = task_id.split("|")
    return bool(before) and not any(":" in part for part in before)


def namespace_of(task_id: str, number: int) -> str:
    """The namespace of the checkpoints of a task's subgraph."""
    return f"{task_id}|{number}" if number else task_id


def is_breakpoint(error: errors.GraphInterrupt) -> bool:
    """Whether an interrupt has no value, like that of ``interrupt_before`` or ``interrupt_after``."""
    return not error.args[0]


def is_called(metadata: Mapping[str, Any]) -> bool:
    """Whether a task is a ``@task`` that another one has called. LangGraph ends the path of such a task with True."""
    return metadata["langgraph_path"][-1] is True


def is_prebuilt(metadata: Mapping[str, Any]) -> bool:
    """Whether a task is the node in which an agent of ``create_agent`` asks its model."""
    return metadata.get("ls_integration") == "langchain_create_agent" and metadata["langgraph_node"] == "model"


def reads_channels(metadata: Mapping[str, Any]) -> bool:
    """Whether a task's input is built from its graph's state, and is not that of a ``Send`` or a ``@task``."""
    return metadata["langgraph_path"][0] == "__pregel_pull"


def path_of(metadata: Mapping[str, Any]) -> str:
    """Name a task within its superstep, by its node and the index of its ``Send`` or its number as a ``@task``.

    A plain node is ``pay[]``, and a third ``Send`` is ``pay[2]``. Their error handlers are ``!pay[]`` and ``![2]``.
    """
    node = metadata["langgraph_node"]
    path = metadata["langgraph_path"]
    # Not ``isinstance``, which would also match the path's booleans.
    numbers = [part for part in path if type(part) is int]
    if "node_error_handler" in path[2:]:
        # One handler can serve several nodes, so it is named after the task that has failed.
        return f"{HANDLER}{numbers}" if numbers else f"{HANDLER}{path[1]}[]"
    return f"{node}{numbers[-1:]}"


@cache
def check_supported() -> None:
    """Raise ``CountermandError`` for a LangGraph whose retries and interrupts might go unnoticed."""
    try:
        # Without the caller's context, the trial is not a subgraph of the application's run.
        as_expected = Context().run(_trial_run)
    except Exception as error:
        raise _unsupported() from error
    if not as_expected:
        raise _unsupported()


def _unsupported() -> CountermandError:
    return CountermandError(
        f"Countermand {version('countermand')} does not support LangGraph {version('langgraph')}, whose retries and "
        "interrupts it could miss: upgrade Countermand, or install an earlier LangGraph"
    )


def _trial_run() -> bool:
    """Whether a task that is interrupted and resumed shows what this module expects. Any release may change it."""
    seen: list[object] = []

    def inner(state: MessagesState, config: RunnableConfig) -> MessagesState:
        metadata = config.get("metadata", {})
        seen.append((subgraph_number(metadata["langgraph_checkpoint_ns"]), is_called(metadata)))
        return state

    def review(number: int, name: str, given: object) -> int:
        seen.append((number, name, given))
        return 5

    @func.task
    def called(word: str) -> str:
        seen.append(path_of(ensure_config().get("metadata", {})))
        return word

    def outer(state: MessagesState, config: RunnableConfig) -> None:
        if values := ResumeValues.of_running_task(skipping={0}):
            values.add_unaddressed()
            with answering_from(lambda: 0):
                seen.append((interrupt(None), values.count, values.draw()))
        seen.append(CHECKPOINTER in config.get("configurable", {}))
        seen.append(len(current_messages()))
        subgraph.invoke(state)
        if counters := ScratchpadCounters.of_running_task():
            seen.append([counters.replace("task", count(4).__next__), counters.replace("graph", count(7).__next__)])
            counters.review_tasks(review)
            counters.discard_output()
        called("text").result()
        for given in ({"messages": ["again"]}, state):  # The last one is in the cache.
            subgraph.invoke(given)

    subgraph: Any = (
        StateGraph(MessagesState).add_node(inner, cache_policy=CachePolicy()).add_edge(START, "inner").compile()
    )
    graph: Any = StateGraph(MessagesState).add_node(outer).add_edge(START, "outer").compile(InMemorySaver())
    config: RunnableConfig = {"configurable": {"thread_id": "trial", CACHE: InMemoryCache()}}
    with tracing_context(enabled=False):
        graph.invoke({"messages": ["first"]}, config)
        paused = graph.checkpointer.get_tuple(config)
        graph.invoke(Command(resume=True), config)
    shows_pause = len(pending_interrupts(paused)) == 1 and missing_nodes(subgraph, paused) == ["outer"]
    expected = [
        (True, 1, 1),  # The interrupt gets the task's only answer, which its own counter then skips.
        True,  # The task has the graph's checkpointer.
        1,  # The task can read the one message.
        (0, False),  # The first subgraph has the number 0, and its node is no ``@task``.
        [0, 1],  # LangGraph's counters had numbered no ``@task``, and one subgraph.
        (4, "called", {"word": "text"}),  # The ``@task`` draws from our counter, and is reviewed.
        "called[5]",  # It runs under the number from the review.
        (7, False),  # The second subgraph draws from our counter. The third is answered from the cache.
    ]
    return shows_pause and seen == expected
