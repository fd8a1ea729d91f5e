"""The obvious declaration works with the habits of real APIs, and an undo never removes what may be somebody else's."""

import asyncio
import uuid
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import Any

import pytest
from langchain_core.tools import ToolException

from countermand import Call, Countermand, SagaRolledBack, compensable, restorable
from countermand.operations import ResidualAction, ResidualDecision, decide
from countermand.testing import CheckFailed, InjectedFault, check
from countermand.tools.adapters.saga_tool import SagaTool
from tests.integration.tools.restorable.rollbacks import conflicts, rolled_back
from tests.support.own_graphs import GO, Desk
from tests.support.tracker import PROMPT

Fields = dict[str, Any]


def replace_fields(stored: Fields, value: Fields) -> None:
    stored.update(value)
    for name in [name for name in value if value[name] is None]:
        del stored[name]


def merge_patch(stored: Fields, value: Fields) -> None:
    for name, inner in value.items():
        if isinstance(inner, dict):
            merge_patch(stored.setdefault(name, {}), inner)
        else:
            replace_fields(stored, {name: inner})


def its_arguments(call: Call) -> Fields:
    return dict(call.args)


def updating(
    stored: Fields,
    change: Callable[..., object],
    write: Callable[[Fields, Fields], object] = replace_fields,
    **options: Any,
) -> SagaTool:
    declared: Any = {
        "read": lambda _: deepcopy(stored),
        "locks": uuid.uuid4().hex,
        "lands_within": PROMPT,
        "visible_within": PROMPT,
        **options,
    }
    return restorable(write=lambda call: write(stored, call.value), **declared)(change)


@pytest.mark.parametrize("write", [replace_fields, merge_patch])
@pytest.mark.parametrize("before", [{}, {"labels": {"app": "web"}}, {"labels": {"tier": "0"}}])
def test_a_persons_key_in_a_nested_object_stays(
    sagas: Countermand, write: Callable[[Fields, Fields], None], before: Fields
) -> None:
    stored = {"name": "web", **deepcopy(before)}

    def set_tier(tier: str) -> None:
        merge_patch(stored, {"labels": {"tier": tier}})

    tool = updating(stored, set_tier, write, sets=lambda call: {"labels": {"tier": call.args["tier"]}})
    report = rolled_back(sagas, lambda: tool("1"), lambda: merge_patch(stored, {"labels": {"team": "shop"}}))

    assert (report.state, stored["labels"]) == ("compensated", {**before.get("labels", {}), "team": "shop"})


@pytest.mark.parametrize("theirs", [{"tier": "2"}, "none"])
def test_a_nested_conflict_names_its_path(sagas: Countermand, theirs: object) -> None:
    stored: Fields = {"labels": {"tier": "0"}}

    def drop_tier() -> None:
        stored["labels"] = {}

    report = rolled_back(
        sagas, updating(stored, drop_tier, sets=lambda _: {"labels": {}}), lambda: stored.update(labels=theirs)
    )

    assert ([name for name, *_ in conflicts(report)], stored) == (["labels.tier"], {"labels": theirs})


def test_a_wrong_name_in_sets_hides_no_change(sagas: Countermand) -> None:
    stored = {"title": "first"}

    def rename(text: str) -> None:
        stored["title"] = text

    report = rolled_back(sagas, lambda: updating(stored, rename, sets=its_arguments)("ours"))

    assert (report.state, stored["title"]) == ("compensated", "first")


def test_a_field_that_its_provider_sets_is_no_conflict(sagas: Countermand) -> None:
    stored = {"title": "first", "updated_at": "09:00"}

    def rename(title: str) -> None:
        stored.update(title=title, updated_at="09:01")

    tool = updating(stored, rename, sets=its_arguments)
    report = rolled_back(sagas, lambda: tool("ours"), lambda: stored.update(updated_at="09:02"))

    assert (report.state, stored) == ("compensated", {"title": "first", "updated_at": "09:02"})


def test_an_error_after_the_write_is_not_presumed_to_be_a_refusal(sagas: Countermand) -> None:
    stored = {"title": "first"}

    def rename(title: str) -> None:
        stored["title"] = title
        raise ToolException("the notification has failed")

    report = rolled_back(sagas, lambda: updating(stored, rename, sets=its_arguments)("ours"))

    assert (report.state, stored) == ("compensated", {"title": "first"})


@pytest.mark.parametrize("existing", [None, "gold", "basic"])
@pytest.mark.parametrize("kind", ["get or create", "upsert"])
def test_an_object_that_existed_before_its_creation_is_never_deleted(
    sagas: Countermand, existing: str | None, kind: str
) -> None:
    before = {"ada": {"plan": existing}} if existing else {}
    customers = deepcopy(before)

    @restorable(
        read=lambda call: deepcopy(customers.get(call.args["name"])),
        write=lambda call: customers[call.args["name"]].update(call.value),
        sets=lambda call: {"plan": existing if existing and kind != "upsert" else call.args["plan"]},
        delete=lambda call: customers.pop(call.args["name"]),
        locks=uuid.uuid4().hex,
        lands_within=PROMPT,
        visible_within=PROMPT,
    )
    def sign_up(name: str, plan: str) -> None:
        if kind == "upsert" or name not in customers:
            customers[name] = {"plan": plan}

    report = rolled_back(sagas, lambda: sign_up("ada", "gold"))

    assert (report.state, customers) == ("compensated", before)


@pytest.mark.parametrize("kind", ["read", "probe"])
async def test_a_change_that_the_user_makes_after_a_rollback_stays_until_an_operator_decides(
    sagas: Countermand, kind: str
) -> None:
    stored = {"replicas": 2}
    is_reported = False

    def scale(replicas: int) -> None:
        raise TimeoutError(replicas)

    def read(_call: Call) -> Fields:
        nonlocal is_reported
        if is_reported:
            is_reported = False
            stored["replicas"] = 10
        return dict(stored)

    def run() -> str:
        nonlocal is_reported
        with suppress(SagaRolledBack), sagas.transaction() as saga:
            tool(10)
        is_reported = True
        while sagas.report(saga.id).state == "compensating":
            continue
        return saga.id

    options: Any = {"lands_within": timedelta(seconds=3), "visible_within": timedelta(seconds=3), "max_attempts": 1}
    by_probe = compensable(
        undo=lambda _: stored.update(replicas=2),
        probe=lambda call: read(call)["replicas"] == call.args["replicas"],
        **options,
    )
    tool = updating(stored, scale, read=read, sets=its_arguments, **options) if kind == "read" else by_probe(scale)

    saga_id = await asyncio.to_thread(run)
    assert ([each.status for each in (await sagas.areport(saga_id)).residuals], stored["replicas"]) == (
        ["in_doubt"],
        10,
    )

    await decide(await sagas.client(), saga_id, ResidualDecision(step_no=1, choice=ResidualAction.OVERWRITE, by="ada"))
    assert stored["replicas"] == 2


@pytest.mark.parametrize("flaw", ["counter", "does not show"])
def test_check_finds_a_counter_and_a_lagging_read(flaw: str) -> None:
    stored = {"likes": 0}
    reads = count(1)

    def like() -> None:
        stored["likes"] += 1

    def read(_call: Call) -> Fields:
        return {"likes": 0} if flaw != "counter" and next(reads) == 2 else dict(stored)

    tool = updating(stored, like, read=read, sets=lambda _: {"likes": 1})
    own = Countermand(tool, name=uuid.uuid4().hex)

    def run() -> None:
        with own.transaction():
            tool()

    with pytest.raises(CheckFailed, match=flaw):
        check(own, run, state=lambda: stored, faults=[InjectedFault.OTHER_CUSTOMERS])


def test_a_value_that_was_never_read_is_not_shown_as_the_calls(sagas: Countermand) -> None:
    stored = {"title": "first"}

    def rename(title: str) -> None:
        stored["title"] = title.upper()
        raise ValueError("the response is malformed")

    with pytest.raises((ValueError, SagaRolledBack)), sagas.transaction() as saga:
        updating(stored, rename, sets=its_arguments)("ours")

    (residual,) = sagas.report(saga.id).residuals
    assert residual.conflict is not None
    assert [(each.ours, each.current) for each in residual.conflict.differences] == [("<not known>", "OURS")]


@pytest.mark.parametrize(("meanwhile", "title"), [({}, "first"), ({"title": "theirs"}, "theirs")])
def test_a_late_read_does_not_take_a_persons_edit_for_the_calls(
    sagas: Countermand, meanwhile: Fields, title: str
) -> None:
    stored = {"title": "first"}
    outages: list[Exception] = []

    def read(_call: Call) -> Fields:
        if outages:
            stored.update(meanwhile)
            raise outages.pop()
        return dict(stored)

    def rename(title: str) -> None:
        stored["title"] = title
        outages.append(ConnectionError())

    rolled_back(sagas, lambda: updating(stored, rename, read=read, sets=its_arguments)("ours"))

    assert stored["title"] == title


def test_a_failed_job_is_data_and_no_failed_read(sagas: Countermand) -> None:
    @dataclass
    class Job:
        status: str

    stored = {"status": "failed"}

    def requeue() -> None:
        stored["status"] = "queued"

    with sagas.transaction():
        updating(stored, requeue, read=lambda _: Job(**stored), sets=lambda _: {"status": "queued"})()

    assert stored == {"status": "queued"}


def test_a_customer_is_not_told_that_a_changed_value_is_still_in_effect(sagas: Countermand) -> None:
    stored = {"state": "draft"}

    def confirm() -> None:
        stored["state"] = "confirmed"

    def cancelled_by_staff(_state: object, _report: object) -> bool:
        stored["state"] = "cancelled"
        return False

    agent = Desk().agent("confirm:", tools=[updating(stored, confirm, sets=lambda _: {"state": "confirmed"})])
    notice = sagas.wrap(agent, check=cancelled_by_staff, on_rollback="return").invoke(GO)["messages"][-1]

    assert "May or may not be in effect: confirm." in notice.text
