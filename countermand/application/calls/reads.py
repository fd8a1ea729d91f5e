"""What a run has read. Reads make no round trip: what the policy needs from them travels with the next effect."""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress

from langchain_core.messages import ToolMessage
from pydantic import JsonValue

from countermand.saga.driven.described import DescribedTool
from countermand.saga.model.tool import AnyTool
from countermand.saga.policy.ownership import owned_ids
from countermand.saga.policy.session import SessionState
from countermand.tools.langchain import catalog

_UNDECLARED = DescribedTool(options={"name": "", "effect": "read"}, functions=(), undo="").as_tool()


class Reads:
    """The results of declared reads, and the tool messages of the thread, which include those of earlier runs."""

    def __init__(self) -> None:
        self.read_untrusted = False
        self._results: list[SessionState] = []
        self._scanned: set[str | None] = set()

    def add(self, tool: AnyTool, result: JsonValue) -> None:
        """Note a result."""
        self._results.append(SessionState(tainted=tool.untrusted_output, owned=tuple(owned_ids(tool, result))))

    def scan(self, messages: Sequence[object]) -> None:
        """Note the tool messages that are new."""
        for message in messages:
            if isinstance(message, ToolMessage) and (message.id is None or message.id not in self._scanned):
                result = None
                with suppress(ValueError):
                    result = json.loads(message.text) if message.status == "success" else None
                for tool in catalog.namesakes(message.name or "") or [_UNDECLARED]:
                    self.add(tool, result)
                self._scanned.add(message.id)

    def state(self, relevant: Iterable[str] | None = None) -> SessionState:
        """What was read; of the ids, only the ``relevant`` ones if given."""
        owned = dict.fromkeys(id_ for result in self._results for id_ in result.owned)
        chosen = owned if relevant is None else (id_ for id_ in relevant if id_ in owned)
        return SessionState().merged(
            SessionState(tainted=any(result.tainted for result in self._results), owned=tuple(chosen))
        )
