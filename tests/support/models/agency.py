"""A model for teams of agents, which knows only what its messages show."""

import uuid
from collections.abc import Sequence
from typing import override

from langchain_core.messages import AIMessage, BaseMessage, ToolCall, ToolMessage

from countermand.testing import OfflineModel


class Diligent(OfflineModel):
    """Asks, in one message, for each of its ``duties`` whose success the conversation does not show.

    A duty is a call such as ``book:flight`` or ``transfer_to_hotels``. With ``one_at_a_time``, each gets a message.
    """

    duties: Sequence[str]
    one_at_a_time: bool = False

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        results = [message for message in messages if isinstance(message, ToolMessage)]
        done = {result.tool_call_id.partition("#")[0] for result in results if result.status == "success"}
        calls = [_call(duty) for duty in self.duties if duty not in done]
        return AIMessage("" if calls else "Done.", tool_calls=calls[:1] if self.one_at_a_time else calls)


def _call(duty: str) -> ToolCall:
    name, _, what = duty.partition(":")
    return ToolCall(name=name, args={"what": what} if what else {}, id=f"{duty}#{uuid.uuid4().hex}")
