"""``make test-live``: orders of the demo by a real model. Whatever it does, the providers have all of it or nothing.

For SmolLM3 on llama.cpp, convert ``HuggingFaceTB/SmolLM3-3B`` with ``convert_hf_to_gguf.py --outtype q8_0``, and run::

    llama-server -m smollm3.gguf --jinja --chat-template-file tests/live/smollm3.jinja --temp 0 -n 400 -c 12288 &
    OPENAI_BASE_URL=http://127.0.0.1:8080/v1 COUNTERMAND_MODEL_TIMEOUT=1500 make test-live MODEL=openai:smollm3
"""

import os

import pytest

from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.agents.models.names import ALLOW_REQUESTS
from order_desk.agents import desk
from tests.support.models.desks import WHOLE_ORDERS
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import active_kinds

ORDERS = {
    "plain": "I order a small environment in eu-west for ada@example.com at ada.example.dev, with one load balancer.",
    "polite": "Could you set up a medium environment in us-east with one load balancer? I am bo@example.com, and "
    "would like the host name bo.example.dev.",
    "terse": "large, eu-north, 1 load balancer, cy@example.com, cy.example.dev",
    "listed": "Please place this order. Plan: medium. Region: eu-west. E-mail: di@example.com. "
    "Host name: di.example.dev. Load balancers: 1.",
}
CONFIRMATION = "Yes, I confirm the quote. Place the order."
WHOLE_ORDER = ["cluster", "load_balancer", "message", "payment", "reservation", "route"]
GRAPHS = {"four_agents": desk, "one_agent": WHOLE_ORDERS}
"""The demo, and one agent with the same tools and policy, which needs no handoffs."""


@pytest.mark.parametrize(
    ("graph", "order", "failing"),
    [
        *(("four_agents", order, None) for order in ORDERS),
        ("one_agent", "plain", None),
        *((graph, "plain", "dns.register") for graph in GRAPHS),
    ],
)
async def test_the_ledger_is_complete_or_empty(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch, graph: str, order: str, failing: str | None
) -> None:
    monkeypatch.setenv(ALLOW_REQUESTS, "1")
    model = os.environ["COUNTERMAND_MODEL"]
    if failing:
        await saga_env.world.fault(failing, "decline")

    chat = saga_env.chat(model=model, graph=GRAPHS[graph])
    quoted = await chat.say(ORDERS[order])
    turn = await chat.say(CONFIRMATION)

    for message in (*quoted.messages, *turn.messages):
        message.pretty_print()
    print(f"\n{model}: {turn.ending}; {turn.usage.get(model)}")  # noqa: T201 - the report of the run
    assert model in turn.usage, f"the model never answered: {turn.text}"
    assert await active_kinds(saga_env) == (WHOLE_ORDER if turn.ending is TurnOutcome.COMMITTED else [])
    assert not (failing and turn.ending.executed)
