# ruff: noqa: ARG001, ARG002 - these parameters are part of a declaration
"""A tool's code may call declared reads, and its undo any declared tool. No other inner call is made."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.tools import ToolException

from countermand import (
    Countermand,
    Limit,
    Limits,
    Policy,
    SagaReport,
    SagaRolledBack,
    StepContext,
    ToolRefused,
    ToolUnavailable,
    UndoResult,
    compensable,
    irreversible,
    read_only,
)
from countermand.saga.model.errors import ToolDeclarationError, ToolError
from countermand.testing import ScriptedModel
from tests.support.audit.audited_sagas import in_the_log


@dataclass
class Diary:
    """A provider that takes keys."""

    slots: dict[str, str] = field(default_factory=dict[str, str])
    requests: list[str] = field(default_factory=list[str])

    def book(self, slot: str, idempotency_key: str) -> str:
        self.requests.append(slot)
        if slot == "taken":
            return "Taken."
        self.slots[idempotency_key] = slot
        return "Booked."

    def clear(self, call: StepContext) -> UndoResult:
        had_slots = bool(self.slots)
        self.slots.clear()
        return UndoResult(effective=had_slots)

    def inner(self, **options: Any) -> Callable[[str], object]:
        return compensable(
            undo=lambda _: self.requests.append("inner undo"),
            refusals=[lambda call: call.result == "Taken."],
            **options,
        )(self.book)

    def look(self, **options: Any) -> Callable[[str], object]:
        """A read that has the name of the booking, and its record of requests."""

        def book(slot: str) -> None:
            self.requests.append(slot)

        return read_only(**options)(book)

    def outer(self, code: Callable[[], object]) -> Any:
        @compensable(undo=lambda call: self.clear(call.step), undo_by="key", price="free")
        def move(idempotency_key: str) -> None:
            code()

        return move


def in_block(sagas: Countermand, *calls: Callable[[], object], policy: Policy | None = None) -> SagaReport:
    try:
        with sagas.transaction(policy=policy) as saga:
            for call in calls:
                call()
    except SagaRolledBack as rolled_back:
        return rolled_back.report
    assert saga.report is not None
    return saga.report


def verdicts(sagas: Countermand, report: SagaReport) -> list[tuple[str, str]]:
    entries = asyncio.run(in_the_log(sagas.settings.state_folder, report.id))
    return [(entry.verdict, entry.rule) for entry in entries if entry.kind == "verdict" and entry.tool == "book"]


@pytest.mark.parametrize("is_handled", [False, True])
@pytest.mark.parametrize("options", [{}, {"approval": "always"}, {"locks": "slot:{args.slot}"}])
def test_an_inner_effect_fails_the_run_before_it_is_made(
    sagas: Countermand, options: dict[str, object], is_handled: bool
) -> None:
    diary = Diary()
    book = diary.inner(**options)

    def code() -> None:
        diary.book("own", "own key")
        with suppress(*[ToolDeclarationError] * is_handled):
            book("9")

    report = in_block(sagas, diary.outer(code))

    assert (diary.requests, diary.slots, report.state) == (["own"], {}, "compensated")
    assert "'move' calls the declared tool 'book', which has an effect" in str(report.cause)
    assert "book.func(...)" in str(report.cause)
    assert verdicts(sagas, report) == [("refused", "nested.effect")]


async def test_an_inner_effect_fails_an_async_graph(sagas: Countermand) -> None:
    diary = Diary()
    book = diary.inner()
    agent: Any = sagas.wrap(create_agent(ScriptedModel.calling("move", {}), [diary.outer(lambda: book("9"))]))

    with pytest.raises(SagaRolledBack, match="which has an effect"):
        await agent.ainvoke({"messages": ["Move it."]})

    assert diary.requests == []


def test_a_queued_call_makes_no_inner_effect(sagas: Countermand) -> None:
    diary = Diary()
    book = diary.inner()

    @irreversible(outbox=True, approval="never")
    def confirm() -> None:
        book("9")

    report = in_block(sagas, confirm)

    assert (diary.requests, verdicts(sagas, report)) == ([], [("refused", "nested.effect")])


def test_a_tool_may_call_the_function_of_another_with_its_own_key(sagas: Countermand) -> None:
    diary = Diary()
    book: Any = diary.inner()

    @compensable(undo=lambda call: diary.clear(call.step), undo_by="key")
    def move(idempotency_key: str) -> None:
        book.func("10" if diary.requests else "9", idempotency_key=idempotency_key)
        if len(diary.requests) == 1:
            raise ToolUnavailable("the response was lost")

    report = in_block(sagas, move)

    assert (diary.requests, len(diary.slots), report.state) == (["9", "10"], 1, "committed")


@pytest.mark.parametrize(("policy", "read"), [(Policy(), ["9"]), (Policy(tools=("confirm",)), [])])
def test_the_policy_reaches_a_worker(sagas: Countermand, policy: Policy, read: list[str]) -> None:
    diary = Diary()
    look = diary.look()

    @irreversible(outbox=True, approval="never")
    def confirm() -> None:
        look("9")

    report = in_block(sagas, confirm, policy=policy)

    assert diary.requests == read
    assert verdicts(sagas, report) == ([] if read else [("refused", "nested.allowlist")])


def test_an_effect_before_an_invalid_inner_read_is_undone(sagas: Countermand) -> None:
    diary = Diary()
    look: Any = diary.look()

    def code() -> None:
        diary.book("9", "own key")
        look(["no text"])

    with suppress(ToolError):
        in_block(sagas, diary.outer(code))

    assert (diary.requests, diary.slots) == (["9"], {})


def failing_read(error: Exception) -> Any:
    @read_only(max_attempts=1)
    def find_order() -> None:
        raise error

    return find_order


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (ToolException, {}),
        (ToolRefused, {}),
        (ToolException, {"refusals": [ToolException]}),
        (LookupError, {"refusals": [LookupError]}),
        (LookupError, {"classify": lambda _: "busy"}),
    ],
)
async def test_the_error_of_an_inner_read_is_no_refusal_of_the_outer_call(
    sagas: Countermand, kind: type[Exception], options: dict[str, Any], is_async: bool
) -> None:
    orders: list[str] = []
    find_order = failing_read(kind("no such order"))

    def place() -> None:
        orders.append("lamp")
        find_order()

    async def aplace() -> None:
        orders.append("lamp")
        await find_order.ainvoke({})

    declare = compensable(undo=lambda _: orders.pop() and None, probe=lambda _: bool(orders), **options)
    tool: Any = declare(aplace if is_async else place)
    agent: Any = sagas.wrap(create_agent(ScriptedModel.calling(tool.name, {}), [tool]))

    result = await agent.ainvoke({"messages": ["Order a lamp."]})

    assert (result.report.state, orders) == ("compensated", [])


@pytest.mark.parametrize(("kind", "state"), [(ToolRefused, "compensated"), (ToolException, "needs_attention")])
def test_a_tool_refuses_after_a_failed_read_only_in_its_own_name(
    sagas: Countermand, kind: type[Exception], state: str
) -> None:
    find_order = failing_read(ToolRefused("no such order"))

    @compensable(undo=lambda _: None)
    def amend() -> None:
        try:
            find_order()
        except ToolRefused as error:
            raise kind("it can't be amended") from error

    assert in_block(sagas, amend).state == state


def test_a_failed_read_does_not_hide_the_effect_of_a_queued_call(sagas: Countermand) -> None:
    find_order = failing_read(ToolRefused("no such order"))
    mails: list[str] = []

    @irreversible(outbox=True, approval="never")
    def confirm() -> None:
        mails.append("confirmed")
        find_order()

    report = in_block(sagas, confirm)

    assert (mails, report.steps[0].outcome) == (["confirmed"], "unknown")


@pytest.mark.parametrize("is_handled", [False, True])
@pytest.mark.parametrize(
    ("rule", "options", "policy"),
    [
        ("allowlist", {}, Policy(tools=("move",))),
        ("approval", {"approval": "always"}, None),
        ("approval", {}, Policy(approvals={"book": "above 5"})),
        ("policy", {}, Policy(limits=Limits(tools={"book": Limit(count=0)}))),
        ("ownership", {"ids": {"slot": "slot"}}, None),
    ],
)
def test_a_read_that_needs_a_step_fails_the_run_at_once(
    sagas: Countermand, rule: str, options: dict[str, object], policy: Policy | None, is_handled: bool
) -> None:
    diary = Diary()
    look = diary.look(**options)

    def code() -> None:
        diary.book("own", "own key")
        with suppress(*[ToolDeclarationError] * is_handled):
            look("9")

    report = in_block(sagas, diary.outer(code), policy=policy)

    assert (diary.requests, diary.slots, report.state) == (["own"], {}, "compensated")
    assert report.cause is not None
    assert f"'move' calls the declared tool 'book', whose rule {rule!r}" in report.cause.message
    assert verdicts(sagas, report) == [("refused", f"nested.{rule}")]


@pytest.mark.parametrize("is_read_before", [False, True])
@pytest.mark.parametrize(("trust", "requests"), [({}, 0), ({"trusted_output": True}, 1)])
def test_only_a_trusted_read_chooses_a_sensitive_inner_value(sagas, is_read_before, trust, requests):
    diary = Diary()
    book = diary.look(sensitive=("slot",))

    @read_only(**trust)
    def read_mail() -> str:
        return "9"

    @compensable(undo=lambda call: diary.clear(call.step), undo_by="key")
    def move(idempotency_key: str) -> None:
        book("9" if is_read_before else read_mail())

    in_block(sagas, *[read_mail] * is_read_before, move)

    assert len(diary.requests) == requests


def test_no_undo_covers_an_irreversible_call(sagas: Countermand) -> None:
    diary = Diary()
    book = irreversible(approval="never", refusals=())(diary.book)

    with pytest.raises(SagaRolledBack, match="which has an effect") as rolled_back, sagas.transaction():
        diary.outer(lambda: book("9"))()

    assert (diary.requests, rolled_back.value.report.state) == ([], "compensated")
    assert isinstance(rolled_back.value.__cause__, ToolDeclarationError)


def test_a_block_within_a_tool_makes_no_step(sagas: Countermand) -> None:
    diary = Diary()
    book = diary.inner()

    def code() -> None:
        with sagas.transaction():
            book("9")

    report = in_block(sagas, diary.outer(code))

    assert (diary.requests, verdicts(sagas, report)) == ([], [("refused", "nested.step")])


@pytest.mark.parametrize("is_step", [False, True])
def test_the_effect_within_a_read_is_a_step_or_is_not_made(sagas: Countermand, is_step: bool) -> None:
    diary = Diary()
    book = diary.inner()

    @read_only
    def look() -> None:
        book("9")

    with suppress(ToolDeclarationError):
        in_block(sagas, look, lambda: 1 / 0, policy=Policy(approvals={"look": "never"} if is_step else {}))

    assert diary.requests == ([] if is_step else ["9", "inner undo"])


def test_each_inner_call_of_an_undo_has_its_own_key_in_every_attempt(sagas: Countermand) -> None:
    keys: list[str] = []

    @compensable(undo=lambda _: None)
    def restock(items: dict[str, int], idempotency_key: str) -> None:
        keys.append(idempotency_key)

    def restock_twice(_call: object) -> None:
        # The order of a dict is no part of a key.
        items = dict.fromkeys("ba" if keys else "ab", 1)
        restock(items)
        restock(items)
        if len(keys) == 2:
            raise ToolUnavailable("the response was lost")

    @compensable(undo=restock_twice)
    def sell() -> None: ...

    report = in_block(sagas, sell, lambda: 1 / 0)

    assert (report.state, keys[2:], len({*keys})) == ("compensated", keys[:2], 2)
