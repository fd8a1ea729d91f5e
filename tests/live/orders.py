"""``make test-live``: orders by a real model. Whatever it does, the providers have the whole order or nothing."""

import os

import pytest

from countermand.agents.models.names import ALLOW_REQUESTS
from countermand.agents.turn.ending import Ending
from order_desk.testing import DemoEnv
from tests.support.models.desks import WHOLE_ORDERS
from tests.support.sagas.planned_orders import active_kinds

ORDER = "I order a small environment in eu-west for ada@example.com at ada.example.dev, with one load balancer."
WHOLE_ORDER = ["cluster", "load_balancer", "message", "payment", "reservation", "route"]


@pytest.mark.parametrize("failing", [None, "dns.register"], ids=["order", "failing order"])
async def test_the_ledger_is_complete_or_empty(
    saga_env: DemoEnv, monkeypatch: pytest.MonkeyPatch, failing: str | None
) -> None:
    monkeypatch.setenv(ALLOW_REQUESTS, "1")
    model = os.environ["COUNTERMAND_MODEL"]
    if failing:
        await saga_env.world.fault(failing, "decline")

    turn = await saga_env.chat(model=model, graph=WHOLE_ORDERS).say(ORDER, confirmed=True)

    for message in turn.messages:
        message.pretty_print()
    print(f"\n{model}: {turn.ending}; {turn.usage.get(model)}")  # noqa: T201 - the report of the run
    assert model in turn.usage, f"the model never answered: {turn.text}"
    assert await active_kinds(saga_env) == (WHOLE_ORDER if turn.ending is Ending.COMMITTED else [])
    assert not (failing and turn.ending.placed)
