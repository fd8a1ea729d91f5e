"""A lock may name a key of a dict, or be a function of its call."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from pydantic import BaseModel

from countermand import Countermand, SagaRolledBack, StepContext, compensable, restorable
from countermand.tools import ToolDeclarationError
from tests.support.rollbacks import rolled_back_after

TEMPLATE = "order:{args.details.order_id}"


@pytest.mark.parametrize("locks", [TEMPLATE, lambda call: f"order:{call.args['details']['order_id']}"])
def test_two_orders_are_changed_at_once_and_restored_apart(sagas: Countermand, locks: Any) -> None:
    first, second = uuid.uuid4().hex, uuid.uuid4().hex
    orders = {first: {"dish": "soup"}, second: {"dish": "soup"}}
    held: list[tuple[str, ...]] = []

    @restorable(
        read=lambda call: orders[call.args["details"]["order_id"]],
        write=lambda call: orders[call.args["details"]["order_id"]].update(call.value),
        sets=lambda call: {"dish": call.args["details"]["dish"]},
        locks=locks,
    )
    def change(details: dict[str, str] | str, step: StepContext) -> None:
        assert isinstance(details, dict)
        held.append(step.locks)
        orders[details["order_id"]]["dish"] = details["dish"]

    def change_second() -> None:
        with sagas.transaction():
            change({"order_id": second, "dish": "rice"})

    def change_both() -> None:
        change({"order_id": first, "dish": "stew"})
        with ThreadPoolExecutor(1) as other_customer:
            other_customer.submit(change_second).result()

    rolled_back_after(sagas, change_both)

    assert held == [(f"order:{first}",), (f"order:{second}",)]
    assert orders == {first: {"dish": "soup"}, second: {"dish": "rice"}}


@pytest.mark.parametrize(
    ("locks", "details", "reason"),
    [
        (TEMPLATE, {"id": 7}, "details.order_id is missing"),
        (TEMPLATE, json.dumps({"order_id": 7}), "pass details as an object"),
        (lambda call: call.args["details"]["order_id"], {"id": 7}, "its locks has failed"),
        (lambda call: call.args["details"].get("order_id"), {"id": 7}, "its locks could not be named"),
    ],
)
def test_a_call_that_names_no_lock_is_not_made(sagas: Countermand, locks: Any, details: Any, reason: str) -> None:
    changed: list[object] = []

    @compensable(undo=lambda _: None, locks=locks)
    def change(details: dict[str, int] | str) -> None:
        changed.append(details)

    with pytest.raises(SagaRolledBack, match=reason), sagas.transaction():
        change(details)

    assert not changed


def test_a_misspelled_field_of_a_model_still_raises_at_the_declaration() -> None:
    class Details(BaseModel):
        id: int

    def change(details: Details) -> None: ...

    with pytest.raises(ToolDeclarationError, match="is not one of its arguments"):
        compensable(undo=lambda _: None, locks=TEMPLATE)(change)
