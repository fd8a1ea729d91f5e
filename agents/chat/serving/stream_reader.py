"""``GraphStreamReader``: what the stream of a served graph shows of its conversation.

A graph's agents are often subgraphs, whose messages reach the outer state only when they end. A turn that is rolled
back before that must still show them, and its user wants to see their tokens as they arrive. So a subgraph counts as a
part of the conversation if its state contains the conversation's last message. That excludes a subagent which was given
only a task of its own.

Nothing that a model writes within a tool is shown: a tool may ask about data that its user must not see.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, cast, override
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessage
from langgraph.types import Interrupt

from countermand.tools.adapters.saga_tool import TASK

_Namespace = tuple[str, ...]
"""The path of a subgraph."""

_OUTERMOST: _Namespace = ()


class ToolRunTracker(BaseCallbackHandler):
    """Finds the tasks in which a tool has started a model or a graph.

    A chunk of a stream names only its task, and is read some time after it was written. So such a task stays hidden
    from then on, even if its own code asks a model later.
    """

    run_inline = True

    def __init__(self) -> None:
        self._runs_in_tools: set[UUID] = set()
        self._tasks_of_running_tools: dict[UUID, str] = {}
        self._hidden_tasks: set[str] = set()

    def hides(self, namespace: Sequence[str]) -> bool:
        """Whether a task or a graph is within a hidden task."""
        enclosing = accumulate(namespace, lambda outer, inner: f"{outer}|{inner}")
        return not self._hidden_tasks.isdisjoint(enclosing)

    @override
    def on_tool_start(self, *args: object, run_id: UUID, **kwargs: Any) -> None:
        self._runs_in_tools.add(run_id)
        self._tasks_of_running_tools[run_id] = kwargs["metadata"].get(TASK)

    @override
    def on_tool_end(self, *args: object, run_id: UUID, **kwargs: Any) -> None:
        self._tasks_of_running_tools.pop(run_id, None)

    @override
    def on_chain_start(self, *args: object, run_id: UUID, parent_run_id: UUID | None = None, **kwargs: Any) -> None:
        task = kwargs["metadata"].get(TASK)
        # A tool gets its caller's config. What it starts with that config has the caller as its parent.
        if parent_run_id in self._runs_in_tools or task in self._tasks_of_running_tools.copy().values():
            self._runs_in_tools.add(run_id)
            self._hidden_tasks.add(task)

    on_tool_error = on_tool_end
    on_chat_model_start = on_chain_start
    on_retriever_start = on_chain_start


@dataclass
class GraphStreamReader:
    """Reads the chunks of a stream with ``subgraphs=True``.

    Attributes:
        values: The outermost graph's last state, with the newest messages of the conversation.
        interrupts: The interrupts with which the graph has stopped.
        tool_runs: Has to be among the run's callbacks.
    """

    values: dict[str, Any] = field(default_factory=dict[str, Any])
    interrupts: list[Interrupt] = field(default_factory=list[Interrupt])
    tool_runs: ToolRunTracker = field(default_factory=ToolRunTracker)
    _in_conversation: set[_Namespace] = field(default_factory=lambda: {_OUTERMOST})
    _last_message_id: str | None = None

    def take(self, namespace: _Namespace, mode: str, chunk: Any) -> str:  # noqa: ANN401 - its form depends on the mode
        """Record a chunk, and return any text in it that is for the user."""
        if self.tool_runs.hides(namespace):
            return ""
        if mode == "values":
            self._take_state(namespace, chunk)
        # A subgraph's interrupt is reported again by the outermost graph.
        elif mode == "updates" and namespace == _OUTERMOST:
            self.interrupts += chunk.get("__interrupt__", ())
        elif mode == "messages" and namespace in self._in_conversation:
            message, metadata = chunk
            # LangChain marks the model calls that its middleware makes for itself, as for a summary.
            is_hidden = "lc_source" in metadata or self.tool_runs.hides(metadata.get(TASK, "").split("|"))
            if isinstance(message, AIMessage) and not is_hidden:
                return message.text
        return ""

    def _take_state(self, namespace: _Namespace, state: Any) -> None:  # noqa: ANN401 - whatever a graph keeps
        ids = _message_ids(state)
        if namespace == _OUTERMOST:
            self.values.update(state)
            self._last_message_id = ids[-1] if ids else None
            return

        if self._last_message_id is not None and self._last_message_id in ids:
            self._in_conversation.add(namespace)
        if namespace in self._in_conversation and ids:
            self.values["messages"] = state["messages"]


def _message_ids(state: object) -> list[str | None]:
    """The ids of the messages in a graph's state. A subgraph's state may be anything, and need not have messages."""
    if not isinstance(state, dict):
        return []
    messages = cast("dict[str, object]", state).get("messages")
    if not isinstance(messages, list):
        return []
    return [getattr(message, "id", None) for message in cast("list[object]", messages)]
