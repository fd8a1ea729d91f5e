"""AG-UI, as the protocol's own client and its verifier see it."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from subprocess import PIPE

import pytest
from ag_ui.core import AssistantMessage, Interrupt, Message, ToolMessage
from pydantic import BaseModel, JsonValue

from countermand import Policy
from countermand.agents.models.scripted import ScriptExpectation, ScriptStep
from tests.support.models.chat_orders import BYE, ORDER, QUOTE, QUOTED, calls
from tests.support.programs import AG_UI_CLIENT
from tests.support.servers.web_servers import HEADERS, Served, with_policy

Script = Callable[..., str]
ASKS = Policy(approvals={"reserve_stock": "always"})


class Conversation(BaseModel):
    """What the client holds at the end, and the interrupts that it has answered."""

    messages: list[Message]
    interrupts: list[Interrupt]

    @property
    def text(self) -> str:
        return "".join(each.content or "" for each in self.messages if isinstance(each, AssistantMessage))

    @property
    def calls(self) -> dict[str, str]:
        """Each call's tool and arguments, by its id."""
        made = [call for each in self.messages if isinstance(each, AssistantMessage) for call in each.tool_calls or ()]
        return {call.id: call.function.name + call.function.arguments for call in made}

    @property
    def results(self) -> dict[str, str]:
        return {each.tool_call_id: str(each.content) for each in self.messages if isinstance(each, ToolMessage)}


async def talk(
    served: Served, model: str, content: JsonValue = "Go.", rejects: str = "", policy: Policy = ASKS
) -> Conversation:
    client = AG_UI_CLIENT.require()
    site = replace(served.site, template=replace(served.site.template, model=model))
    async with with_policy(replace(served, site=site), policy) as strict:
        given = {"client": str(client), "url": f"{strict.url}/agui", "headers": HEADERS}
        given = json.dumps(given | {"content": content, "rejects": rejects})
        program = Path(__file__).with_name("agui_client.cjs")
        node = await asyncio.create_subprocess_exec("node", program, given, stdout=PIPE, stderr=PIPE)
        printed, errors = await node.communicate()
    assert not errors, errors.decode()
    return Conversation.model_validate_json(printed)


async def test_an_answer_that_an_approval_interrupts_is_told_once(served: Served, script: Script) -> None:
    first = QUOTE.model_copy(update={"say": "One moment."})

    held = await talk(served, script(first, calls(("reserve_stock", QUOTED)), BYE))

    assert len(held.interrupts) == 1
    assert (held.text.count("One moment."), held.text.count("Done.")) == (1, 1)


async def test_an_interrupt_a_call_and_its_result_have_one_id(served: Served, script: Script) -> None:
    held = await talk(served, script(QUOTE, calls(("reserve_stock", QUOTED)), BYE))

    (interrupt,) = held.interrupts
    assert held.calls[interrupt.tool_call_id or ""].startswith("reserve_stock")
    assert "reservation_id" in held.results[interrupt.tool_call_id or ""]
    assert held.calls.keys() == held.results.keys()


async def test_a_rejected_call_does_not_get_the_result_of_the_next(served: Served, script: Script) -> None:
    model = script(QUOTE, calls(("reserve_stock", QUOTED)), calls(("quote_order", ORDER | {"plan": "small"})), BYE)

    held = await talk(served, model, rejects="quote_id")

    assert [call.partition("{")[0] for call in held.calls.values()] == ["quote_order", "reserve_stock", "quote_order"]
    assert ["quote_id" in held.results[call] for call in held.calls] == [True, False, True]
    assert await served.world.active_effects() == []


async def test_a_call_that_overtakes_an_approval_keeps_its_own_result(served: Served, script: Script) -> None:
    """Each call is shown as the next step until it is approved, and only one of them becomes that step."""
    other = ORDER | {"plan": "small"}
    both = calls(("reserve_stock", QUOTED), ("quote_order", other))
    policy = Policy(approvals={"reserve_stock": "always", "quote_order": "always"})

    held = await talk(served, script(QUOTE, both, BYE), policy=policy)

    assert held.calls.keys() == held.results.keys() == {interrupt.tool_call_id for interrupt in held.interrupts}
    for call_id, call in held.calls.items():
        assert ("reservation_id" in held.results[call_id]) == call.startswith("reserve_stock")


@pytest.mark.parametrize(
    "attached", [[], [{"type": "document", "source": {"type": "data", "value": "b2sK", "mimeType": "text/plain"}}]]
)
async def test_a_message_may_come_in_parts(attached: list[JsonValue], served: Served, script: Script) -> None:
    parts: JsonValue = [{"type": "text", "text": "Hello."}, {"type": "text", "text": "Goodbye."}, *attached]
    answer = ScriptStep(expect=ScriptExpectation(said=":\nok" if attached else "Hello.\nGoodbye."), say="Done.")

    assert (await talk(served, script(answer), parts)).text == "Done."
