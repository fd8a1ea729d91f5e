"""Keeps what a run has read, for the policy. Reads make no round trip: what the policy needs travels with an effect.

The policy asks two things about a call's arguments, and both depend on earlier reads::

    find_orders()      returns order_id "A1"       the run now owns order/A1
    read_email()       has untrusted output        the run is now tainted, and the email's text is kept
    refund("A1", to)   is sent with: order/A1 is owned; the run is tainted; the passages in which ``to`` occurs

So the saga can refuse an id that a model has guessed, and ask a person about a value that a third party has chosen.
"""

import json
import re
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from pydantic import JsonValue

from countermand.agents.langgraph.graph_tools import UNDECLARED_TOOL, GraphTools
from countermand.saga.client.loop_bridge import EngineWork
from countermand.saga.model.lock_names import ALREADY_DONE
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.limits import SessionPolicyState
from countermand.saga.policy.ownership import owned_ids, used_ids
from countermand.saga.policy.taint import SourcedText, has_traced_values, passages_of, said_by_user, sources_of
from countermand.tools import name_index

_FIELD = re.compile(r"""\b(\w++)['"]?(?:=|: )(\[[^][(){}]*\]|'[^']*'|"[^"]*"|[\w#-]+)""")
"""A field in the text of a model, a dataclass or a dict, which is how LangChain shows what it can't write as JSON."""

_WORD = re.compile(r"""[^][\s'",]+""")
"""One item of such a field's value, without the quotes and the brackets of a list."""


class _UnscannedResult(NamedTuple):
    """A call's result that is not split into passages yet, and whether the run ``was_tainted`` before that call."""

    tool: ToolSpec
    args: JsonValue
    value: JsonValue
    was_tainted: bool


class ReadTracker:
    """What the policy has to know of a run's reads: the ids that they returned, and their trusted and untrusted text.

    The sources are the results of declared tools, and the thread's messages, which include those of earlier runs.

    Attributes:
        read_untrusted: Whether this process has made a read with ``untrusted_output``.
        has_read: As in ``SessionPolicyState``.
        has_unsaved_ids: Whether tools have returned ids since the last ``dump_ids``, outside the thread's messages.
    """

    def __init__(self, tools: GraphTools) -> None:
        self.read_untrusted = False
        self.has_read = False
        self.has_unsaved_ids = False
        self._tools = tools
        self._tainted = False
        # The ids that tools have returned, as ``kind/id``. A dict serves as a set that keeps their order.
        self._owned: dict[str, None] = {}
        self._scanned_ids: set[str] = set()
        self._passages: list[SourcedText] = []
        # The user's texts and the results become passages only when a call has sensitive arguments.
        self._unsplit_user_texts: list[str] = []
        self._unsplit = deque[_UnscannedResult]()
        self._save: EngineWork[None] | None = None
        self._lock = threading.RLock()

    @property
    def is_tainted(self) -> bool:
        """Whether the run has read text that a third party may have written."""
        return self._tainted

    def record_read(self) -> None:
        """Record a read that is not declared as trusted. Without sensitive arguments, no thread has to store that."""
        self.has_read = self.has_read or name_index.has_sensitive_arguments()

    def add(self, tool: ToolSpec, args: JsonValue, result: JsonValue, *, failed: bool, in_thread: bool) -> None:
        """Record a result, or the text of an error.

        Args:
            tool: The tool that has returned it.
            args: The call's arguments.
            result: What it has returned.
            failed: Whether it is an error. An error may repeat an id, but does not return it.
            in_thread: Whether the outermost graph's messages have it, so that any later process reads it again.
        """
        if name_index.may_be_composite(tool.name):
            # A model has chosen this result, so it proves nothing. The results of the inner calls were recorded.
            return
        with self._lock:
            self._unsplit.append(_UnscannedResult(tool, args, result, was_tainted=self._tainted or self.has_read))
            if tool.is_unvouched_read and not self._tools.is_handoff(tool.name):
                self.record_read()
            if tool.untrusted_output:
                self._tainted = True
            # The text of an error taints the run too, but it is no source of ids.
            if tool.result_ids and not failed:
                self._add_ids(tool, result, in_thread=in_thread)

    def _add_ids(self, tool: ToolSpec, result: JsonValue, *, in_thread: bool) -> None:
        """Record the ids in a result."""
        # A text may show an object with ids. In an untrusted text, a third party could have written such a field.
        if isinstance(result, str) and not tool.untrusted_output:
            result = _fields_in(result)
        returned = owned_ids(tool, result)
        # A later process reads the thread's messages again. It can learn any other id only from ``dump_ids``.
        if not in_thread and any(id_ not in self._owned for id_ in returned):
            self.has_unsaved_ids = True
        self._owned.update(dict.fromkeys(returned))

    def save_with(self, save: EngineWork[None] | None) -> None:
        """Set the function that stores the taint and the ids in a thread; None while no graph with a thread runs."""
        self._save = save

    def save_after(self, tool: ToolSpec) -> EngineWork[None] | None:
        """Return how to store what a call of this tool has taught the policy, if that must precede the next checkpoint.

        After a crash, the graph would otherwise continue with a result that the policy knows nothing of.
        """
        return self._save if self.has_unsaved_ids or tool.untrusted_output else None

    def dump_ids(self) -> list[str]:
        """The ids that tools have returned, for the process that continues the run."""
        with self._lock:
            self.has_unsaved_ids = False
            return [*self.state().owned]

    def load_ids(self, dumped: Sequence[str]) -> None:
        """Add what ``dump_ids`` has returned."""
        with self._lock:
            self._owned.update(dict.fromkeys(dumped))

    def scan(self, messages: Sequence[object], *, of_user: bool, earlier: SessionPolicyState) -> None:
        """Record the messages that are new.

        Args:
            messages: The messages of a task's state.
            of_user: Whether the human messages are the user's. A subagent's were written by a model.
            earlier: What the thread's earlier runs have read. Their messages may be summarized by now.
        """
        with self._lock:
            self._tainted |= earlier.tainted
            self.has_read |= earlier.has_read
            for index, message in enumerate(messages):
                if getattr(message, "id", None) in self._scanned_ids:
                    continue
                if isinstance(message, ToolMessage):
                    args = _arguments_of(message.tool_call_id, messages, before=index)
                    self._add_message(message, args, in_subgraph=not of_user)
                elif isinstance(message, HumanMessage) and of_user and not _is_generated(message):
                    self._unsplit_user_texts.append(message.text)
                else:
                    continue
                if message.id is not None:
                    self._scanned_ids.add(message.id)

    def state(self) -> SessionPolicyState:
        """Return the taint and the owned ids of all reads, without their text."""
        with self._lock:
            return _bounded(SessionPolicyState(tainted=self._tainted, has_read=self.has_read, owned=tuple(self._owned)))

    def state_for(self, tool: ToolSpec, args: JsonObject) -> SessionPolicyState:
        """Return only the part of the reads that the policy's verdict on this call depends on. Each request has one."""
        with self._lock:
            if has_traced_values(tool, args):
                self._split_texts()
            owned = tuple(id_ for id_ in used_ids(tool, args) if id_ in self._owned)
            sources = tuple(sources_of(tool, args, self._passages))
            return _bounded(
                SessionPolicyState(tainted=self._tainted, has_read=self.has_read, owned=owned, passages=sources)
            )

    def _split_texts(self) -> None:
        """Turn the user's texts, and then the results, that have arrived since the last time into passages."""
        self._passages += map(said_by_user, self._unsplit_user_texts)
        self._unsplit_user_texts.clear()
        while self._unsplit:
            result = self._unsplit.popleft()
            self._passages += passages_of(
                result.tool, result.args, result.value, self._passages, tainted=result.was_tainted
            )

    def _add_message(self, message: ToolMessage, args: JsonObject | None, *, in_subgraph: bool) -> None:
        """Record the result in a message, which may be an earlier run's. ``args`` are its call's, if known."""
        has_succeeded = message.status == "success"
        result: JsonValue = message.text
        if has_succeeded:
            # ``ALREADY_DONE`` is the note that we append for the model to the result of a repeated ``once_per`` call.
            with suppress(ValueError):  # Not every result is JSON.
                result = json.loads(message.text.removesuffix(ALREADY_DONE))

        declared = self._tools.declarations(message.name or "", in_subgraph=in_subgraph)
        # The message has only a name, which several declared tools may share. The result is recorded for each of them.
        tools = declared or [replace(UNDECLARED_TOOL, name=message.name or "a tool")]
        # No field is trusted unless we know which tool has returned it, and for which arguments.
        is_reliable = has_succeeded and args is not None and len(tools) == 1
        if not is_reliable:
            tools = [replace(tool, trusted_fields=()) for tool in tools]
        for tool in tools:
            self.add(tool, args, result, failed=message.status == "error", in_thread=not in_subgraph)


def _bounded(state: SessionPolicyState) -> SessionPolicyState:
    """Cut a state down to its newest ids and passages, so that it fits a request. ``merged`` applies those limits."""
    return SessionPolicyState().merged(state)


def _arguments_of(call_id: str, messages: Sequence[object], before: int) -> JsonObject | None:
    """The arguments of the latest call with this id before an index of some messages; None if there is no such call."""
    for index in reversed(range(before)):
        message = messages[index]
        if isinstance(message, AIMessage):
            for call in message.tool_calls:
                if call["id"] == call_id:
                    return call["args"]
    return None


def _fields_in(text: str) -> JsonValue:
    """Read the fields of an object from its text: ``Order(id='A1')`` becomes ``[{"id": ["A1"]}]``."""
    return [{name: _WORD.findall(value)} for name, value in _FIELD.findall(text)]


def _is_generated(message: HumanMessage) -> bool:
    """Whether a human message is another agent's, which has a name, or a middleware's, such as a summary."""
    return bool(message.name or message.additional_kwargs)
