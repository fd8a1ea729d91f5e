"""Every tool can be undone, and enforces the shop's rules, checked against the database."""

from collections.abc import Awaitable
from functools import partial

import pytest
from pydantic import BaseModel

from countermand import Countermand, Plan, PlannedStep, Policy, StepContext, ToolRefused
from countermand.testing import InjectedFault, check, load_tools
from countermand.tools import JsonObject, ToolSpec

from .conftest import Shop

TOOLS = {
    name: tool for name, tool in load_tools("retail_desk.tools:TOOLS").items() if "retail_desk" in tool.args.__module__
}

ADDRESS: JsonObject = {
    "address1": "9 Quay",
    "address2": "",
    "city": "Dover",
    "state": "DE",
    "country": "USA",
    "zip": "1",
}

SAMPLES: dict[str, JsonObject] = {
    "find_user_id_by_email": {"email": "ada@example.com"},
    "find_user_id_by_name_zip": {"first_name": "Ada", "last_name": "Byron", "zip": "62701"},
    "get_user_details": {"user_id": "ada_byron_1001"},
    "get_order_details": {"order_id": "#W1000001"},
    "get_product_details": {"product_id": "1000000001"},
    "get_item_details": {"item_id": "2000000001"},
    "list_all_product_types": {},
    "modify_user_address": {"user_id": "ada_byron_1001", **ADDRESS},
    "transfer_to_human_agents": {"summary": "She wants a discount."},
    "cancel_pending_order": {"order_id": "#W1000003", "reason": "no longer needed"},
    "modify_pending_order_address": {"order_id": "#W1000001", **ADDRESS},
    "modify_pending_order_payment": {"order_id": "#W1000004", "payment_method_id": "gift_card_1002"},
    "modify_pending_order_items": {
        "order_id": "#W1000001",
        "item_ids": ["2000000011", "2000000011"],
        "new_item_ids": ["2000000012", "2000000013"],
        "payment_method_id": "gift_card_1001",
    },
    "return_delivered_order_items": {
        "order_id": "#W1000002",
        "item_ids": ["2000000012"],
        "payment_method_id": "gift_card_1001",
    },
    "exchange_delivered_order_items": {
        "order_id": "#W1000005",
        "item_ids": ["2000000022"],
        "new_item_ids": ["2000000021"],
        "payment_method_id": "credit_card_1003",
    },
}
"""Valid arguments for every tool."""

REFUSALS: list[tuple[str, JsonObject, str]] = [
    ("get_order_details", {"order_id": "#W9"}, "orders #W9 does not exist"),
    ("find_user_id_by_name_zip", {"zip": "1"}, "no user named Ada Byron at postal code 1"),
    ("modify_user_address", {"user_id": "eve"}, "users eve does not exist"),
    ("cancel_pending_order", {"order_id": "#W1000006"}, "order #W1000006 is processed: it can't be cancelled"),
    (
        "modify_pending_order_address",
        {"order_id": "#W1000002"},
        "order #W1000002 is not pending; its status is delivered",
    ),
    ("modify_pending_order_payment", {"payment_method_id": "paypal_1002"}, "already paid with that method"),
    ("modify_pending_order_payment", {"payment_method_id": "gift_card_1001"}, "has no payment method gift_card_1001"),
    ("modify_pending_order_payment", {"order_id": "#W1000001"}, "ada_byron_1001 has no payment method gift_card_1002"),
    ("modify_pending_order_items", {"new_item_ids": ["2000000012"]}, "must have the same length"),
    ("modify_pending_order_items", {"new_item_ids": ["2000000011", "2000000012"]}, "must differ from the old one"),
    ("modify_pending_order_items", {"new_item_ids": ["2000000012", "2000000001"]}, "2000000001 is not a Mug"),
    (
        "modify_pending_order_items",
        {"item_ids": ["2000000002", "2000000002"], "new_item_ids": ["2000000001", "2000000001"]},
        "does not have enough of these items: 2000000002",
    ),
    (
        "modify_pending_order_items",
        {"item_ids": ["2000000002"], "new_item_ids": ["2000000003"]},
        "2000000003 is not available",
    ),
    ("return_delivered_order_items", {"order_id": "#W1000001"}, "is not delivered"),
    ("return_delivered_order_items", {"order_id": "#W1000005"}, "has no payment method gift_card_1001"),
    (
        "return_delivered_order_items",
        {"order_id": "#W1000005", "item_ids": ["2000000011"], "payment_method_id": "gift_card_1003"},
        "does not have enough of these items: 2000000011",
    ),
    ("exchange_delivered_order_items", {"payment_method_id": "gift_card_1003"}, "has not enough balance"),
    ("exchange_delivered_order_items", {"new_item_ids": ["2000000013"]}, "2000000013 is not a Chair"),
]
"""Calls that the shop's rules forbid: the tool, the arguments that differ from the sample, and the error."""


def forward(tool: ToolSpec[BaseModel, BaseModel], args: JsonObject, key: str) -> Awaitable[BaseModel]:
    return tool.forward(StepContext(saga_id="test", step_no=1, key=key), tool.args.model_validate(args))


def test_every_tool_has_a_sample() -> None:
    assert SAMPLES.keys() == TOOLS.keys()


@pytest.mark.parametrize("name", [name for name in SAMPLES if TOOLS[name].undo])
def test_no_fault_of_a_tool_leaves_a_change(name: str, small_shop: Shop, full: bool) -> None:
    sagas, step = (
        Countermand(TOOLS[name], name="retail"),
        PlannedStep(tool=name, args=SAMPLES[name], waive_approval="a test"),
    )
    run = partial(sagas.run_plan, Plan(steps=(step,), policy=Policy(check_ownership=False)))

    assert check(
        sagas, run, state=small_shop.snapshot, faults=[*InjectedFault] if full else [InjectedFault.LATE_REQUEST]
    ).passed


@pytest.mark.parametrize(("name", "args", "error"), REFUSALS)
async def test_a_forbidden_call_is_refused_and_writes_nothing(
    name: str, args: JsonObject, error: str, small_shop: Shop
) -> None:
    before = await small_shop.snapshot()

    with pytest.raises(ToolRefused, match=error):
        await forward(TOOLS[name], {**SAMPLES[name], **args}, key="test:1")

    assert await small_shop.snapshot() == before


async def test_a_key_reused_with_other_arguments_is_refused(small_shop: Shop) -> None:
    tool = TOOLS["cancel_pending_order"]
    await forward(tool, SAMPLES[tool.name], key="test:1")
    cancelled = await small_shop.snapshot()

    with pytest.raises(ToolRefused, match="the key test:1 was used with other arguments"):
        await forward(tool, {"order_id": "#W1000004", "reason": "no longer needed"}, key="test:1")

    assert await small_shop.snapshot() == cancelled


async def test_an_order_with_changed_items_can_change_its_address_but_not_be_cancelled(small_shop: Shop) -> None:
    changed, moved, cancelled = (
        TOOLS[name] for name in ("modify_pending_order_items", "modify_pending_order_address", "cancel_pending_order")
    )
    await forward(changed, SAMPLES[changed.name], key="test:1")
    await forward(moved, SAMPLES[moved.name], key="test:2")
    before = await small_shop.snapshot()

    with pytest.raises(ToolRefused, match="it can't be cancelled"):
        await forward(cancelled, {"order_id": "#W1000001", "reason": "no longer needed"}, key="test:3")

    assert await small_shop.snapshot() == before
