"""A provider with a tool whose refusal lets the customer keep the rest."""

from typing import Any

from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver

from countermand import compensable, irreversible
from tests.support.declarations import RAISES
from tests.support.own_graphs import Desk


class Restaurant(Desk):
    """Besides booking, it cancels the booking "71", and sends e-mails."""

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.others = {"71"}
        self.sent: list[str] = []

        @compensable(undo=lambda call: self.others.add(call.args["what"]), optional="ask", **RAISES | options)
        def drop(what: str) -> str:
            if what == "down":
                raise ConnectionRefusedError
            if what not in self.others:
                raise ToolException(f"there is no booking {what}")
            self.others.remove(what)
            return "cancelled"

        @irreversible(approval="never", **RAISES)
        def mail(what: str) -> str:
            self.sent.append(what)
            return "sent"

        self.drop = drop
        self.tools = [drop, mail]

    def graph(self, *script: str) -> Any:
        return self.agent(*script, tools=self.tools, checkpointer=InMemorySaver())
