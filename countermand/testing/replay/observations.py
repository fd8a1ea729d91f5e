"""What the tools have really returned and changed during a check. The lines that it proposes rest on this."""

import asyncio
import inspect
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast, override
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import ToolMessage
from langgraph.errors import GraphBubbleUp

from countermand.agents.langgraph.calls.tool_runner import running_tool
from countermand.agents.langgraph.graph_tools import HANDOFF_DESTINATION
from countermand.agents.langgraph.transaction.run_recorder import for_recording
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.testing.fault_injection import ObservedWrite
from countermand.testing.provider_state import ProviderState, overwritten_fields, recorded_changes, state_reader
from countermand.testing.replay.player import ObservedAttempt
from countermand.tools.adapters.saga_tool import SagaTool, error_in, text_of


class ObservedCall(FrozenModel):
    """A call of any tool, declared or not, without its secrets.

    Attributes:
        answer: What its model has read, or the error that it has raised.
        has_failed: Whether that is an error.
        changes: How the providers' state has changed during the call; None if that is not known.
        is_alone: Whether no other call has run meanwhile, so that these changes are its own.
        overwritten: The new values, if it has changed nothing but existing fields of one object.
    """

    tool: str
    args: JsonObject
    answer: str = ""
    has_failed: bool = False
    changes: tuple[str, ...] | None = None
    is_alone: bool = True
    overwritten: JsonObject | None = None


@dataclass
class Observations:
    """What the runs of a check have shown.

    Attributes:
        calls: The calls of the first run.
        declared: The declared tools that have been called, by name.
        with_change: By tool, the answers that have come together with a change of the state, in any run.
        unsteady: By tool, the arguments that have differed when the conversation was repeated.
    """

    calls: list[ObservedCall] = field(default_factory=list[ObservedCall])
    declared: dict[str, SagaTool] = field(default_factory=dict[str, SagaTool])
    with_change: dict[str, list[ObservedAttempt]] = field(default_factory=lambda: defaultdict(list))
    unsteady: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    _first_args: dict[tuple[str, int], JsonObject] = field(default_factory=dict[tuple[str, int], JsonObject])

    def add_run(
        self, writes: Iterable[ObservedWrite], attempts: Mapping[str, ObservedAttempt], *, is_repeat: bool
    ) -> None:
        """Take note of a run's writes. It ``is_repeat`` unless the check has tampered with their arguments."""
        self.declared |= {each.invocation.tool.name: each.invocation.tool for each in attempts.values()}
        for write in writes:
            name = write.tool.name
            if write.changed and (attempt := attempts.get(write.call.step_key)):
                self.with_change[name].append(attempt)
            if is_repeat:
                first = self._first_args.setdefault((name, write.earlier), write.args)
                self.unsteady[name] |= {each for each in first | write.args if first.get(each) != write.args.get(each)}


@dataclass
class _OpenCall:
    tool: str
    args: JsonObject
    before: ProviderState | None = None
    is_alone: bool = True


class CallWatcher(BaseCallbackHandler):
    """Reads the providers' state around each call of a tool, and adds it to ``calls``. It needs the check's loop."""

    def __init__(self, calls: list[ObservedCall], state: Callable[[], object] | None) -> None:
        self._calls = calls
        self._state = state
        self._read = state and state_reader(state)
        self._loop = asyncio.get_running_loop()
        self._thread = threading.current_thread()
        self._parents: dict[UUID, UUID | None] = {}
        self._open: dict[UUID, _OpenCall] = {}
        self._lock = threading.Lock()

    @override
    def on_chain_start(self, *args: object, run_id: UUID, parent_run_id: UUID | None = None, **kwargs: Any) -> None:
        self._parents[run_id] = parent_run_id

    @override
    def on_tool_start(
        self,
        serialized: dict[str, Any],
        input_str: str,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        **kwargs: Any,
    ) -> None:
        self._parents[run_id] = parent_run_id
        # Within a declared tool, a call is part of that tool's step.
        if running_tool.get() or HANDOFF_DESTINATION in (kwargs.get("metadata") or ()):
            return
        args = cast("JsonObject", for_recording(kwargs.get("inputs") or {}))
        call = _OpenCall(serialized["name"], args)
        with self._lock:
            for other_id, other in self._open.items():
                other.is_alone = False
                # The tool that has started a subagent only waits for it.
                call.is_alone &= self._is_within(run_id, other_id)
            self._open[run_id] = call
        call.before = self._read_state()

    @override
    def on_tool_end(self, output: object, *, run_id: UUID, **kwargs: Any) -> None:
        content: object = vars(output)["content"] if isinstance(output, ToolMessage) else output
        self._end(run_id, text_of(content), has_failed=error_in(output) is not None)

    @override
    def on_tool_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if isinstance(error, GraphBubbleUp):
            # An interrupt is no outcome of the call.
            with self._lock:
                self._open.pop(run_id, None)
        else:
            self._end(run_id, f"{type(error).__name__}: {as_one_line(error)}", has_failed=True)

    def _end(self, run_id: UUID, answer: str, *, has_failed: bool) -> None:
        if run_id not in self._open:
            return
        after = self._read_state()
        with self._lock:
            call = self._open.pop(run_id)
        seen: dict[str, Any] = {}
        if call.before and after:
            seen["changes"] = recorded_changes(call.before, after)
            seen["overwritten"] = overwritten_fields(call.before, after) if call.is_alone else None
        answer = str(for_recording(answer))
        self._calls.append(
            ObservedCall(
                tool=call.tool, args=call.args, answer=answer, has_failed=has_failed, is_alone=call.is_alone, **seen
            )
        )

    def _is_within(self, run_id: UUID | None, outer: UUID) -> bool:
        while run_id not in {None, outer}:
            run_id = self._parents.get(cast("UUID", run_id))
        return run_id == outer

    def _read_state(self) -> ProviderState | None:
        """None if the state can't be read now. If its function is broken, the run's own reading reports that."""
        if self._state is None or self._read is None:
            return None
        with suppress(Exception):
            if threading.current_thread() is not self._thread:
                return asyncio.run_coroutine_threadsafe(self._read(), self._loop).result()
            # An async node has called a sync tool, and so blocks the loop on which an async function would run.
            if not inspect.iscoroutinefunction(self._state) and not inspect.isawaitable(value := self._state()):
                return ProviderState(value)
        return None
