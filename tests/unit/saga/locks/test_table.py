"""The lock table under random schedules, and the names of locks."""

from datetime import UTC, datetime, timedelta
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from countermand import FrozenModel, irreversible
from countermand.saga.locks.table import LockRelease, LockRequest, LockTable
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import lock_names, loses_deadlock
from countermand.saga.model.types import ANONYMOUS, JsonObject

NOW = datetime(2030, 1, 1, tzinfo=UTC)
PATIENCE = timedelta(seconds=30)


def ask(table: LockTable, owner: str, names: str, *, at: datetime = NOW) -> str:
    key = f"{owner}:{names}"
    steps = {key: tuple(names)}
    request = LockRequest(
        id=f"{key}@{at}", owner=owner, workflow_id=owner, steps=steps, at=at, until=at, patience=PATIENCE
    )
    table.add(request, now=0)
    table.advance()
    return "granted" if request.id in table.holds else "waiting"


@given(st.lists(st.tuples(st.sampled_from("12345"), st.text("abcd", min_size=1, max_size=2)), min_size=8))
def test_no_lock_has_two_owners_and_every_saga_ends(requests: list[tuple[str, str]]) -> None:
    table = LockTable(id="table")
    for owner, names in requests:
        ask(table, owner, names)
    while table.holds or table.waiting:
        waits = {key: answer.wait for key, answer in table.advance().items() if answer.wait}
        for first, second in combinations(table.holds.values(), 2):
            assert first.owner == second.owner or set(first.names).isdisjoint(second.names)
        waiting = {wait.saga_id for wait in waits.values()}
        ended = [key for key, hold in table.holds.items() if hold.owner not in waiting]
        losers = [key for key, wait in waits.items() if loses_deadlock(wait, waits.values())]
        assert ended or losers
        table.release(LockRelease(keys=(*ended, *losers), at=NOW))


def test_only_the_holder_of_a_lock_overtakes_its_queue() -> None:
    table = LockTable(id="table")

    states = [ask(table, *request) for request in [("1", "a"), ("2", "ab"), ("3", "b"), ("1", "ac")]]

    assert states == ["granted", "waiting", "waiting", "granted"]


def test_only_a_new_holder_of_its_lock_extends_a_wait() -> None:
    table = LockTable(id="table")
    for owner, names in [("1", "a"), ("2", "a"), ("3", "a")]:
        ask(table, owner, names)

    def last_waits_until(*, after: int) -> timedelta:
        table.advance()
        table.extend_waits(NOW + timedelta(seconds=after))
        return table.waiting[f"3:a@{NOW}"].until - NOW

    assert last_waits_until(after=0) == PATIENCE
    ask(table, "1", "ab")
    ask(table, "4", "c")
    assert last_waits_until(after=10) == PATIENCE
    table.release(LockRelease(keys=("1:a", "1:ab"), at=NOW))
    assert last_waits_until(after=20) == timedelta(seconds=20) + PATIENCE


def test_a_late_release_spares_the_hold_of_a_revocation() -> None:
    table = LockTable(id="table")
    ask(table, "1", "a")
    ask(table, "1", "a", at=NOW + timedelta(seconds=1))

    table.release(LockRelease(keys=("1:a",), at=NOW))

    assert ask(table, "2", "a") == "waiting"


def test_names_come_from_nested_arguments_and_lists() -> None:
    args: JsonObject = {"id": 7.0, "items": [{"sku": "a"}, {"sku": "b"}], "coupon": None}
    templates = ["order:{args.id}", "sku:{args.items.sku}", "coupon:{args.coupon}"]

    assert lock_names(templates, args, ANONYMOUS) == ("order:7", "sku:a", "sku:b")


class Account(FrozenModel):
    account: str


@pytest.mark.parametrize("template", ["{args.acount}", "{args.account.id}", "{account}", "{}", "{args.account"])
def test_a_template_that_would_lock_nothing_is_rejected(template: str) -> None:
    def close(account: str) -> Account:
        return Account(account=account)

    with pytest.raises(ToolDeclarationError, match="locks has"):
        irreversible(locks=template)(close)
