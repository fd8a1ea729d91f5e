"""The lock table under random schedules, and the names of locks."""

from datetime import UTC, datetime
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from countermand import Frozen, StepContext, irreversible
from countermand.saga.locks.table import LockTable, Request
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import lock_names
from countermand.saga.model.types import JsonObject


def ask(table: LockTable, owner: str, names: str) -> str:
    key = f"{owner}:{names}"
    table.waiting[key] = Request(
        id=key, owner=owner, workflow_id=owner, steps={key: tuple(names)}, until=datetime.now(UTC)
    )
    return table.advance()[-1][1].state


@given(st.lists(st.tuples(st.sampled_from("12345"), st.text("abcd", min_size=1, max_size=2)), min_size=8))
def test_no_lock_has_two_owners_and_every_saga_ends(requests: list[tuple[str, str]]) -> None:
    table = LockTable()
    for owner, names in requests:
        ask(table, owner, names)
    while table.holds or table.waiting:
        for first, second in combinations(table.holds.values(), 2):
            assert first.owner == second.owner or set(first.names).isdisjoint(second.names)
        waiting = {request.owner for request in table.waiting.values()}
        table.release([key for key, hold in table.holds.items() if hold.owner not in waiting])
        free = {hold.owner for hold in table.holds.values()} - waiting
        assert free or not table.waiting or any(answer.state != "waiting" for _, answer in table.advance())


def test_a_newcomer_does_not_overtake_but_the_holder_does() -> None:
    table = LockTable()

    states = [ask(table, *request) for request in [("1", "a"), ("2", "ab"), ("3", "b"), ("1", "b")]]

    assert states == ["granted", "waiting", "waiting", "granted"]


def test_names_come_from_nested_arguments_and_lists() -> None:
    args: JsonObject = {"id": 7.0, "items": [{"sku": "a"}, {"sku": "b"}], "coupon": None}

    assert lock_names(["order:{id}", "sku:{items.sku}", "coupon:{coupon}"], args) == ("order:7", "sku:a", "sku:b")


class Account(Frozen):
    account: str


@pytest.mark.parametrize("template", ["{acount}", "{account.id}", "{}", "{account"])
def test_a_template_that_would_lock_nothing_is_rejected(template: str) -> None:
    def close(_call: StepContext, args: Account) -> Account:
        return args

    with pytest.raises(ToolDeclarationError, match="the lock"):
        irreversible(locks=template)(close)
