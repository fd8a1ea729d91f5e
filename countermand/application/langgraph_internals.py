# pyright: reportMissingTypeStubs=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Everything that Countermand uses of LangGraph beyond the public API of all its releases, and a check of it."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, replace
from importlib.metadata import version
from typing import Any, Self, TypeVar

from langchain_core.runnables import RunnableConfig
from langgraph import errors
from langgraph._internal._config import ensure_config
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from langgraph.types import Command, interrupt
from langsmith import tracing_context
from pydantic import BaseModel, ValidationError

from countermand.saga.model.errors import CountermandError

_UNHANDLED = vars(ToolNode([])).get("_handle_tool_errors")
_SCRATCHPAD = "__pregel_scratchpad"
_MERGES_CONFIGS = "a" in ensure_config({"metadata": {"a": 1}}, {"metadata": {"b": 1}}).get("metadata", {})

Stream = Callable[..., Any]
AnswerT = TypeVar("AnswerT", bound=BaseModel)

VALIDATES_ANSWERS = hasattr(errors, "is_invalid_resume")
"""Whether ``interrupt()`` can reject a resume value and keep its question open, as from LangGraph 1.2.15."""


def ask(question: object, schema: type[AnswerT]) -> AnswerT:
    """Interrupt the run until it is resumed with a valid answer. An earlier LangGraph can only ask again."""
    if VALIDATES_ANSWERS:
        return interrupt(question, response_schema=schema)
    while True:
        with suppress(ValidationError):
            return schema.model_validate(interrupt(question))


def is_invalid_answer(error: BaseException) -> bool:
    """Whether ``interrupt()`` has rejected a resume value."""
    return VALIDATES_ANSWERS and errors.is_invalid_resume(error)


@dataclass(frozen=True)
class PregelTask:
    """The task of a graph that a ``configurable`` belongs to."""

    settings: Mapping[str, Any]

    @classmethod
    def of(cls, settings: Mapping[str, Any]) -> Self | None:
        """None outside a task."""
        return cls(settings) if _SCRATCHPAD in settings else None

    @property
    def id(self) -> str:
        """The same when the task is retried or resumed."""
        return self.settings["__pregel_task_id"]

    @property
    def is_retried(self) -> bool:
        """Whether an earlier attempt has failed."""
        return self.settings["__pregel_runtime"].execution_info.node_attempt > 1

    @property
    def is_resumed(self) -> bool:
        """Whether its run continues from a checkpoint."""
        return bool(self.settings.get("__pregel_resuming"))

    @property
    def answer_count(self) -> int:
        """How many of its questions were answered in earlier executions."""
        return len(self.settings[_SCRATCHPAD].resume)

    def next_call(self) -> int:
        """Count a call. The count starts over when the task is resumed, but continues when it is retried."""
        return self.settings[_SCRATCHPAD].call_counter()

    def next_question(self) -> int:
        """Count an ``interrupt()``, whose number selects its answer."""
        return self.settings[_SCRATCHPAD].interrupt_counter()

    def numbering_questions(self, counter: Callable[[], int]) -> dict[str, Any]:
        """Its ``configurable``, with ``counter`` in place of ``next_question``."""
        return {**self.settings, _SCRATCHPAD: replace(self.settings[_SCRATCHPAD], interrupt_counter=counter)}


def with_inherited(graph: Pregel[Any, Any, Any, Any], config: RunnableConfig) -> RunnableConfig:
    """A run's config, to which we can add keys and handlers without hiding those of the graph or of its parent.

    Before 1.2.4, LangGraph replaces the inherited ``configurable``, ``metadata`` and ``callbacks`` with a run's own.
    """
    if _MERGES_CONFIGS:
        return config
    effective = ensure_config(graph.config, config)
    return config | {
        "configurable": effective.get("configurable", {}),
        "metadata": effective.get("metadata", {}),
        "callbacks": effective.get("callbacks"),
    }


def checkpointer_in(settings: Mapping[str, Any], default: object = None) -> object:
    """The checkpointer that a parent graph, or LangGraph's server, hands to a run."""
    return settings.get("__pregel_checkpointer", default)


def handles_tool_errors(graph: Pregel[Any, Any, Any, Any], node: str) -> bool:
    """Whether a node is a ``ToolNode`` that was given ``handle_tool_errors``."""
    code = graph.nodes[node].bound if node in graph.nodes else None
    return isinstance(code, ToolNode) and vars(code)["_handle_tool_errors"] is not _UNHANDLED


def is_error_handler(graph: Pregel[Any, Any, Any, Any], node: str) -> bool:
    """Whether a node is the ``error_handler`` of others."""
    return node in graph.nodes and graph.nodes[node].is_error_handler


def wrap_streams(wrap_sync: Callable[[Stream], Stream], wrap_async: Callable[[Stream], Stream]) -> None:
    """Replace the two methods through which every graph runs. Raises ``CountermandError`` if that is not safe."""
    check_supported()
    Pregel.stream, Pregel.astream = wrap_sync(Pregel.stream), wrap_async(Pregel.astream)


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
    seen: list[tuple[object, ...]] = []

    def node(state: MessagesState, config: RunnableConfig) -> None:
        task = PregelTask(config.get("configurable", {}))
        task.numbering_questions(task.next_question)
        seen.append((task.id, task.is_resumed, task.is_retried, task.next_call(), checkpointer_in(task.settings)))
        interrupt(state)
        seen.append((task.answer_count, task.next_question()))

    builder = StateGraph(MessagesState).add_node(node).add_node(ToolNode([]))
    graph: Any = builder.add_edge(START, "node").compile(InMemorySaver())
    with tracing_context(enabled=False):
        for given in ({"messages": []}, Command(resume=True)):
            graph.invoke(given, {"configurable": {"thread_id": "trial"}})
    # With LANGGRAPH_STRICT_MSGPACK, a graph has a copy of the checkpointer that it was given.
    task_id, saver = seen[0][0], graph.checkpointer
    expected = [(task_id, False, False, 0, saver), (task_id, True, False, 0, saver), (1, 1)]
    return seen == expected and not (handles_tool_errors(graph, "tools") or is_error_handler(graph, "node"))
