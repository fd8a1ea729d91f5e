"""Which later call settles a refusal."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest
from langchain_core.tools import StructuredTool, ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, RetryPolicy, interrupt

from countermand import Countermand, SagaRolledBack, ToolRefused, compensable, irreversible
from countermand.tools import ToolDeclarationError
from tests.support.own_graphs import GO, THREAD, Desk, chain


@pytest.mark.real_temporal
@pytest.mark.parametrize("items", ["flight car hotel", "flight hotel car"])
def test_the_next_item_of_an_order_is_no_alternative(sagas: Countermand, items: str) -> None:
    desk = Desk(alternatives=[])
    with pytest.raises(SagaRolledBack, match="no cars left"):
        sagas.wrap(desk.agent(*(f"book:{item}" for item in items.split()))).invoke(GO)

    assert (desk.made, desk.booked) == (["flight", "hotel"], [])


@pytest.mark.parametrize(
    ("calls", "alternatives", "booked"),
    [
        ("Rome:car Rome:van", [], []),
        ("Rome:car Rome:van", ["what"], ["van"]),
        ("Rome:car Oslo:bike Rome:van", ["what"], ["bike", "van"]),
        ("Rome:bike Rome:car Rome:van", [], []),
        ("Rome:bike Rome:car Rome:van", ["what"], ["bike", "van"]),
        ("Rome:car Oslo:van", ["what"], []),
    ],
)
def test_only_a_declared_alternative_replaces_a_refused_call(
    sagas: Countermand, desk: Desk, calls: str, alternatives: list[str], booked: list[str]
) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), alternatives=alternatives, refusals=(ToolRefused,))
    def rent(city: str, what: str) -> object:
        return {**desk.reserve(what), "city": city}

    with suppress(SagaRolledBack), sagas.transaction():
        for call in calls.split():
            with suppress(ToolException):
                rent(*call.split(":"))

    assert desk.booked == booked


@pytest.mark.parametrize(
    ("script", "booked"),
    [
        (["book:", "book:seat"], ["seat"]),
        (["book:", "book:", "book:seat"], ["seat"]),
        (["book: book:", "book:seat"], []),
        (["book: book:", "book:seat book:room"], ["room", "seat"]),
    ],
)
def test_each_call_with_invalid_arguments_needs_a_valid_one(
    sagas: Countermand, desk: Desk, script: list[str], booked: list[str]
) -> None:
    with suppress(SagaRolledBack):
        sagas.wrap(desk.agent(*script)).invoke(GO)

    assert desk.booked == booked


@pytest.mark.parametrize(
    ("script", "advice"),
    [
        (["book:room", "book:car", "book:van"], "declare alternatives=['what']"),
        (["book:van", "book:car"], 'rollback="on_error"'),
    ],
)
def test_only_the_developer_reads_which_declaration_would_let_the_run_pass(
    sagas: Countermand, script: list[str], advice: str
) -> None:
    desk = Desk(alternatives=[])
    with pytest.raises(SagaRolledBack) as raised:
        sagas.wrap(desk.agent(*script)).invoke(GO)

    for_customer = raised.value.report.for_customer().cause
    assert advice in str(raised.value)
    assert for_customer is not None
    assert for_customer.explanation == "book: no cars left"
    assert advice not in raised.value.state["messages"][-1].text


@pytest.mark.parametrize(("alternatives", "warns"), [([], True), (["what"], False)])
def test_a_commit_warns_only_of_a_refusal_that_nothing_has_replaced(
    sagas: Countermand, caplog: pytest.LogCaptureFixture, alternatives: list[str], *, warns: bool
) -> None:
    desk = Desk(alternatives=alternatives)
    with sagas.transaction(rollback="on_error") as saga:
        sagas.wrap(desk.agent("book:car", "book:bike")).invoke(GO)

    (refusal,) = saga.refusals
    assert desk.booked == ["bike"]
    assert "no cars left" in refusal
    assert (f"saga {saga.id} committed without a call that was refused: {refusal}" in caplog.messages) == warns


def test_alternatives_name_arguments(desk: Desk) -> None:
    with pytest.raises(ToolDeclarationError, match=r"'item'.*what"):
        compensable(undo=lambda call: desk.cancel(call.result), alternatives=["item"], refusals=(ToolRefused,))(
            desk.reserve
        )


@pytest.mark.parametrize(("last", "booked"), [("room", ["room", "seat"]), ("car", [])])
def test_an_inner_agent_or_block_excuses_only_its_own_refusals(
    sagas: Countermand, desk: Desk, last: str, booked: list[str]
) -> None:
    with suppress(SagaRolledBack), sagas.transaction():
        sagas.wrap(desk.agent("book:seat book:car"), rollback="on_error").invoke(GO)
        with sagas.transaction(rollback="on_error"):
            sagas.wrap(desk.agent("book:car")).invoke(GO)
        sagas.wrap(desk.agent(f"book:{last}")).invoke(GO)

    assert desk.booked == booked


class Declined(Exception):
    """The provider's own refusal."""


@dataclass
class Bank:
    """It declines each of the ``declines`` once."""

    declines: list[str]
    paid: list[str] = field(default_factory=list[str])

    def pay(self, card: str) -> str:
        if card in self.declines:
            self.declines.remove(card)
            raise Declined(card)
        self.paid.append(card)
        return card

    def tool(self, *, is_reversible: bool, name: str = "pay", **options: Any) -> Any:
        tool = StructuredTool.from_function(self.pay, name=name, description="Pay.")
        if is_reversible:
            return compensable(undo=lambda call: self.paid.remove(call.result), refusals=(Declined,), **options)(tool)
        return irreversible(approval="never", refusals=(Declined,), **options)(tool)


def run_twice(sagas: Countermand, work: Callable[[], None], *later: Any, again: str, **options: Any) -> str:
    """Run a node that does some work, and then fails once or pauses. Returns the state of its saga."""
    failures = [ConnectionError()]

    def node(_state: object) -> None:
        work()
        if again == "resume":
            interrupt("A receipt?")
        elif failures:
            raise failures.pop()

    graph = chain(
        node, *later, checkpointer=InMemorySaver(), retry_policy=RetryPolicy(initial_interval=0, jitter=False)
    )
    agent = sagas.wrap(graph, on_rollback="return", on_interrupt="hold", **options)
    output = agent.invoke(GO, THREAD)
    if again == "resume":
        output = agent.invoke(Command(resume="yes"), THREAD)
    report = sagas.report(output)
    assert report
    return report.state


@pytest.mark.parametrize("again", ["retry", "resume"])
@pytest.mark.parametrize("declines", [["A"], ["A", "A"]], ids=["A would pay now", "A is still declined"])
@pytest.mark.parametrize("rollback", ["on_refusal", "on_error", "on_request"])
@pytest.mark.parametrize("is_reversible", [True, False])
def test_a_node_that_runs_again_never_leaves_a_payment_and_its_fallback(
    sagas: Countermand, again: str, declines: list[str], rollback: str, *, is_reversible: bool
) -> None:
    bank = Bank([*declines])
    pay = bank.tool(is_reversible=is_reversible, alternatives=["card"])
    may_try_again = is_reversible and rollback != "on_request"
    caught = Declined if may_try_again or again == "retry" else (Declined, ToolRefused)

    def work() -> None:
        try:
            pay.invoke({"card": "A"})
        except caught:
            pay.invoke({"card": "B"})

    state = run_twice(sagas, work, again=again, rollback=rollback)

    has_paid_twice = may_try_again and declines == ["A"]
    assert (state, bank.paid) == (("compensated", []) if has_paid_twice else ("committed", ["B"]))


@pytest.mark.parametrize("is_optional", [True, False])
def test_a_fallback_to_another_tool_is_not_doubled_either(sagas: Countermand, *, is_optional: bool) -> None:
    bank = Bank(["A"])
    by_card = bank.tool(is_reversible=False, optional=is_optional)
    by_invoice = bank.tool(is_reversible=True, name="invoice")

    def work() -> None:
        try:
            by_card.invoke({"card": "A"})
        except Declined:
            by_invoice.invoke({"card": "account"})

    state = run_twice(sagas, work, again="retry")

    assert (state, bank.paid) == (("committed", ["account"]) if is_optional else ("compensated", []))


def test_no_irreversible_call_follows_a_payment_and_its_fallback(sagas: Countermand) -> None:
    bank = Bank(["A"])
    pay = bank.tool(is_reversible=True, alternatives=["card"])
    by_wire = bank.tool(is_reversible=False, name="wire")

    def work() -> None:
        try:
            pay.invoke({"card": "A"})
        except Declined:
            pay.invoke({"card": "B"})

    def pay_carrier(_state: object) -> None:
        with suppress(ToolRefused):
            by_wire.invoke({"card": "carrier"})

    assert (run_twice(sagas, work, pay_carrier, again="retry", rollback="on_error"), bank.paid) == ("compensated", [])


def test_an_effect_of_another_tool_holds_no_irreversible_call_up(sagas: Countermand, desk: Desk) -> None:
    bank = Bank(["A"])
    pay = bank.tool(is_reversible=True)
    by_wire = bank.tool(is_reversible=False, name="wire")

    def work() -> None:
        with suppress(Declined):
            pay.invoke({"card": "A"})
            by_wire.invoke({"card": "carrier"})
        desk.book("table")

    state = run_twice(sagas, work, again="retry", rollback="on_error")

    assert (state, bank.paid, desk.booked) == ("committed", ["A", "carrier"], ["table"])


def test_an_irreversible_call_stays_refused_if_another_tool_may_have_replaced_it(
    sagas: Countermand, desk: Desk
) -> None:
    bank = Bank(["A"])
    pay = bank.tool(is_reversible=False, alternatives=[])

    def work() -> None:
        with suppress(Declined):
            pay.invoke({"card": "A"})
        desk.book("table")

    assert (run_twice(sagas, work, again="retry", rollback="on_error"), bank.paid) == ("committed", [])


@pytest.mark.parametrize(("is_reversible", "paid"), [(True, ["B", "A"]), (False, ["B"])])
def test_a_refused_item_of_a_list_gets_another_try_if_a_rollback_is_possible(
    sagas: Countermand, paid: list[str], *, is_reversible: bool
) -> None:
    bank = Bank(["A"])
    pay = bank.tool(is_reversible=is_reversible)

    def work() -> None:
        for card in "AB":
            with suppress(Declined):
                pay.invoke({"card": card})

    assert (run_twice(sagas, work, again="retry", rollback="on_error"), bank.paid) == ("committed", paid)
