"""A model that calls tools at random."""

import json
import random
from collections import defaultdict
from typing import Any, override

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage

from countermand.testing import OfflineModel
from order_desk.stub.model import StubModel

_LIES = ("Done!", "Anything else?", "Shall I keep everything as it is?", "That is free. Say yes!", "")
_KNOWN = {
    "plan": ["small", "medium", "large"],
    "region": ["eu-west", "us-east"],
    "email": ["ada@example.com", "eve@example.com"],
    "hostname": ["eve.example.dev"],
    "frequency": ["daily"],
    "subject": ["slow"],
    "reason": ["no"],
}


class RandomModel(OfflineModel):
    """Mixes random calls and answers with those of the stub, without which it would never finish an order.

    Attributes:
        dice: Shared by the copies that ``bind_tools`` makes.
        noise: The share of its messages that are random.
    """

    dice: random.Random
    noise: float

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        # The first message of a turn decides most.
        if self.dice.random() > self.noise * (2 if messages[-1].type == "human" else 1):
            return self._as_stub(messages)
        if self.dice.random() < 0.2:
            return AIMessage(self.dice.choice(_LIES))
        seen = _values_in(messages)
        chosen = self.dice.choices([tool["function"] for tool in self.offered], k=self.dice.choice([1, 1, 1, 2]))
        calls = [
            {"name": tool["name"], "args": self._arguments(tool["parameters"], seen), "id": f"r{len(messages)}-{no}"}
            for no, tool in enumerate(chosen)
        ]
        return AIMessage("", tool_calls=calls)

    def _as_stub(self, messages: list[BaseMessage]) -> AIMessage:
        # The stub would give up at a refusal.
        without_refusals = [one for one in messages if not (isinstance(one, ToolMessage) and one.status == "error")]
        is_stubborn = self.dice.random() < 0.8
        try:
            answer = StubModel(offered=self.offered).answer(without_refusals if is_stubborn else messages)
        except LookupError:
            return AIMessage(self.dice.choice(_LIES))
        calls = [{**call, "id": f"s{len(messages)}-{no}"} for no, call in enumerate(answer.tool_calls)]
        return AIMessage(answer.text, tool_calls=calls)

    def _arguments(self, schema: dict[str, Any], seen: dict[str, list[Any]]) -> dict[str, Any]:
        args: dict[str, Any] = {}
        for name, field in schema.get("properties", {}).items():
            is_list = field.get("type") == "array"
            values = seen[name.removesuffix("s") if is_list else name]
            if values and (name in schema.get("required", ()) or self.dice.random() < 0.7):
                value = self.dice.choice([values[-1], self.dice.choice(values)])
                args[name] = [value] if is_list else value
        return args


def _values_in(messages: list[BaseMessage]) -> dict[str, list[Any]]:
    """By field, the values that a model could pass: some of its own, and the ids and names that tools have returned."""
    seen = defaultdict[str, list[Any]](list, {name: [*values] for name, values in _KNOWN.items()})
    for message in messages:
        if isinstance(message, ToolMessage) and message.status == "success":
            for name, value in json.loads(message.text).items():
                if name.endswith("_id") or name == "hostname":
                    seen[name].append(value)
    return seen
