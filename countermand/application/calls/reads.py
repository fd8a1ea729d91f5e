"""What a run has read. Reads make no round trip: what the policy needs from them travels with the next effect."""

import json
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from pydantic import JsonValue

from countermand.saga.driven.described import DescribedTool
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.ownership import needed_by_owns, owned_ids, used_ids
from countermand.saga.policy.session import SessionState
from countermand.saga.policy.taint import Passage, passages_of, said_by_user, sources_of
from countermand.tools.langchain import catalog

_UNDECLARED = DescribedTool(
    options={"name": "", "effect": "read", "trusted_fields": []}, functions=(), undo=""
).as_tool()


class Reads:
    """The results of declared tools, and the messages of the thread, which include those of earlier runs."""

    def __init__(self) -> None:
        self.read_untrusted = False
        self._tainted = False
        self._owned: dict[str, None] = {}
        self._scanned: set[str | None] = set()
        self._passages: list[Passage] = []
        # Results become passages only when a call has sensitive arguments.
        self._unsplit = deque[tuple[AnyTool, JsonValue, JsonValue, bool]]()
        self._lock = threading.RLock()

    def add(self, tool: AnyTool, args: JsonValue, result: JsonValue) -> None:
        """Note a result."""
        with self._lock:
            self._unsplit.append((tool, args, result, self._tainted))
            self._tainted |= tool.untrusted_output
            self._owned |= dict.fromkeys(owned_ids(tool, result))

    def scan(self, messages: Sequence[object], *, of_user: bool, tainted: bool) -> None:
        """Note the messages that are new.

        Args:
            messages: Those of a task.
            of_user: Whether the human ones are the user's. A subagent's were written by a model.
            tainted: Whether an earlier saga of the thread was; its messages may be summarized by now.
        """
        with self._lock:
            self._tainted |= tainted
            for place, message in enumerate(messages):
                if getattr(message, "id", None) in self._scanned:
                    continue
                if isinstance(message, ToolMessage):
                    self._add_message(message, messages[:place])
                elif isinstance(message, HumanMessage) and of_user and not _is_generated(message):
                    self._passages.append(said_by_user(message.text))
                else:
                    continue
                self._scanned |= {message.id} - {None}

    def state(self) -> SessionState:
        """What was read, without the passages."""
        with self._lock:
            return SessionState().merged(SessionState(tainted=self._tainted, owned=tuple(self._owned)))

    def state_for(self, tool: AnyTool, args: JsonObject) -> SessionState:
        """Only what the verdict on this call depends on."""
        with self._lock:
            while tool.sensitive is not None and self._unsplit:
                source, given, result, tainted = self._unsplit.popleft()
                self._passages += passages_of(source, given, result, self._passages, tainted=tainted)
            owned = [*needed_by_owns(tool, self._owned), *(id_ for id_ in used_ids(tool, args) if id_ in self._owned)]
            sources = sources_of(tool, args, self._passages)
            return SessionState().merged(SessionState(tainted=self._tainted, owned=(*owned,), passages=(*sources,)))

    def _add_message(self, message: ToolMessage, earlier: Sequence[object]) -> None:
        result: JsonValue = message.text
        with suppress(ValueError):
            result = json.loads(message.text) if message.status == "success" else result
        calls = (call for answer in reversed(earlier) if isinstance(answer, AIMessage) for call in answer.tool_calls)
        args = next((call["args"] for call in calls if call["id"] == message.tool_call_id), None)
        tools = catalog.namesakes(message.name or "") or [replace(_UNDECLARED, name=message.name or "a tool")]
        reliable = message.status == "success" and args is not None and len(tools) == 1
        for tool in tools:
            self.add(tool if reliable else replace(tool, trusted_fields=()), args, result)


def _is_generated(message: HumanMessage) -> bool:
    """Whether a human message is another agent's, which has a name, or a middleware's, such as a summary."""
    return bool(message.name or message.additional_kwargs)
