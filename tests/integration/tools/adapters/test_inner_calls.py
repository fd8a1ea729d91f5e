# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
# ruff: noqa: ARG001, ARG002 - these parameters are part of a declaration
"""A declared tool that another one calls is part of that one's step, in a block, in a graph and on a worker."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest
from langchain.agents import create_agent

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
from countermand.saga.model.errors import ToolDeclarationError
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


def test_only_the_outer_undo_runs(sagas: Countermand) -> None:
    diary = Diary()
    book = diary.inner()

    report = in_block(sagas, diary.outer(lambda: book("9")), lambda: 1 / 0)

    assert (diary.slots, diary.requests, report.state, len(report.steps)) == ({}, ["9"], "compensated", 1)


@pytest.mark.real_temporal
async def test_each_inner_call_has_its_own_key_in_every_attempt_of_a_graph(sagas: Countermand) -> None:
    diary = Diary()
    book = diary.inner()

    def book_twice() -> None:
        book("9")
        book("9")
        if len(diary.requests) == 2:
            raise ToolUnavailable("the response was lost")

    agent: Any = sagas.wrap(create_agent(ScriptedModel.calling("move", {}), [diary.outer(book_twice)]))
    report = sagas.report(await agent.ainvoke({"messages": ["Move it."]}))

    assert (len(diary.slots), len(diary.requests)) == (2, 4)
    assert report is not None
    assert await asyncio.to_thread(verdicts, sagas, report) == [("allowed", "nested")] * 4


@pytest.mark.parametrize(("policy", "booked"), [(Policy(), ["9"]), (Policy(tools=("confirm",)), [])])
def test_the_policy_reaches_a_worker(sagas: Countermand, policy: Policy, booked: list[str]) -> None:
    diary = Diary()
    book = diary.inner()

    @irreversible(outbox=True, approval="never")
    def confirm() -> None:
        book("9")

    report = in_block(sagas, confirm, policy=policy)

    assert diary.requests == booked
    assert verdicts(sagas, report) == [("allowed", "nested") if booked else ("refused", "nested.allowlist")]


@pytest.mark.parametrize(("effect_by", "refusal_by"), [("inner", "inner"), ("inner", "outer"), ("outer", "inner")])
def test_a_refusal_after_an_effect_is_undone(sagas: Countermand, effect_by: str, refusal_by: str) -> None:
    diary = Diary()
    book = diary.inner()

    def code() -> None:
        _ = book("9") if effect_by == "inner" else diary.book("9", "own key")
        if refusal_by == "outer":
            raise ToolRefused("no second slot")
        book("taken")

    with suppress(ToolRefused):
        in_block(sagas, diary.outer(code))

    assert (diary.requests[0], diary.slots) == ("9", {})


@pytest.mark.parametrize("is_handled", [False, True])
@pytest.mark.parametrize(
    ("rule", "options", "policy"),
    [
        ("allowlist", {}, Policy(tools=("move",))),
        ("approval", {"approval": "always"}, None),
        ("approval", {}, Policy(approvals={"book": "above 5"})),
        ("policy", {}, Policy(limits=Limits(tools={"book": Limit(count=0)}))),
        ("price", {}, Policy(limits=Limits(saga=Limit(count=0)))),
        ("ownership", {"ids": {"slot": "slot"}}, None),
        ("locks", {"locks": "slot:{args.slot}"}, None),
        ("once_per", {"once_per": "{args.slot}"}, None),
        ("provider", {"provider": "diary"}, None),
    ],
)
def test_a_rule_that_needs_a_step_fails_the_run_at_once(
    sagas: Countermand, rule: str, options: dict[str, object], policy: Policy | None, is_handled: bool
) -> None:
    diary = Diary()
    book = diary.inner(**options)

    def code() -> None:
        diary.book("own", "own key")
        with suppress(*[ToolDeclarationError] * is_handled):
            book("9")

    report = in_block(sagas, diary.outer(code), policy=policy)

    assert (diary.requests, diary.slots, report.state) == (["own"], {}, "compensated")
    assert report.cause is not None
    assert f"'move' calls the declared tool 'book', whose rule {rule!r}" in report.cause.message
    assert verdicts(sagas, report) == [("refused", f"nested.{rule}")]


@pytest.mark.parametrize("is_read_before", [False, True])
def test_untrusted_text_chooses_no_inner_effect(sagas: Countermand, is_read_before: bool) -> None:
    diary = Diary()
    book = diary.inner()

    @read_only(trusted_output=False)
    def read_mail() -> str:
        return "9"

    @compensable(undo=lambda call: diary.clear(call.step), undo_by="key", sensitive=("who",))
    def move(who: str, idempotency_key: str) -> None:
        book("9" if is_read_before else read_mail())

    @read_only(trusted_output=True)
    def find_user() -> str:
        return "ada@example.com"

    reads = [find_user, read_mail] if is_read_before else []
    report = in_block(sagas, *reads, lambda: move("ada@example.com"))

    assert (diary.requests, verdicts(sagas, report)) == ([], [("refused", "nested.taint")])


@pytest.mark.parametrize("is_read_before", [False, True])
@pytest.mark.parametrize(("trust", "requests"), [({}, 0), ({"trusted_output": True}, 1)])
def test_only_a_trusted_read_chooses_a_sensitive_inner_value(sagas, is_read_before, trust, requests):
    diary = Diary()
    book = diary.inner(sensitive=("slot",))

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

    with pytest.raises(SagaRolledBack, match="rule 'irreversible'") as rolled_back, sagas.transaction():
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


@pytest.mark.parametrize(
    ("undo_by", "state", "left"),
    [("key", "compensating", []), ("fenced_key", "compensated", []), (None, "needs_attention", ["9"])],
)
def test_a_resend_does_not_make_an_inner_call_with_other_arguments(
    sagas: Countermand, undo_by: str | None, state: str, left: list[str]
) -> None:
    diary = Diary()
    book = diary.inner()

    options: dict[str, Any] = {"undo_by": undo_by} if undo_by else {}

    @compensable(undo=lambda call: diary.clear(call.step), **options)
    def move(idempotency_key: str) -> None:
        book("10" if diary.requests else "9")
        if len(diary.requests) == 1:
            raise ToolUnavailable("the response was lost")

    report = in_block(sagas, move)

    assert (diary.requests, [*diary.slots.values()], report.state) == (["9"], left, state)
    assert "other arguments" in str(report.cause)


def test_a_resend_may_repeat_its_inner_calls_in_any_order_and_then_make_more(sagas: Countermand) -> None:
    diary = Diary()
    book = diary.inner()
    attempts = [["9", "10"], ["10"], ["10", "9", "11"]]

    def code() -> None:
        for slot in attempts.pop(0):
            book(slot)
        if attempts:
            raise ToolUnavailable("the response was lost")

    report = in_block(sagas, diary.outer(code))

    assert ([*diary.slots.values()], report.state) == (["9", "10", "11"], "committed")


def test_the_order_of_a_dict_does_not_change_an_inner_key(sagas: Countermand) -> None:
    keys: list[str] = []

    @compensable(undo=lambda _: None)
    def order(items: dict[str, int], idempotency_key: str) -> None:
        keys.append(idempotency_key)
        if len(keys) == 1:
            raise TimeoutError

    in_block(sagas, Diary().outer(lambda: order(dict.fromkeys("ba" if keys else "ab", 1))))

    assert keys == [keys[0]] * 2
