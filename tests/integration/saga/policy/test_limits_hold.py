"""Limits, approvals and taint hold on every path of a run. Each case once got past them."""

import asyncio
import sqlite3
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import CachePolicy

from countermand import (
    Call,
    Countermand,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    SagaReport,
    SagaRolledBack,
    SagaState,
    StepContext,
    ToolRefused,
    compensable,
    irreversible,
    read_only,
)
from countermand.operations import ResidualAction, ResidualDecision, decide, settled
from countermand.testing import until
from countermand.tools import ToolDeclarationError
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, Obedient, Scripted, chain, simulated_settings

ONE_PURCHASE = Limit(money=Money(amount=150, currency="eur"))
PER_DAY = Policy(limits=Limits(day=ONE_PURCHASE))


def one_euro(_call: Call) -> Money:
    return Money(amount=100, currency="eur")


def new_tenant() -> Principal:
    return Principal(user="ada", tenant=uuid.uuid4().hex)


@pytest.mark.real_temporal
def test_a_charge_in_doubt_counts_against_the_day(sagas: Countermand) -> None:
    charged: list[int] = []

    @compensable(undo=lambda call: Desk().cancel(call.result), price=one_euro, alternatives=[], **RAISES)
    def charge_unanswered() -> dict[str, int]:
        charged.append(100)
        raise TimeoutError

    principal = new_tenant()
    for _ in range(2):
        with pytest.raises(SagaRolledBack), sagas.transaction(policy=PER_DAY, principal=principal):
            charge_unanswered()

    assert charged == [100]


PAID: list[str] = []


def refund_purchase(call: Call) -> None:
    PAID.remove(call.args["what"])


@compensable(undo=refund_purchase, price=one_euro, alternatives=[])
def pay_refundably(what: str) -> None:
    PAID.append(what)


@irreversible(approval="never", price=one_euro, alternatives=[])
def pay_for_good(what: str) -> None:
    PAID.append(what)


def test_a_revocation_frees_the_days_limit_only_if_the_money_comes_back(sagas: Countermand) -> None:
    principal = new_tenant()

    for pay, what in ((pay_refundably, "refunded"), (pay_for_good, "gone")):
        with sagas.transaction(policy=PER_DAY, principal=principal) as saga:
            pay(what)
        sagas.revoke(saga.id, by="ada", reason="cancelled", scope=principal)
    with pytest.raises(SagaRolledBack), sagas.transaction(policy=PER_DAY, principal=principal):
        pay_for_good("too much")

    assert PAID == ["gone"]


@pytest.mark.parametrize("scope", ["day", "session"])
@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize("first", ["lands late", "is lost", "is revoked"])
async def test_a_purchase_counts_until_it_is_known_to_be_gone(
    sagas: Countermand, scope: str, first: str, *, is_served: bool
) -> None:
    bought: set[str] = set()

    def find(call: Call) -> bool:
        if call.step.may_be_redone and first == "lands late":
            bought.add(name)
        return call.args["what"] in bought

    @compensable(
        undo=lambda call: bought.discard(call.args["what"]),
        probe=find,
        price=one_euro,
        alternatives=[],
        max_attempts=1,
        lands_within=timedelta(seconds=0.5),
        visible_within=timedelta(),
    )
    def buy(what: str) -> None:
        if what == name and first != "is revoked":
            raise TimeoutError
        bought.add(what)

    name = uuid.uuid4().hex
    principal = new_tenant()
    policy = Policy(limits=Limits.model_validate({scope: ONE_PURCHASE}))
    graph = create_agent(Obedient(script=()), [buy], checkpointer=InMemorySaver())
    async with Countermand(buy, name=name, settings=sagas.settings) as shop:
        agent: Any = shop.wrap(graph, policy=policy, principal=principal, on_rollback="return")
        chat = shop.chat(shop.serve(agent, name="shop"), principal=principal) if is_served else None

        async def order(what: str) -> SagaReport:
            if chat:
                return (await chat.asay(f"buy:{what}")).saga
            return (await agent.ainvoke({"messages": [f"buy:{what}"]}, THREAD)).report

        async def next_order_commits() -> bool:
            await order("lamp")
            return "lamp" in bought

        report = await order(name)
        if first == "is revoked":
            await shop.arevoke(report.id, by="ada", reason="cancelled", scope=principal)
        await settled(await shop.client(), report)

        if first == "lands late":
            assert not await next_order_commits()
        else:
            await until(next_order_commits)


async def test_a_shipped_order_can_be_accepted_after_a_later_reservation_was_released(sagas: Countermand) -> None:
    desk = Desk(price=one_euro, alternatives=[], undoable=lambda _: False)
    policy = Policy(limits=Limits(day=Limit(count=5)))
    async with Countermand(desk.book, name=uuid.uuid4().hex, settings=sagas.settings) as shop:
        with pytest.raises(SagaRolledBack) as stopped:
            await shop.wrap(desk.agent("book:lamp", "book:car"), policy=policy, principal=new_tenant()).ainvoke(GO)
        accept = ResidualDecision(step_no=2, choice=ResidualAction.ACCEPT, by="grace", reason="it has shipped")

        assert (await decide(await shop.client(), stopped.value.report.id, accept)).settled
    assert desk.booked == ["lamp"]


async def test_a_refund_by_an_operator_frees_only_its_own_share_of_the_day(sagas: Countermand) -> None:
    bought: list[str] = []
    refunds = [True, False]

    @irreversible(approval="never", price=one_euro, alternatives=[])
    async def wire() -> None:
        bought.append("wire")

    @compensable(undo=lambda _: refunds.pop(), price=one_euro, alternatives=[])
    async def rent() -> None:
        bought.append("rent")

    options: Any = {"policy": Policy(limits=Limits(day=Limit(count=2))), "principal": new_tenant()}
    async with Countermand(wire, rent, name=uuid.uuid4().hex, settings=sagas.settings) as shop:
        async with shop.transaction(**options) as saga:
            await wire()
            await rent()
        await shop.arevoke(saga.id, by="ada", reason="cancelled", scope=options["principal"])
        await decide(await shop.client(), saga.id, ResidualDecision(step_no=4, choice=ResidualAction.RETRY, by="grace"))
        await settled(await shop.client(), await shop.areport(saga.id))

        for _ in range(2):
            with suppress(SagaRolledBack):
                async with shop.transaction(**options):
                    await wire()

    assert bought == ["wire", "rent", "wire"]


@pytest.mark.real_temporal
def test_a_purchase_in_doubt_keeps_only_its_own_share_of_the_day(sagas: Countermand) -> None:
    desk = Desk(price=one_euro, alternatives=[])

    @compensable(undo=lambda call: desk.cancel(call.result), price=one_euro, alternatives=[], **RAISES)
    def charge_in_doubt() -> dict[str, int]:
        raise TimeoutError

    options: Any = {"policy": Policy(limits=Limits(day=Limit(count=2))), "principal": new_tenant()}
    with suppress(SagaRolledBack), sagas.transaction(**options):
        desk.book("undone")
        charge_in_doubt()
    for what in "lamp", "too much":
        with suppress(SagaRolledBack), sagas.transaction(**options):
            desk.book(what)

    assert desk.booked == ["lamp"]


@pytest.mark.parametrize("is_irreversible", [False, True])
async def test_a_purchase_that_is_given_up_keeps_its_share_without_another_decision(
    sagas: Countermand, *, is_irreversible: bool
) -> None:
    bought: list[str] = []

    async def buy(what: str) -> None:
        bought.append(what)

    if is_irreversible:
        purchase = irreversible(approval="never", price=one_euro, alternatives=[])(buy)
    else:
        purchase = compensable(undo=lambda _: False, price=one_euro, alternatives=[])(buy)
    options: Any = {"policy": PER_DAY, "principal": new_tenant()}
    async with Countermand(purchase, name=uuid.uuid4().hex, settings=sagas.settings) as shop:

        async def buy_and_fail() -> None:
            async with shop.transaction(**options):
                await purchase("lamp")
                raise LookupError

        with pytest.raises(SagaRolledBack) as failure:
            await buy_and_fail()
        stopped = failure.value.report
        give_up = ResidualDecision(step_no=2, choice=ResidualAction.GIVE_UP, by="grace", reason="it has shipped")
        await decide(await shop.client(), stopped.id, give_up)
        with suppress(SagaRolledBack):
            async with shop.transaction(**options):
                await purchase("too much")

        assert [residual.tool for residual in (await shop.areport(stopped.id)).residuals] == ["buy"]
    assert bought == ["lamp"]


@pytest.mark.parametrize("scope", ["saga", "day"])
@pytest.mark.parametrize("is_irreversible", [False, True])
async def test_two_equal_once_per_calls_of_one_message_count_once(
    sagas: Countermand, scope: str, *, is_irreversible: bool
) -> None:
    bought: list[str] = []

    async def buy(what: str) -> None:
        bought.append(what)

    options: Any = {"price": one_euro, "alternatives": [], "once_per": "{args.what}"}
    if is_irreversible:
        purchase = irreversible(approval="never", **options)(buy)
    else:
        purchase = compensable(undo=lambda call: bought.remove(call.args["what"]), **options)(buy)
    policy = Policy(limits=Limits.model_validate({scope: Limit(count=2)}))
    graph = create_agent(Scripted(script=["buy:lamp buy:lamp buy:pen"]), [purchase])
    async with Countermand(purchase, name=uuid.uuid4().hex, settings=sagas.settings) as shop:
        state: Any = await shop.wrap(graph, policy=policy, principal=new_tenant(), on_rollback="return").ainvoke(GO)

    assert (sorted(bought), state.report.state) == (["lamp", "pen"], SagaState.COMMITTED)
    assert [message.status for message in state["messages"] if message.type == "tool"] == 3 * ["success"]


@pytest.mark.nightly
async def test_no_refund_waits_for_the_database_of_the_daily_limits(tmp_path: Path) -> None:
    desk = Desk(price=one_euro)
    policy = Policy(limits=Limits(day=Limit(count=2)))
    principal = new_tenant()

    def rename_table(old: str, new: str) -> None:
        with closing(sqlite3.connect(tmp_path / "audit.db")) as database:
            database.execute(f"ALTER TABLE {old} RENAME TO {new}")

    def book_twice(*, fails: bool) -> None:
        with shop.transaction(policy=policy, principal=principal):
            desk.book("hotel")
            desk.book("flight")
            if fails:
                rename_table("daily_reservations", "away")
                raise LookupError("a later step fails")

    async with Countermand(desk.book, name="shop", settings=simulated_settings(tmp_path)) as shop:
        with pytest.raises(SagaRolledBack) as raised:
            await asyncio.to_thread(book_twice, fails=True)
        report = raised.value.report
        tried = {step.undo_no: step.tool for step in report.steps if step.undo_no}
        rename_table("away", "daily_reservations")

        assert (desk.cancelled, tried) == ([1, 0], {1: "book", 2: "book", 3: "countermand_reserve_limit"})
        assert (await settled(await shop.client(), report)).state is SagaState.COMPENSATED
        await asyncio.to_thread(book_twice, fails=False)


def stopped_past_its_pivot(
    sagas: Countermand, desk: Desk, *rest: Any, books_again: bool = False, **options: Any
) -> tuple[Any, list[str]]:
    """A graph that has booked, sent a mail and failed once; and the users for whom it sends mails."""
    senders: list[str] = []
    outages = [LookupError("the model is down")]

    @irreversible(approval="never", price="free")
    def mail_receipt(call: StepContext) -> None:
        senders.append(call.principal.user or "")

    def book_and_mail(_state: object) -> None:
        desk.book(f"order {len(senders)}")
        mail_receipt()

    def ask_model(_state: object) -> None:
        if outages:
            raise outages.pop()

    nodes = book_and_mail, ask_model, *([book_and_mail] if books_again else []), *rest
    graph = sagas.wrap(chain(*nodes, checkpointer=InMemorySaver()), **options)
    with pytest.raises(SagaRolledBack):
        graph.invoke(GO, THREAD)
    return graph, senders


@pytest.mark.parametrize(
    "limits",
    [Limits(tools={"book": Limit(count=1)}), Limits(saga=ONE_PURCHASE), Limits(session=ONE_PURCHASE)],
    ids=["tool", "saga", "session"],
)
def test_the_rest_of_a_run_has_what_its_start_left_of_the_limits(sagas: Countermand, limits: Limits) -> None:
    desk = Desk(price=one_euro, alternatives=[])
    graph, _ = stopped_past_its_pivot(sagas, desk, books_again=True, policy=Policy(limits=limits))

    with pytest.raises(SagaRolledBack):
        graph.invoke(None, THREAD)

    assert desk.made == ["order 0"]


def test_the_rest_of_a_run_keeps_its_principal_and_reports_all_that_remains(sagas: Countermand, desk: Desk) -> None:
    def fail(_state: object) -> None:
        raise LookupError

    graph, senders = stopped_past_its_pivot(sagas, desk, fail, books_again=True, principal=new_tenant())

    with pytest.raises(SagaRolledBack) as stopped:
        graph.invoke(None, THREAD)

    assert (desk.booked, senders) == (["order 0", "order 1"], ["ada", "ada"])
    assert stopped.value.report.state is SagaState.NEEDS_ATTENTION
    assert sorted(residual.tool for residual in stopped.value.report.residuals) == 2 * ["book"] + 2 * ["mail_receipt"]


@pytest.mark.parametrize("last", ["ship", "book", "nothing"])
def test_a_group_is_completed_across_the_parts_of_a_run(sagas: Countermand, desk: Desk, last: str) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    def ship_parcel() -> dict[str, int]:
        return desk.reserve("parcel")

    def rest(_state: object) -> None:
        {"ship": ship_parcel, "book": lambda: desk.book("extra"), "nothing": str}[last]()

    policy = Policy(all_or_none=(("book", "mail_receipt", "ship_parcel"),))
    graph, _ = stopped_past_its_pivot(sagas, desk, rest, policy=policy)

    if last == "ship":
        assert graph.invoke(None, THREAD).report.state is SagaState.COMMITTED
    else:
        with pytest.raises(SagaRolledBack, match="not complete without ship_parcel"):
            graph.invoke(None, THREAD)
    assert desk.made == ["order 0", *{"ship": ["parcel"], "book": ["extra"], "nothing": []}[last]]
    assert desk.cancelled == []


def test_the_rest_of_a_run_needs_no_second_payment(sagas: Countermand) -> None:
    desk = Desk(price=one_euro, alternatives=[], purchase="what")

    @compensable(
        undo=lambda call: desk.cancel(call.result),
        price=one_euro,
        alternatives=[],
        purchase="what",
        paid_by="book",
        **RAISES,
    )
    def deliver(what: str) -> dict[str, int]:
        return desk.reserve(f"delivery of {what}")

    def rest(_state: object) -> None:
        deliver("order 0")
        with pytest.raises(ToolRefused, match="needs book"):
            deliver("another order")

    graph, _ = stopped_past_its_pivot(sagas, desk, rest, rollback="on_error", policy=PER_DAY)
    report = graph.invoke(None, THREAD).report

    assert report.state is SagaState.COMMITTED
    assert desk.booked == ["delivery of order 0", "order 0"]


@pytest.mark.parametrize(("purchases", "left"), [(1, ["fast"]), (2, ["fast", "slow"])])
def test_overlapping_runs_share_the_limit_of_their_session(sagas: Countermand, purchases: int, left: list[str]) -> None:
    desk, thinking, fast_ended = Desk(price=one_euro, alternatives=[]), threading.Event(), threading.Event()

    def buy(state: MessagesState) -> None:
        if (what := state["messages"][-1].text) == "slow":
            thinking.set()
            fast_ended.wait(60)
        desk.book(what)

    def say(text: str) -> None:
        with suppress(SagaRolledBack, ToolRefused):
            graph.invoke({"messages": [text]}, THREAD)

    graph = sagas.wrap(chain(buy, checkpointer=InMemorySaver()), policy=session_of(purchases))
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(say, "slow")
        thinking.wait(60)
        say("fast")
        fast_ended.set()
    slow.result()
    for later in "next", "after the next":
        say(later)

    assert (desk.made, desk.booked) == (["fast", "slow"], left)


def session_of(purchases: int) -> Policy:
    return Policy(limits=Limits(session=Limit(money=Money(amount=100 * purchases, currency="eur"))))


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("purchase", ["irreversible", "before an email", "after an email"])
@pytest.mark.parametrize(("purchases", "left"), [(1, ["fast"]), (2, ["fast", "slow"])])
def test_overlapping_runs_make_nothing_final_beyond_the_limit_of_their_session(
    sagas: Countermand, durability: Any, purchase: str, purchases: int, left: list[str]
) -> None:
    desk = Desk(price=one_euro, alternatives=[])
    thinking, fast_has_bought, slow_ended = threading.Event(), threading.Event(), threading.Event()

    @irreversible(approval="never", price=one_euro, alternatives=[])
    def wire(what: str) -> None:
        desk.reserve(what)

    @irreversible(approval="never", price="free", alternatives=[])
    def email(what: str) -> None:
        pass

    tools = {"irreversible": [wire], "before an email": [desk.book, email], "after an email": [email, desk.book]}

    def buy(state: MessagesState) -> None:
        if (what := state["messages"][-1].text) == "slow":
            thinking.set()
            fast_has_bought.wait(60)
        for each in tools[purchase]:
            each(what)
        if what == "fast":
            fast_has_bought.set()
            slow_ended.wait(60)

    def say_slowly() -> None:
        with suppress(SagaRolledBack, ToolRefused):
            graph.invoke({"messages": ["slow"]}, THREAD, durability=durability)
        slow_ended.set()

    graph = sagas.wrap(chain(buy, checkpointer=InMemorySaver()), policy=session_of(purchases))
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(say_slowly)
        thinking.wait(60)
        graph.invoke({"messages": ["fast"]}, THREAD, durability=durability)
    slow.result()

    assert desk.booked == left


class FlakyMarkers(InMemorySaver):
    """Fails when a run first shows its spending to the thread's other runs."""

    def __init__(self) -> None:
        super().__init__()
        self.faults = [ConnectionResetError()]

    def put(self, config: Any, *rest: Any, **options: Any) -> Any:
        if config["configurable"]["checkpoint_ns"].endswith("spenders") and self.faults:
            raise self.faults.pop()
        return super().put(config, *rest, **options)


def test_a_failed_check_of_the_session_limit_leaves_no_call_in_doubt(sagas: Countermand) -> None:
    wired: list[str] = []
    saver = FlakyMarkers()

    @irreversible(approval="never", price=one_euro, alternatives=[])
    def wire(what: str) -> None:
        wired.append(what)

    sagas.wrap(chain(lambda _: wire("rent"), checkpointer=saver), policy=session_of(1)).invoke(GO, THREAD)

    assert (saver.faults, wired) == ([], ["rent"])


async def test_a_call_that_blocks_its_checkpointer_makes_no_purchase_final(sagas: Countermand) -> None:
    wired: list[str] = []

    @irreversible(approval="never", price=one_euro, alternatives=[])
    def wire(what: str) -> None:
        wired.append(what)

    async def blocking(_state: MessagesState) -> None:
        wire("blocking")

    async def in_thread(_state: MessagesState) -> None:
        await asyncio.to_thread(wire, "in a thread")

    with pytest.raises((ToolRefused, SagaRolledBack), match="to_thread"):
        await sagas.wrap(chain(blocking, checkpointer=InMemorySaver()), policy=session_of(1)).ainvoke(GO, THREAD)
    await sagas.wrap(chain(in_thread, checkpointer=InMemorySaver()), policy=session_of(1)).ainvoke(GO, THREAD)

    assert wired == ["in a thread"]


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
    @read_only(trusted_output=False)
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
