"""Customers name their orders themselves, and reach only their own."""

from collections.abc import Callable

import pytest

from countermand import Countermand, Principal
from countermand.agents import ServedGraph
from countermand.testing import ScriptCall, ScriptStep
from retail_desk.desk import owns_order

pytestmark = pytest.mark.usefixtures("small_shop")

ADA, HER_ORDER, ANOTHER_ORDER = "ada_byron_1001", "#W1000001", "#W1000004"


async def test_an_identified_customer_may_name_only_her_own_order(
    sagas: Countermand, desk: ServedGraph, script: Callable[..., str]
) -> None:
    identify = ScriptCall(tool="find_user_id_by_email", args={"email": "ada@example.com"})
    lookups = [ScriptCall(tool="get_order_details", args={"order_id": order}) for order in (ANOTHER_ORDER, HER_ORDER)]
    # One call in each message: parallel calls get their verdicts in the order in which their checks end.
    steps = [ScriptStep(calls=(call,)) for call in (identify, *lookups)]
    model = script(*steps, ScriptStep(say="Found one."))

    turn = await sagas.chat(desk, model=model).asay("Where are my orders?", confirmed=True)

    assert [verdict.verdict for verdict in turn.verdicts] == ["allowed", "refused", "allowed"]


async def test_a_signed_in_customer_needs_no_identification() -> None:
    assert await owns_order(HER_ORDER, [], Principal(user=ADA))
    assert not await owns_order(HER_ORDER, [], Principal())
