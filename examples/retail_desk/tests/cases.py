"""Test plans and the changes each must leave in the database: a small set, and the tau2 gold set if available.

Both sets have the same format: a shop, plans (writes in order), and the changes made by each plan.
"""

import copy
import functools
import json
import operator
import os
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from countermand.testing import ScriptCall, ScriptExpectation, ScriptStep

SMALL = Path(__file__).parent / "small"
SHARED = Path(os.environ.get("SHARED_CASES") or Path(__file__).parents[4] / "shared" / "cases") / "tau2-retail"

# Parsed JSON.
Json = Any


@dataclass(frozen=True)
class Cases:
    """A shop, its plans and their expected changes."""

    shop_file: Path
    plans_file: Path
    expected_file: Path

    @cached_property
    def shop(self) -> Json:
        """The shop's data before any plan."""
        return json.loads(self.shop_file.read_text("utf-8"))

    @cached_property
    def plans(self) -> "list[Plan]":
        """The plans, in order."""
        changes = {line["task_id"]: line["net_changes"] for line in _lines(self.expected_file)}
        return [
            Plan(line["task_id"], line["actions"], changes[line["task_id"]], self, frozenset(line.get("refused", ())))
            for line in _lines(self.plans_file)
        ]

    def after(self, *plans: "Plan") -> Json:
        """The shop's expected data after some plans."""
        shop = copy.deepcopy(self.shop)
        for plan in plans:
            for change in plan.changes:
                _apply(shop, change)
            for action in plan.actions:
                if action["name"] == "modify_pending_order_items":
                    _correct_each_line(shop, action["arguments"])
        return shop


@dataclass(frozen=True)
class Plan:
    """The writes for one customer, in order, and their combined ``changes``.

    ``refused`` are the numbers of the writes that the shop's rules refuse, from 1.
    """

    id: str
    actions: list[Json]
    changes: list[Json]
    cases: Cases
    refused: frozenset[int] = frozenset()

    @property
    def accepted(self) -> list[int]:
        """The numbers of the writes that take effect."""
        return [number for number in range(1, 1 + len(self.actions)) if number not in self.refused]

    @property
    def user_id(self) -> str:
        """The customer's id."""
        first = self.actions[0]["arguments"]
        return str(first.get("user_id") or self.cases.shop["orders"][first["order_id"]]["user_id"])

    @property
    def script(self) -> tuple[ScriptStep, ...]:
        """The model's script: find the customer and the orders, make the writes one by one, and answer."""
        email = self.cases.shop["users"][self.user_id]["email"]
        find_user = ScriptStep(calls=(ScriptCall(tool="find_user_id_by_email", args={"email": email}),))
        customer: dict[str, Json] = {"user_id": "{{find_user_id_by_email.user_id}}"}
        looked_up = ScriptStep(calls=(ScriptCall(tool="get_user_details", args=customer),))
        writes = [
            ScriptStep(calls=(ScriptCall(tool=action["name"], args=action["arguments"]),)) for action in self.actions
        ]
        last = ScriptExpectation(last_tool=self.actions[-1]["name"])
        return find_user, looked_up, *writes, ScriptStep(expect=last, say="Done.")


SMALL_SET = Cases(SMALL / "shop.json", SMALL / "plans.jsonl", SMALL / "expected.jsonl")
GOLD = Cases(SHARED / "db.min.json", SHARED / "retail_gold_writes.jsonl", SHARED / "retail_gold_expected.jsonl")
"""From the tau2 benchmark, so written independently of this project."""

ALL = [SMALL_SET, GOLD] if SHARED.is_dir() else [SMALL_SET]


def _lines(path: Path) -> list[Json]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines() if line]


def _apply(shop: Json, change: Json) -> None:
    *parents, last = (int(part) if part.isdecimal() else part for part in change["path"].removeprefix("/").split("/"))
    target: Json = functools.reduce(operator.getitem, parents, shop)
    if change.get("op") == "removed":
        del target[last]
    else:
        target[last] = change["after"]


def _correct_each_line(shop: Json, changed: Json) -> None:
    """Correct a bug in tau2's expected data: all changed lines have the last item's price and options."""
    for line in shop["orders"][changed["order_id"]]["items"]:
        if line["item_id"] in changed["new_item_ids"]:
            variant = shop["products"][line["product_id"]]["variants"][line["item_id"]]
            line["price"], line["options"] = variant["price"], variant["options"]
