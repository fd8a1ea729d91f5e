"""``GraphStreamReader``: what the stream of a served graph shows of its conversation.

A graph's agents are often subgraphs, whose messages reach the outer state only when they end. A turn that is rolled
back before that must still show them, and its user wants to see their tokens as they arrive. So a subgraph counts as a
part of the conversation if its state contains the conversation's last message. That excludes a subagent which was given
only a task of its own.
"""

from dataclasses import dataclass, field
from typing import Any, cast

from langchain_core.messages import AIMessage
from langgraph.types import Interrupt

from countermand.agents.langgraph.transaction.rollback_notices import last_turn, unanswered_calls

_Namespace = tuple[str, ...]
"""The path of a subgraph."""

_OUTERMOST: _Namespace = ()


@dataclass
class GraphStreamReader:
    """Reads the chunks of a stream with ``subgraphs=True``.

    Attributes:
        values: The outermost graph's last state, with the newest messages of the conversation.
        interrupts: The interrupts with which the graph has stopped.
    """

    values: dict[str, Any] = field(default_factory=dict[str, Any])
    interrupts: list[Interrupt] = field(default_factory=list[Interrupt])
    _in_conversation: set[_Namespace] = field(default_factory=lambda: {_OUTERMOST})
    _last_message_id: str | None = None
    _runs_tools: bool = False

    def take(self, namespace: _Namespace, mode: str, chunk: Any) -> str:  # noqa: ANN401 - its form depends on the mode
        """Record a chunk, and return any text in it that is for the user."""
        if mode == "values":
            self._take_state(namespace, chunk)
            messages = self.values.get("messages", ())
            self._runs_tools = bool(unanswered_calls(messages[last_turn(messages) :]))
        # A subgraph's interrupt is reported again by the outermost graph.
        elif mode == "updates" and namespace == _OUTERMOST:
            self.interrupts += chunk.get("__interrupt__", ())
        # A tool may ask a model about data that its user must not see.
        elif mode == "messages" and namespace in self._in_conversation and not self._runs_tools:
            message, metadata = chunk
            # LangChain marks the model calls that its middleware makes for itself, as for a summary.
            if isinstance(message, AIMessage) and "lc_source" not in metadata:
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
