"""The stub: a deterministic chat model that plays the order desk."""

from typing import override

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.messages import ToolCall as ModelCall

from countermand.agents import ModelUnavailable
from countermand.testing import OfflineModel
from order_desk.stub.desk import read_conversation
from order_desk.stub.personas import PERSONAS


def make_stub(persona: str) -> BaseChatModel:
    """Create the stub with a persona; the default is ``order``.

    Raises:
        ModelUnavailable: The persona is unknown.
    """
    if (persona or "order") not in PERSONAS:
        raise ModelUnavailable(f"unknown stub persona {persona!r}; choose one of {', '.join(PERSONAS)}")
    return StubModel(persona=persona or "order")


class StubModel(OfflineModel):
    """Plays any agent of the order desk. Its reply depends only on the messages and the offered tools."""

    persona: str = "order"

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        functions = [tool["function"] for tool in self.offered]
        offered = {str(function["name"]): str(function.get("description", "")) for function in functions}
        reply = PERSONAS[self.persona](read_conversation(messages, offered))
        # The position in the conversation makes ids unique and deterministic.
        calls = [
            ModelCall(name=name, args=args, id=f"stub-{len(messages)}-{number}", type="tool_call")
            for number, (name, args) in enumerate(reply.calls, start=1)
        ]
        return AIMessage(content=reply.text, tool_calls=calls)
