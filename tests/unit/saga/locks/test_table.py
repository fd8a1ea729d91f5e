"""The lock table under random schedules, and the names of locks."""

from collections.abc import Generator
from datetime import UTC, datetime, timedelta
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from countermand import FrozenModel, irreversible
from countermand.saga.locks.messages import LockRelease, LockRequest
from countermand.saga.locks.table import LockTable
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import lock_names
from countermand.saga.model.types import ANONYMOUS, JsonObject
from tests.support.sagas.locks import database_in_memory

NOW = datetime(2030, 1, 1, tzinfo=UTC)
TIMEOUT = timedelta(seconds=30)


@pytest.fixture
def table() -> Generator[LockTable]:
    with database_in_memory().begin() as connection:
        yield LockTable(connection, "default")


def request_of(owner: str, names: str, at: datetime = NOW) -> LockRequest:
    step = f"{owner}:{names}"
    steps = {step: tuple(names)}
    return LockRequest(
        id=f"{step}@{at}",
        owner=owner,
        workflow_id=owner,
        user="",
        steps=steps,
        at=at,
        timeout=TIMEOUT,
        hidden_for=TIMEOUT,
    )


def ask(table: LockTable, owner: str, names: str, *, at: datetime = NOW) -> str:
    return table.request(request_of(owner, names, at), at)[0].state


def release(table: LockTable, *steps: str, at: datetime = NOW) -> list[str]:
    return [waiter.workflow for waiter in table.release(LockRelease(keys=steps, at=at))]


def test_the_wait_in_its_own_process_counts_towards_the_timeout_of_a_request(table: LockTable) -> None:
    ask(table, "1", "a")
    late = request_of("2", "a", NOW + TIMEOUT).model_copy(update={"waited": TIMEOUT})

    response = table.request(late, late.at).response

    assert (response.state, response.left) == ("waiting", timedelta())


def waits_for_itself(states: dict[tuple[str, str], str]) -> bool:
    """Whether some sagas each want a lock that another of them holds."""
    holders = {name: owner for (owner, names), state in states.items() if state == "granted" for name in names}
    waits = {(owner, holders[name]) for owner, names in states for name in names if holders.get(name, owner) != owner}
    for _ in states:
        waits = {(waiter, holder) for waiter, holder in waits if holder in dict(waits)}
    return bool(waits)


@given(
    st.lists(st.tuples(st.sampled_from("1234"), st.sampled_from(["a", "b", "c", "ab", "bc"])), min_size=8, max_size=20)
)
def test_no_lock_has_two_owners_and_every_saga_ends(table: LockTable, steps: list[tuple[str, str]]) -> None:
    """A step that occurs again is released. Only a saga that gets a signal repeats its requests."""
    states: dict[tuple[str, str], str] = {}

    def send(step: tuple[str, str]) -> None:
        response, _, woken = table.request(request_of(*step), NOW)
        if response.state == "deadlocked":
            assert waits_for_itself({**states, step: "waiting"})
            return
        states[step] = response.state
        wake([waiter.workflow for waiter in woken])

    def wake(woken: list[str]) -> None:
        states.update({other: ask(table, *other) for other in states if other[0] in woken})

    def toggle(step: tuple[str, str]) -> None:
        if states.pop(step, None):
            wake(release(table, ":".join(step)))
        else:
            send(step)
        holds = [step for step, state in states.items() if state == "granted"]
        for (owner, names), (other_owner, other_names) in combinations(holds, 2):
            assert owner == other_owner or set(names).isdisjoint(other_names)

    for step in steps:
        toggle(step)
    while states:
        waiting = {owner for (owner, _), state in states.items() if state != "granted"}
        can_end = [step for step in states if step[0] not in waiting]
        assert can_end
        toggle(can_end[0])


def test_a_saga_overtakes_only_those_that_wait_for_it(table: LockTable) -> None:
    requests = [("1", "a"), ("2", "ab"), ("3", "b"), ("4", "d"), ("4", "b"), ("1", "ac"), ("1", "b")]

    states = [ask(table, *request) for request in requests]

    assert states == ["granted", "waiting", "waiting", "granted", "waiting", "granted", "granted"]
    assert release(table, "1:a", "1:ac") == ["2"]
    assert ask(table, "2", "ab") == "waiting"
    assert release(table, "1:b") == ["2"]
    assert [ask(table, "3", "b"), ask(table, "2", "ab")] == ["waiting", "granted"]


def test_a_saga_that_overtakes_stays_behind_the_holder_and_its_other_waiters(table: LockTable) -> None:
    for request in [("1", "a"), ("4", "b"), ("3", "b"), ("2", "ab")]:
        ask(table, *request)

    assert ask(table, "1", "b") == "waiting"
    assert [release(table, step) for step in ("4:b", "3:b", "1:b")] == [["3"], ["1"], ["2"]]


def test_no_saga_overtakes_a_holder_that_waits_for_it(table: LockTable) -> None:
    states = [ask(table, *request) for request in [("1", "a"), ("2", "b"), ("2", "ab"), ("1", "b")]]

    assert states == ["granted", "granted", "waiting", "deadlocked"]


def test_a_wait_for_a_free_lock_is_no_deadlock(table: LockTable) -> None:
    for request in [("1", "a"), ("2", "ab"), ("3", "c"), ("3", "b")]:
        ask(table, *request)

    response, _, woken = table.request(request_of("1", "c"), NOW)

    assert (response.state, [waiter.workflow for waiter in woken]) == ("waiting", ["3"])
    assert ask(table, "3", "b") == "granted"
    assert release(table, "3:b", "3:c") == ["1", "2"]
    assert [ask(table, "2", "ab"), ask(table, "1", "c")] == ["waiting", "granted"]


def test_only_a_new_holder_of_its_lock_extends_a_wait(table: LockTable) -> None:
    for owner in "123":
        ask(table, owner, "a")
    later = NOW + timedelta(seconds=20)

    ask(table, "1", "ab", at=later)
    ask(table, "4", "c", at=later)
    assert table.request(request_of("3", "a"), later)[0].left == timedelta(seconds=10)
    assert release(table, "1:a", "1:ab", at=later) == ["2"]
    assert table.request(request_of("3", "a"), later)[0].left == TIMEOUT


def test_a_late_release_spares_the_hold_of_a_revocation(table: LockTable) -> None:
    ask(table, "1", "a")
    ask(table, "1", "a", at=NOW + timedelta(seconds=1))

    release(table, "1:a")

    assert ask(table, "2", "a") == "waiting"


def test_a_waiter_that_was_granted_meanwhile_is_not_dropped(table: LockTable) -> None:
    ask(table, "1", "a")
    ask(table, "2", "a")
    release(table, "1:a")
    _, (seen_as_waiter,), _ = table.request(request_of("3", "a"), NOW)
    ask(table, "2", "a")

    table.drop(seen_as_waiter, NOW)

    assert ask(table, "3", "a") == "waiting"


def test_the_effect_of_a_holder_that_never_released_may_be_hidden(table: LockTable) -> None:
    table.request(request_of("1", "a"), NOW)
    _, (holder,), _ = table.request(request_of("2", "a"), NOW)

    table.drop(holder, NOW)

    assert table.request(request_of("2", "a"), NOW)[0].hidden_until == NOW + TIMEOUT


def test_namespaces_that_share_a_database_share_no_lock(table: LockTable) -> None:
    ask(table, "1", "a")

    assert ask(LockTable(table.connection, "staging"), "2", "a") == "granted"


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
