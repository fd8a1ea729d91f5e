"""A revocation harms no later saga, and is not refused for one that it can't harm."""

import asyncio
import sqlite3
import uuid
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt

from countermand import Call, Countermand, Principal, Selection, TenantScope, compensable, restorable
from countermand.agents import revoke_transaction
from countermand.agents.chat.client import ChatClient
from countermand.cli.commands.chat.repl import ChatTerminal
from countermand.operations import NotRevocable, ResidualAction, ResidualDecision, decide
from countermand.runtime.databases import log_location
from countermand.saga.execution.open_sagas import open_steps_that_may_use
from countermand.saga.revocation.client import RevocationReport
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import Obedient, chain, simulated_settings
from tests.support.providers.dependent_orders import ADA, OPERATOR, Provider, Shop


@pytest.fixture
def shop(tmp_path: Path) -> Generator[Shop]:
    with Countermand(settings=simulated_settings(tmp_path), name=uuid.uuid4().hex) as sagas:
        yield Shop(sagas)


def outcomes(found: RevocationReport) -> list[str]:
    return [saga.outcome for saga in found.sagas]


RELIANCES = pytest.mark.parametrize(
    ("older", "later"),
    [
        pytest.param("set_plan:pro", "set_plan:pro", id="the same value"),
        pytest.param("set_plan:pro", "upgrade", id="the same value among others"),
        pytest.param("add:lamp", "add:lamp", id="the same lock"),
        pytest.param("subscribe:news", "subscribe:news", id="an equal call"),
        pytest.param("order", "wrap_order:1", id="its id"),
        pytest.param("order", "wrap_order:1:1", id="its id beside an equal one of another kind"),
        pytest.param("rank:ba", "rank:ba", id="the same order of a list"),
        pytest.param("pay:invoice", "pay:invoice add:lamp mail_receipt", id="its result"),
    ],
)


@RELIANCES
def test_a_saga_that_a_later_one_relies_on_is_revoked_only_with_it(shop: Shop, older: str, later: str) -> None:
    first, second = shop.commit(older), shop.commit(later)
    committed = shop.state()

    with pytest.raises(NotRevocable, match="a later saga relies on it"):
        shop.revoke(first)
    alone = shop.preview(id=first)

    assert (outcomes(alone), shop.state()) == (["conflict"], committed)
    assert second in alone.sagas[0].steps[0].note
    assert second not in str(alone)

    both = shop.preview(user="ada")
    assert outcomes(both) == ["undo", "undo"]
    assert all(saga.is_fine and saga.state for saga in shop.confirm(both).sagas)
    provider = shop.provider
    assert provider.account == Provider().account
    assert [*provider.cart, *provider.subscriptions, *provider.extras, *provider.paid.elements()] == []
    assert "placed" not in provider.orders.values()


@RELIANCES
def test_the_undo_itself_stops_at_a_later_saga(shop: Shop, older: str, later: str) -> None:
    first, _ = shop.commit(older), shop.commit(later)
    committed = shop.state()

    assert (shop.revoke(first, despite_conflicts=True), shop.state()) == ("needs_attention", committed)


@pytest.mark.parametrize(
    ("older", "later", "user"),
    [
        pytest.param("set_plan:pro", "set_seats:5", "ada", id="another field"),
        pytest.param("set_plan:pro", "set_seats:1", "ada", id="another field that had its value"),
        pytest.param("move:billing", "move:shipping", "ada", id="a field of that name in another object"),
        pytest.param("add:lamp", "add:lamp", "bob", id="another lock"),
        pytest.param("subscribe:news", "subscribe:offers", "ada", id="another call"),
        pytest.param("order", "order", "ada", id="an undo by id under a shared lock"),
        pytest.param("order", "greet:1", "ada", id="the same number of another kind"),
        pytest.param("pay:invoice", "pay:invoice", "ada", id="the same order sent twice"),
    ],
)
def test_a_later_saga_that_cannot_be_harmed_is_no_conflict(shop: Shop, older: str, later: str, user: str) -> None:
    first, _ = shop.commit(older), shop.commit(later, Principal(user=user))

    assert outcomes(shop.confirm(shop.preview(id=first))) == ["compensated"]


def test_a_later_saga_is_found_if_a_worker_of_an_earlier_release_has_recorded_it(shop: Shop) -> None:
    first = shop.commit("add:lamp")
    assert outcomes(shop.preview(id=first)) == ["undo"]
    second = shop.commit("add:lamp")
    with closing(sqlite3.connect(log_location(shop.sagas.settings))) as database, database:
        database.execute("DELETE FROM saga_terms WHERE record = (SELECT id FROM saga_records WHERE saga = ?)", [second])

    assert outcomes(shop.preview(id=first)) == ["conflict"]


def test_the_last_order_is_revoked_with_the_updates_that_have_only_repeated_it(shop: Shop) -> None:
    order = shop.commit("set_plan:pro")
    later = [shop.commit(calls) for calls in ("set_plan:pro", "set_seats:1", "set_plan:pro")]

    report = shop.confirm(shop.preview(last=True))

    assert [(saga.id, saga.outcome) for saga in report.sagas] == [(order, "compensated")]
    assert shop.provider.account == Provider().account
    assert [shop.sagas.report(saga, scope=OPERATOR).state == "committed" for saga in later] == [False, True, False]


def test_the_last_order_stays_if_an_update_outside_the_selection_has_repeated_it(shop: Shop) -> None:
    shop.commit("set_plan:pro")
    shop.commit("set_plan:pro", Principal(user="bob"))

    assert outcomes(shop.preview(user="ada", last=True)) == ["conflict"]


@pytest.mark.parametrize(
    ("later", "by_hand", "outcome"),
    [
        pytest.param("set_plan:team", {"plan": "pro"}, "undo", id="undone"),
        pytest.param("upgrade", {"seats": 1}, "conflict", id="it has set the same plan too"),
        pytest.param("set_plan:pro", {}, "conflict", id="it has changed nothing"),
    ],
)
def test_an_update_that_staff_have_undone_is_no_conflict(
    shop: Shop, later: str, by_hand: dict[str, object], outcome: str
) -> None:
    first = shop.commit("set_plan:pro")
    shop.commit(later)
    shop.provider.account.update(by_hand)

    preview = shop.preview(id=first)

    assert outcomes(preview) == [outcome]
    if preview.to_undo:
        assert (outcomes(shop.confirm(preview)), shop.provider.account["plan"]) == (["compensated"], "free")


@pytest.mark.parametrize(
    ("probe_by", "visible_within", "outcome"),
    [("key", timedelta(), "undo"), ("values", timedelta(), "conflict"), ("key", timedelta(hours=1), "conflict")],
)
def test_a_later_call_is_no_conflict_once_its_probe_proves_it_gone(
    shop: Shop, probe_by: Any, visible_within: timedelta, outcome: str
) -> None:
    insured: set[str] = set()

    @compensable(
        undo=lambda call: insured.discard(call.key),
        probe=lambda call: call.key in insured,
        probe_by=probe_by,
        visible_within=visible_within,
    )
    def insure(order_id: int, idempotency_key: str) -> None:  # noqa: ARG001 - the saga's record has it
        """Insure an order."""
        insured.add(idempotency_key)

    shop.sagas.add(insure)
    shop.tools["insure"] = insure
    order = shop.commit("order")
    shop.commit("insure:1")
    assert outcomes(shop.preview(id=order)) == ["conflict"]

    insured.clear()

    assert outcomes(shop.preview(id=order)) == [outcome]


def test_a_reused_result_is_not_taken_for_a_call_that_was_undone(shop: Shop) -> None:
    seats: set[str] = set()

    @compensable(
        undo=lambda call: seats.discard(call.key),
        probe=lambda call: call.key in seats,
        probe_by="key",
        visible_within=timedelta(),
        once_per="{args.row}",
    )
    def seat(row: int, idempotency_key: str) -> None:  # noqa: ARG001 - once_per names it
        """Reserve a seat."""
        seats.add(idempotency_key)

    shop.sagas.add(seat)
    shop.tools["seat"] = seat
    first = shop.commit("seat:1")
    shop.commit("seat:1 add:lamp")

    assert outcomes(shop.preview(id=first)) == ["conflict"]


def test_an_operator_can_overrule_a_later_saga_that_staff_have_undone_by_hand(shop: Shop) -> None:
    async def overrule() -> None:
        decision = ResidualDecision(step_no=1, choice=ResidualAction.OVERWRITE, by="grace")
        await decide(await shop.sagas.client(), older, decision)

    older = shop.commit("add:lamp")
    shop.commit("add:desk")
    shop.provider.cart.remove("desk")

    assert shop.revoke(older, despite_conflicts=True) == "needs_attention"
    asyncio.run(overrule())

    assert (shop.sagas.report(older).state, shop.provider.cart) == ("compensated", [])


def test_an_older_saga_is_no_conflict_when_its_revocation_has_ended_later(shop: Shop) -> None:
    older, newer = shop.commit("add:lamp set_seats:5"), shop.commit("add:desk")
    assert shop.revoke(older, despite_conflicts=True) == "needs_attention"

    assert outcomes(shop.preview(id=newer)) == ["undo"]


def test_a_later_saga_that_the_job_leaves_whole_holds_back_the_older_one(shop: Shop) -> None:
    shop.commit("order")
    shop.commit("set_plan:pro")
    shop.commit("set_plan:pro set_seats:5")
    shop.provider.account["seats"] = 7

    preview = shop.preview(user="ada")

    assert outcomes(preview) == ["conflict", "conflict", "undo"]
    assert outcomes(shop.confirm(preview)) == ["conflict", "conflict", "compensated"]
    assert shop.provider.account == Provider().account | {"plan": "pro", "seats": 7}


def test_a_later_saga_whose_undo_fails_holds_back_the_older_one(shop: Shop) -> None:
    shop.commit("pay:invoice")
    shop.commit("pay:invoice add:lamp")
    shop.refuses_undos_of = {"lamp"}

    assert outcomes(shop.confirm(shop.preview(user="ada"))) == ["needs_attention", "conflict"]
    assert shop.provider.paid == {"invoice": 1}


def test_a_saga_that_commits_after_the_preview_is_seen(shop: Shop) -> None:
    preview = shop.preview(id=shop.commit("set_plan:pro"))
    shop.commit("set_plan:pro")

    assert (outcomes(shop.confirm(preview)), shop.provider.account["plan"]) == (["conflict"], "pro")


def test_a_later_saga_that_is_still_open_is_seen(shop: Shop) -> None:
    def add(_state: object) -> None:
        shop.tools["add"]("lamp")

    def ask(_state: object) -> None:
        interrupt("Anything else?")

    first = shop.commit("add:lamp subscribe:news")
    agent = shop.sagas.wrap(chain(add, ask, checkpointer=InMemorySaver()), principal=ADA, on_interrupt="hold")
    thread: Any = {"configurable": {"thread_id": "open"}}
    agent.invoke({"messages": ["A lamp"]}, thread)

    with pytest.raises(NotRevocable, match="has not ended yet"):
        shop.revoke(first)

    agent.invoke(Command(resume="no"), thread)
    assert (shop.provider.cart, shop.provider.subscriptions) == (["lamp", "lamp"], {"news"})


@pytest.mark.parametrize(
    ("tool", "user", "outcome"),
    [("wrap_order", "ada", "conflict"), ("wrap_order", "bob", "conflict"), ("greet", "ada", "undo")],
)
def test_an_open_saga_is_seen_by_an_id_that_it_uses(shop: Shop, tool: str, user: str, outcome: str) -> None:
    def use(_state: object) -> None:
        shop.tools[tool](1)

    def ask(_state: object) -> None:
        interrupt("Anything else?")

    async def is_listed() -> bool:
        return bool(await open_steps_that_may_use(await shop.sagas.client(), "Café Ltd", ["1"]))

    first = shop.commit("order", Principal(user="ada", tenant="Café Ltd"))
    graph = chain(use, ask, checkpointer=InMemorySaver())
    agent = shop.sagas.wrap(graph, principal=Principal(user=user, tenant="Café Ltd"), on_interrupt="hold")
    thread: Any = {"configurable": {"thread_id": "open"}}
    agent.invoke({"messages": ["Wrap it"]}, thread)
    asyncio.run(until(is_listed))
    scope = TenantScope(tenant="Café Ltd")

    preview = shop.sagas.preview_revoke(Selection(id=first, tenant="Café Ltd"), by="grace", scope=scope)
    shop.sagas.revoke(first, by="grace", reason="a mistake", scope=scope, despite_conflicts=True)

    assert outcomes(preview) == [outcome]
    assert shop.provider.orders == {1: "placed" if outcome == "conflict" else "cancelled"}
    agent.invoke(Command(resume="no"), thread)


@pytest.mark.parametrize(("meanwhile", "outcome"), [("wrap_order:1", "conflict"), ("order greet:1", "undo")])
def test_a_saga_that_has_used_an_id_is_seen_although_it_has_ended_first(shop: Shop, meanwhile: str, outcome: str):
    @compensable(undo=lambda _: shop.provider.orders.update({1: "cancelled"}), undo_by="id", **RAISES)
    def preorder() -> dict[str, int]:
        """Order without a lock."""
        shop.provider.orders[1] = "placed"
        return {"order_id": 1}

    shop.sagas.add(preorder)
    with ThreadPoolExecutor() as other_thread, shop.sagas.transaction(principal=ADA) as first:
        preorder()
        other = other_thread.submit(shop.commit, meanwhile).result()

    assert outcomes(shop.preview(id=first.id)) == [outcome]
    shop.revoke(other)
    assert (shop.revoke(first.id), shop.provider.extras) == ("compensated", set())
    assert "placed" not in shop.provider.orders.values()


def _with_cart(shop: Shop, lamps: int) -> tuple[dict[str, int], dict[str, int]]:
    """Give a shop the tools ``fill`` and ``check_out``. Returns the cart, which has so many lamps, and the orders."""
    cart, orders, lock = {"lamps": lamps}, dict[str, int](), uuid.uuid4().hex

    @restorable(
        read=lambda _: dict(cart),
        write=lambda call: cart.update(call.value),
        sets=lambda _: {"lamps": 1},
        locks=lock,
        visible_within=timedelta(),
    )
    def fill() -> None:
        """Have one lamp in the cart."""
        cart["lamps"] = 1

    def cancel(call: Call) -> None:
        cart["lamps"] += orders.pop(call.key)

    @compensable(undo=cancel, undo_by="id", locks=lock)
    def check_out(idempotency_key: str) -> None:
        """Turn the cart into an order."""
        orders[idempotency_key] = cart["lamps"]
        cart["lamps"] = 0

    shop.sagas.add(fill, check_out)
    shop.tools |= {"fill": fill, "check_out": check_out}
    return cart, orders


@pytest.mark.parametrize("by", ["job", "revoke"])
@pytest.mark.parametrize(("later", "is_revoked"), [("fill check_out", True), ("fill", False)])
def test_no_later_saga_relies_on_a_cart_that_was_checked_out(shop: Shop, by: str, later: str, is_revoked: bool):
    cart, orders = _with_cart(shop, 0)
    first = shop.commit("fill check_out")
    shop.commit(later)

    with suppress(NotRevocable):
        shop.confirm(shop.preview(id=first)) if by == "job" else shop.revoke(first)

    assert shop.sagas.report(first, scope=OPERATOR).state == ("compensated" if is_revoked else "committed")
    assert (cart["lamps"], len(orders)) == (0 if is_revoked else 1, 1)


@pytest.mark.parametrize("sagas", [["fill check_out"], ["fill", "check_out"]], ids=["one saga", "two sagas"])
def test_a_checkout_that_is_undone_first_is_no_conflict_for_its_cart(shop: Shop, sagas: list[str]) -> None:
    cart, orders = _with_cart(shop, 3)
    for calls in sagas:
        shop.commit(calls)

    preview = shop.preview(user="ada")

    assert outcomes(preview) == ["undo"] * len(sagas)
    assert (outcomes(shop.confirm(preview)), cart, orders) == (["compensated"] * len(sagas), {"lamps": 3}, {})


def test_what_a_customer_has_added_since_a_checkout_stays_in_the_cart(shop: Shop) -> None:
    cart, orders = _with_cart(shop, 3)
    saga = shop.commit("fill check_out")
    cart["lamps"] = 5

    assert (shop.revoke(saga), cart, orders) == ("needs_attention", {"lamps": 6}, {})


def _agent_of(shop: Shop, **options: Any) -> Any:
    return create_agent(Obedient(script=()), [shop.tools["subscribe"], revoke_transaction], **options)


def test_a_fork_that_undoes_leaves_what_another_thread_relies_on(shop: Shop) -> None:
    agent = shop.sagas.wrap(_agent_of(shop, checkpointer=InMemorySaver()), principal=ADA, on_fork="undo")
    thread: Any = {"configurable": {"thread_id": "edited"}}
    agent.invoke({"messages": ["subscribe:offers"]}, thread)
    before = agent.get_state(thread).config
    agent.invoke({"messages": ["subscribe:news"]}, thread)
    shop.commit("subscribe:news")

    with pytest.raises(NotRevocable, match="a later saga relies on it"):
        agent.invoke({"messages": [HumanMessage("subscribe:recipes")]}, before)

    assert shop.provider.subscriptions == {"offers", "news"}


@pytest.mark.parametrize("message", ["/undo", "revoke_transaction:"])
def test_a_chat_leaves_what_another_saga_relies_on(
    shop: Shop, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    sagas = shop.sagas
    with asyncio.Runner() as runner:
        served = sagas.serve(_agent_of(shop), name="desk")
        client = runner.run(sagas.client())
        chat = ChatClient(client=client, task_queue=sagas.task_queue, session=uuid.uuid4().hex, graph=served)
        terminal = ChatTerminal(runner, chat, None, settings=sagas.settings, user="ada", yes=True, as_json=False)
        terminal.say_all(["subscribe:news", "subscribe:offers", message])
        assert shop.provider.subscriptions == {"news"}
        shop.commit("subscribe:news")

        terminal.say_all([message])

    assert shop.provider.subscriptions == {"news"}
    assert "".join(capsys.readouterr()).count("is in use by a later order. Please contact us with") == 1


def test_a_step_with_only_a_probe_is_unchecked_for_an_operator(shop: Shop) -> None:
    tables: dict[str, str] = {}

    @compensable(
        undo=lambda call: tables.pop(call.key), undo_by="id", probe=lambda call: call.key in tables, probe_by="key"
    )
    def reserve(idempotency_key: str) -> None:
        """Reserve a table."""
        tables[idempotency_key] = "reserved"

    shop.sagas.add(reserve)
    shop.tools["reserve"] = reserve

    preview = shop.preview(id=shop.commit("reserve"))

    assert preview.sagas[0].steps[0].for_customer == '"reserve a table" will be undone'
    assert str(preview).endswith("1 saga will be undone; 1 step unchecked.")


def test_a_saga_that_cannot_be_checked_is_left_whole_without_a_preview(shop: Shop) -> None:
    def is_undoable(_call: Call) -> bool:
        raise ConnectionResetError

    @compensable(undo=lambda _: None, undoable=is_undoable)
    def ship() -> None:
        """Ship an order."""

    shop.sagas.add(ship)
    shop.tools["ship"] = ship
    saga = shop.commit("ship pay:invoice")

    with pytest.raises(NotRevocable, match="can't be undone now"):
        shop.revoke(saga)

    assert (shop.sagas.report(saga).state, shop.provider.paid) == ("committed", {"invoice": 1})
