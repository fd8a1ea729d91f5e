"""What a run has read. Reads make no round trip: what the policy needs from them travels with the next effect."""

import json
import re
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from pydantic import JsonValue

from countermand.agents.calls.graph_tools import GraphTools
from countermand.saga.driven.messages import DescribedTool
from countermand.saga.model.activity_inputs import RUN_PLAN_SCRIPT
from countermand.saga.model.locks import ALREADY_DONE
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.limits import SessionState
from countermand.saga.policy.ownership import id_fields, needed_by_owns, owned_ids, used_ids
from countermand.saga.policy.taint import Passage, passages_of, said_by_user, sources_of

_UNDECLARED = DescribedTool(
    options={"name": "", "effect": "read", "trust": {"trusted_fields": []}}, functions=(), undo=""
).as_tool()

_FIELD = re.compile(r"""\b(\w++)['"]?(?:=|: )(\[[^][(){}]*\]|'[^']*'|"[^"]*"|[\w#-]+)""")
"""A field in the text of a model, a dataclass or a dict, which is how LangChain shows what it can't write as JSON."""


class Reads:
    """What the policy has to know of a run's reads: the ids that they returned, and their trusted and untrusted text.

    The sources are the results of declared tools, and the thread's messages, which include those of earlier runs.

    Attributes:
        read_untrusted: Whether this process has made a read with ``untrusted_output``.
        has_unsaved_ids: Whether tools have returned ids since the last ``dump_ids``, outside the thread's messages.
    """

    def __init__(self, tools: GraphTools) -> None:
        self.read_untrusted = False
        self.has_unsaved_ids = False
        self._tools = tools
        self._tainted = False
        self._owned: dict[str, None] = {}
        self._kinds: set[str] = set()
        self._texts: list[str] = []
        self._scanned: set[str | None] = set()
        self._passages: list[Passage] = []
        # Results become passages only when a call has sensitive arguments.
        self._unsplit = deque[tuple[AnyTool, JsonValue, JsonValue, bool]]()
        self._lock = threading.RLock()

    @property
    def is_tainted(self) -> bool:
        """Whether the run has read text that a third party may have written."""
        return self._tainted

    def add(self, tool: AnyTool, args: JsonValue, result: JsonValue, *, failed: bool, in_thread: bool) -> None:
        """Note a result, or the text of an error.

        Args:
            tool: The tool that has returned it.
            args: The call's arguments.
            result: What it has returned.
            failed: Whether it is an error. An error may repeat an id, but does not return it.
            in_thread: Whether the outermost graph's messages have it, so that any later process reads it again.
        """
        if tool.name == RUN_PLAN_SCRIPT:
            # A model wrote what a script returns. The saga itself knows what its calls have returned.
            return
        with self._lock:
            self._unsplit.append((tool, args, result, self._tainted))
            self._tainted |= tool.trust.untrusted_output
            if failed:
                return
            has_fields = isinstance(result, str) and not tool.trust.untrusted_output
            returned = owned_ids(tool, _fields_in(str(result)) if has_fields else result)
            if not in_thread and any(id_ not in self._owned for id_ in returned):
                self.has_unsaved_ids = True
            self._owned |= dict.fromkeys(returned)
            # An id that a call only repeats does not show that ids of its kind come from tools.
            self._kinds |= {id_.partition("/")[0] for id_ in {*returned} - {*used_ids(tool, args)}}
            if not tool.trust.untrusted_output:
                self._texts.append(result if isinstance(result, str) else json.dumps(result, ensure_ascii=False))

    def dump_ids(self) -> dict[str, list[str]]:
        """The ids that tools have returned and their kinds, for the process that continues the run."""
        with self._lock:
            self.has_unsaved_ids = False
            return {"owned": [*self.state().owned], "kinds": sorted(self._kinds)}

    def load_ids(self, dumped: Mapping[str, Sequence[str]]) -> None:
        """Add what ``dump_ids`` has returned."""
        with self._lock:
            self._owned |= dict.fromkeys(dumped["owned"])
            self._kinds.update(dumped["kinds"])

    def with_id_checks(self, tool: AnyTool, args: JsonObject) -> AnyTool:
        """Return a copy of the tool that makes the policy refuse the ids which a model has guessed in this call.

        An id is guessed if tools have returned ids of its kind, but neither a result nor a message of the user's
        contains this one.
        """
        with self._lock:
            guessed = {
                field: kind
                for field, kind, id_ in id_fields(tool, args)
                if kind in self._kinds and not any(_contains(text, id_) for text in self._texts)
            }
        return tool.with_argument_ids(guessed) if guessed else tool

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
                    self._add_message(message, messages[:place], in_subgraph=not of_user)
                elif isinstance(message, HumanMessage) and of_user and not _is_generated(message):
                    self._passages.append(said_by_user(message.text))
                    self._texts.append(message.text)
                else:
                    continue
                self._scanned |= {message.id} - {None}

    def state(self) -> SessionState:
        """Return the taint and the owned ids of all reads, without their text."""
        with self._lock:
            return SessionState().merged(SessionState(tainted=self._tainted, owned=tuple(self._owned)))

    def state_for(self, tool: AnyTool, args: JsonObject) -> SessionState:
        """Return only the part of the reads that the policy's verdict on this call depends on."""
        with self._lock:
            self._split_for([tool])
            owned = [*needed_by_owns(tool, self._owned), *(id_ for id_ in used_ids(tool, args) if id_ in self._owned)]
            sources = sources_of(tool, args, self._passages)
            return SessionState().merged(SessionState(tainted=self._tainted, owned=(*owned,), passages=(*sources,)))

    def state_for_script(self, tools: Sequence[AnyTool]) -> SessionState:
        """Return the part of the reads that the verdict on any call of these tools can depend on."""
        with self._lock:
            return self.state().merged(SessionState(passages=(*self._passages,) if self._split_for(tools) else ()))

    def _split_for(self, tools: Sequence[AnyTool]) -> bool:
        """Bring the passages up to date, and return True, if one of the tools has sensitive arguments."""
        needed = any(tool.trust.sensitive is not None for tool in tools)
        while needed and self._unsplit:
            source, given, result, tainted = self._unsplit.popleft()
            self._passages += passages_of(source, given, result, self._passages, tainted=tainted)
        return needed

    def _add_message(self, message: ToolMessage, earlier: Sequence[object], *, in_subgraph: bool) -> None:
        result: JsonValue = message.text
        with suppress(ValueError):
            result = json.loads(message.text.removesuffix(ALREADY_DONE)) if message.status == "success" else result
        calls = (call for answer in reversed(earlier) if isinstance(answer, AIMessage) for call in answer.tool_calls)
        args = next((call["args"] for call in calls if call["id"] == message.tool_call_id), None)
        declared = self._tools.declarations(message.name or "", in_subgraph=in_subgraph)
        tools = declared or [replace(_UNDECLARED, name=message.name or "a tool")]
        reliable = message.status == "success" and args is not None and len(tools) == 1
        for tool in tools:
            self.add(
                tool if reliable else replace(tool, trust=replace(tool.trust, trusted_fields=())),
                args,
                result,
                failed=message.status == "error",
                in_thread=not in_subgraph,
            )


def _fields_in(text: str) -> JsonValue:
    return [{name: re.findall(r"""[^][\s'",]+""", value)} for name, value in _FIELD.findall(text)]


def _contains(text: str, id_: str) -> bool:
    return id_ in text and re.search(rf"(?<![\w-]){re.escape(id_)}(?![\w-])", text) is not None


def _is_generated(message: HumanMessage) -> bool:
    """Whether a human message is another agent's, which has a name, or a middleware's, such as a summary."""
    return bool(message.name or message.additional_kwargs)
