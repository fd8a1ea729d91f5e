"""The state of a rule with ``before``: the values that its undo and its probe take from that read."""

import json

from typing_extensions import override

from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.servers.gateway.expressions import Unresolved, fill, references
from countermand.servers.gateway.restoring.base import Inexact, Reader

_ROOTS = {"before", "before_text"}
UNREADABLE = "unreadable"
"""The only entry of a state that could not be read: why."""


class BeforeTemplate(Reader):
    """Values by reference, such as ``$.before.content``."""

    @override
    async def read(self) -> JsonObject:
        before, users = self.rule.before, (self.rule.undo, self.rule.probe)
        if before is None:
            return {}
        used = {text for call in users if call for text, path in references(call.args) if path[0] in _ROOTS}
        try:
            answer = await self.send(before.tool, JSON_OBJECT.validate_python(fill(before.args, {"args": self.args})))
            if answer.is_error:
                # This is also how most servers say that the call has deleted it.
                return {UNREADABLE: f"{before.tool} returned: {answer.text}"}
            if "$.before_text" in used and not answer.is_one_text:
                return {UNREADABLE: f"{before.tool} returned more than one text"}
            return {text: fill(text, {"before": answer.data, "before_text": answer.text}) for text in used}
        except Unresolved as error:
            return {UNREADABLE: str(error)}

    @override
    async def check(self, before: JsonObject) -> None:
        if UNREADABLE in before:
            raise Inexact(str(before[UNREADABLE]))
        if "\N{REPLACEMENT CHARACTER}" in json.dumps(before, ensure_ascii=False):
            raise Inexact("the server has replaced bytes that are not UTF-8 in what it read")

    @override
    def expected(self, before: JsonObject) -> JsonObject | None:
        undo = self.rule.undo
        if undo is None or undo.tool != self.rule.do:
            return None
        # The call writes its arguments where the undo writes the former values.
        return {
            text: self.args.get(name) for name, text in undo.args.items() if isinstance(text, str) and text in before
        }
