# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Reads and writes the chunks of one stream, in the format that its reader has asked LangGraph for.

A saga adds chunks of its own, such as the notice of a rollback, and the reader must not need other code for them. The
same chunk has one of these forms, depending on the arguments of ``stream``::

    stream_mode="values"                    state
    stream_mode=["values", ...]             ("values", state)
    subgraphs=True                          ((), state), or ((), "values", state)
    version="v2"                            {"type": "values", "ns": (), "data": state, "interrupts": ()}
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage
from langgraph.types import Interrupt

from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.threads.thread import WRITER
from countermand.saga.model.reports import SagaReport


class RunResult(dict[str, Any]):
    """A state that a run returns or yields. The report is an attribute, so the dict equals that of the plain graph.

    Attributes:
        report: Only the last state has this attribute, once a run with a saga of its own has ended.
    """

    report: SagaReport | None


class StreamChunkFormat:
    """The format of a stream's chunks, and what the stream has shown so far.

    Attributes:
        modes: The stream modes that the reader has asked for.
        is_v2: Whether each chunk is a dict with its type.
        last_values: The outermost graph's last state, if the stream has shown one. A run that raises returns none.
    """

    def __init__(self, graph: AnyGraph, options: Mapping[str, Any]) -> None:
        mode = options.get("stream_mode") or graph.stream_mode
        self.modes: Sequence[str] = [mode] if isinstance(mode, str) else mode
        self.is_v2 = options.get("version") == "v2"
        self.last_values: object = None
        self._has_mode_label = isinstance(mode, list)
        self._has_namespace_label = bool(options.get("subgraphs"))
        # The model's last message in the ``messages`` stream, with its metadata.
        self._last_message: tuple[AIMessage, dict[str, object]] | None = None

    def observe(self, chunk: object) -> object:
        """Track the outermost graph's last state and the model's last message. Returns the chunk for the reader."""
        labels, data = self._parts(chunk)
        is_message = "messages" in self.modes and (len(self.modes) == 1 or "messages" in labels)
        if is_message:
            self._record_message(data)
        return self.with_state(chunk, lambda state: state)

    def with_state(self, chunk: Any, change: Callable[[Any], object]) -> object:  # noqa: ANN401 - its form depends on the options
        """Return a chunk with the outermost graph's state changed, as a ``RunResult``; any other chunk as it is."""
        labels, state = self._parts(chunk)
        # The namespace of the outermost graph is the empty tuple.
        if "values" not in self.modes or any(label not in ((), "values") for label in labels):
            return chunk
        state = change(state)
        self.last_values = RunResult(state) if type(state) is dict else state
        if self.is_v2:
            return {**chunk, "data": self.last_values}
        return (*labels, self.last_values) if labels else self.last_values

    def _parts(self, chunk: Any) -> tuple[Sequence[object], Any]:  # noqa: ANN401
        """Split a chunk into its labels and its data."""
        if self.is_v2:
            return [chunk["ns"], chunk["type"]], chunk["data"]
        if self._has_mode_label or self._has_namespace_label:
            return chunk[:-1], chunk[-1]
        return [], chunk

    def _record_message(self, data: tuple[Any, dict[str, object]]) -> None:
        message, _ = data
        # A message without text, such as a tool call, counts only until the model has said something.
        if isinstance(message, AIMessage) and (message.text or self._last_message is None):
            self._last_message = data

    def of(self, mode: str, data: object, interrupts: tuple[Interrupt, ...] = ()) -> list[object]:
        """Return a chunk of the outermost graph as LangGraph would write it; none unless its mode was asked for."""
        if mode not in self.modes:
            return []
        if self.is_v2:
            chunk = {"type": mode, "ns": (), "data": data}
            if mode == "values":
                chunk["interrupts"] = interrupts
            return [chunk]

        if interrupts and isinstance(data, dict):
            data = {**data, "__interrupt__": interrupts}
        labels: list[object] = []
        if self._has_namespace_label:
            labels.append(())
        if self._has_mode_label:
            labels.append(mode)
        return [(*labels, data) if labels else data]

    def of_notice(self, notice: BaseMessage) -> list[object]:
        """Return a notice for the ``messages`` stream, in the same form as the model's last message.

        Servers filter that stream by node, tag or class. One that has shown "Booked!" must show the notice too.
        """
        if self._last_message is None:
            return self.of("messages", (notice, {"langgraph_node": WRITER}))
        said, metadata = self._last_message
        if isinstance(said, AIMessageChunk):
            text = f"\n\n{notice.text}"
            notice = AIMessageChunk(content=text, id=notice.id, additional_kwargs=notice.additional_kwargs)
        return self.of("messages", (notice, metadata))
