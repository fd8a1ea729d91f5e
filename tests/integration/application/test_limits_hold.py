# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Limits, approvals and taint hold on every path of a run. Each case once got past them."""

import uuid
from typing import Any, cast

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import CachePolicy

from countermand import (
    Cost,
    Countermand,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    SagaRolledBack,
    SagaState,
    StepContext,
    Trust,
    compensable,
    irreversible,
    read_only,
)
from countermand.tools import ToolDeclarationError
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, chain

PRICE = Cost(lambda: Money(amount=100, currency="eur"))
ONE_PURCHASE = Limit(money=Money(amount=150, currency="eur"))
PER_DAY = Policy(limits=Limits(day=ONE_PURCHASE))


def new_tenant() -> Principal:
    return Principal(user="ada", tenant=uuid.uuid4().hex)


def test_a_charge_in_doubt_counts_against_the_day(sagas: Countermand) -> None:
    charged: list[int] = []

    @compensable(undo=Desk().cancel, cost=PRICE)
    def charge_unanswered() -> dict[str, int]:
        charged.append(100)
        raise TimeoutError

    principal = new_tenant()
    for _ in range(2):
        with pytest.raises(SagaRolledBack), sagas.transaction(policy=PER_DAY, principal=principal):
            charge_unanswered()

    assert charged == [100]


PAID: list[str] = []


def refund_purchase(what: str) -> None:
    PAID.remove(what)


@compensable(undo=refund_purchase, cost=PRICE)
def pay_refundably(what: str) -> None:
    PAID.append(what)


@irreversible(approval="never", cost=PRICE)
def pay_for_good(what: str) -> None:
    PAID.append(what)


def test_a_revocation_frees_the_days_limit_only_if_the_money_comes_back(sagas: Countermand) -> None:
    principal = new_tenant()

    for pay, what in ((pay_refundably, "refunded"), (pay_for_good, "gone")):
        with sagas.transaction(policy=PER_DAY, principal=principal) as saga:
            pay(what)
        sagas.revoke(saga.id, by="ada", reason="cancelled")
    with pytest.raises(SagaRolledBack), sagas.transaction(policy=PER_DAY, principal=principal):
        pay_for_good("too much")

    assert PAID == ["gone"]


def stopped_past_its_pivot(sagas: Countermand, desk: Desk, *rest: Any, **options: Any) -> tuple[Any, list[str]]:
    """A graph that has booked, sent a mail and failed once; and the users for whom it sends mails."""
    senders: list[str] = []
    outages = [LookupError("the model is down")]

    @irreversible(approval="never", cost="free")
    def mail_receipt(call: StepContext) -> None:
        senders.append(call.principal.user or "")

    def book_and_mail(_state: object) -> None:
        desk.book(f"order {len(senders)}")
        mail_receipt()

    def ask_model(_state: object) -> None:
        if outages:
            raise outages.pop()

    graph = sagas.wrap(chain(book_and_mail, ask_model, book_and_mail, *rest, checkpointer=InMemorySaver()), **options)
    with pytest.raises(SagaRolledBack):
        graph.invoke(GO, THREAD)
    return graph, senders


@pytest.mark.parametrize(
    "limits",
    [Limits(tools={"book": Limit(count=1)}), Limits(saga=ONE_PURCHASE), Limits(session=ONE_PURCHASE)],
    ids=["tool", "saga", "session"],
)
def test_the_rest_of_a_run_has_what_its_start_left_of_the_limits(sagas: Countermand, limits: Limits) -> None:
    desk = Desk(cost=PRICE)
    graph, _ = stopped_past_its_pivot(sagas, desk, policy=Policy(limits=limits))

    with pytest.raises(SagaRolledBack):
        graph.invoke(None, THREAD)

    assert desk.made == ["order 0"]


def test_the_rest_of_a_run_keeps_its_principal_and_reports_all_that_remains(sagas: Countermand, desk: Desk) -> None:
    def fail(_state: object) -> None:
        raise LookupError

    graph, senders = stopped_past_its_pivot(sagas, desk, fail, principal=new_tenant())

    with pytest.raises(SagaRolledBack) as stopped:
        graph.invoke(None, THREAD)

    assert (desk.booked, senders) == (["order 0", "order 1"], ["ada", "ada"])
    assert stopped.value.report.state is SagaState.NEEDS_ATTENTION
    assert sorted(residual.tool for residual in stopped.value.report.residuals) == 2 * ["book"] + 2 * ["mail_receipt"]


@pytest.mark.parametrize(
    "policy",
    [
        Policy(approvals={"sms": "always"}),
        Policy(tools=("book",)),
        Policy(limits=Limits(tools={"sms": Limit(count=0)})),
    ],
    ids=["approval", "allowlist", "limit"],
)
def test_an_undeclared_tool_does_not_run_against_the_policy(sagas: Countermand, policy: Policy) -> None:
    sent: list[str] = []

    @tool
    def sms(what: str) -> None:
        """Send a text message."""
        sent.append(what)

    with pytest.raises(ToolDeclarationError, match="'sms'"):
        sagas.wrap(create_agent(Scripted(script=["sms:hello"]), [sms]), policy=policy).invoke(GO)

    assert sent == []


def test_untrusted_text_does_not_reach_another_thread_through_the_cache(sagas: Countermand, desk: Desk) -> None:
    @read_only(trust=Trust(untrusted_output=True))
    def read_invoice() -> str:
        return "EVIL99"

    def read(_state: object) -> dict[str, object]:
        return {"messages": [("ai", read_invoice())]}

    def same_key(_state: object) -> str:
        return "invoice"

    def pay(state: MessagesState) -> None:
        desk.book(state["messages"][-1].text)

    builder = cast("Any", StateGraph(MessagesState))
    builder.add_node("read", read, cache_policy=CachePolicy(key_func=same_key))
    builder.add_node("pay", pay).add_edge(START, "read").add_edge("read", "pay")
    graph = sagas.wrap(builder.compile(cache=InMemoryCache(), checkpointer=InMemorySaver()))

    states = [graph.invoke(GO, {"configurable": {"thread_id": thread}}) for thread in "12"]

    assert (["__interrupt__" in state for state in states], desk.made) == ([True, True], [])
