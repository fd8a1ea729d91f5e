"""An agent whose model makes the calls that a message spells out: ``book_item:flight commit_transaction``."""

from datetime import timedelta
from typing import override
from uuid import uuid4

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult

from countermand import Countermand, KeepOpenMiddleware
from countermand.agents import revoke_transaction
from countermand.agents.chat.serving.graph_state import ChatGraph
from tests.support.models.clerk import clerk_with
from tests.support.own_graphs import Scripted
from tests.support.providers.slow_bank import SLOW_BANK


class Obedient(Scripted):
    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        said = messages[-1].text if isinstance(messages[-1], HumanMessage) else ""
        words = [word.partition(":") for word in said.split() if "." not in said]
        calls = [{"name": name, "args": {"what": what} if what else {}, "id": uuid4().hex} for name, _, what in words]
        if getattr(messages[-1], "status", "") == "error":
            calls = [{"name": "abort_transaction", "args": {"reason": messages[-1].text}, "id": uuid4().hex}]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])


def travel_desk(keep_open: timedelta) -> ChatGraph:
    tools = (*SLOW_BANK.declared, revoke_transaction)
    agent = clerk_with(*tools, model=Obedient(script=()), name="travel", middleware=[KeepOpenMiddleware()])
    return Countermand(SLOW_BANK, name="tests").wrap(agent, keep_open=keep_open)


GRAPH = travel_desk(timedelta(hours=1))
