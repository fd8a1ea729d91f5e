"""No conversation can use the things of another one, whether it guesses their ids or learns them."""

import asyncio
import hashlib
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import JsonValue

from countermand import SagaReport, SagaState, ToolRefused
from countermand.agents.models.scripted import ScriptStep
from countermand.saga.model.serialization import kind_of
from countermand.saga.model.types import JsonObject, StepContext
from countermand.saga.policy.ownership import foreign_id, owned_ids
from countermand.tools.loading import load_tools
from order_desk.cloud import create_load_balancer
from order_desk.payments import capture_payment
from order_desk.world import catalogue
from order_desk.world.control import State
from order_desk.world.models.inventory import QuoteRequest
from tests.support.keys import saga_among
from tests.support.models.chat_orders import BYE, CHARGE, CLUSTER, ORDER, QUOTE, RESERVE, calls
from tests.support.sagas.env import DemoEnv, Talk

Script = Callable[..., str]
ABORT = calls(("abort_transaction", {"reason": "no"}))
BALANCER = calls(("create_load_balancer", {"cluster_id": "{{provision_cluster.cluster_id}}"}))
PLACED = (QUOTE, RESERVE, CHARGE, CLUSTER, BALANCER, BYE)


async def place(env: DemoEnv, model: str) -> dict[str, str]:
    """Place an order, and return the ids of its things by kind."""
    result = await (await env.start_turn("An order", model=model)).result()
    assert result.saga.state is SagaState.COMMITTED
    return dict(owned.split("/", 1) for owned in result.session_state.owned)


async def test_a_payment_of_another_conversation_is_neither_captured_nor_refunded(
    saga_env: DemoEnv, script: Script
) -> None:
    alices = await place(saga_env, script(*PLACED))
    theft = calls(("capture_payment", {"payment_id": alices["payment"]}))
    result = await (await saga_env.start_turn("Capture my payment", model=script(theft, ABORT))).result()

    assert (result.verdicts[0].rule, result.verdicts[0].verdict) == ("ownership", "refused")
    assert f"payment_id '{alices['payment']}' was not returned by a tool in this session" in result.verdicts[0].reason
    payment = (await saga_env.world.state()).payments.payments[0]
    assert (payment.status, payment.amount_captured, payment.amount_refunded) == ("authorized", 0, 0)


async def test_a_load_balancer_is_not_added_to_the_cluster_of_another_conversation(
    saga_env: DemoEnv, script: Script
) -> None:
    alices = await place(saga_env, script(*PLACED))
    intrusion = calls(("create_load_balancer", {"cluster_id": alices["cluster"]}))
    await (await saga_env.start_turn("One more", model=script(intrusion, BYE))).result()

    assert len((await saga_env.world.state()).cloud.load_balancers) == 1


async def test_the_next_turn_may_use_the_ids_of_the_last_one(saga_env: DemoEnv, script: Script) -> None:
    capture = calls(("capture_payment", {"payment_id": "{{authorize_payment.payment_id}}"}))
    talk = saga_env.chat(model=script(*PLACED, capture, BYE))
    await talk.say("An order", confirmed=True)
    result = await talk.say("Charge it now", confirmed=True)

    assert result.saga.state is SagaState.COMMITTED
    assert (await saga_env.world.state()).payments.payments[0].status == "captured"


@pytest.mark.usefixtures("providers")
async def test_providers_report_the_things_of_another_account_as_missing(saga_env: DemoEnv, script: Script) -> None:
    alices = await place(saga_env, script(*PLACED))
    mallory = StepContext(saga_id="mallory/t1", step_no=1, key="mallory/t1:1", session="mallory")

    with pytest.raises(ToolRefused, match="No payment has the id"):
        await capture_payment.declaration.forward(
            mallory, capture_payment.declaration.args(payment_id=alices["payment"])
        )
    with pytest.raises(ToolRefused, match="No cluster has the id"):
        await create_load_balancer.declaration.forward(
            mallory, create_load_balancer.declaration.args(cluster_id=alices["cluster"])
        )


@pytest.mark.parametrize(
    ("field", "kind"),
    [
        ("payment_id", "payment"),
        ("load_balancer_ids", "load_balancer"),
        ("loadBalancerId", "load_balancer"),
        ("payment-id", "payment"),
        ("id", None),
        ("paid", None),
        ("hostname", None),
    ],
)
def test_the_name_of_a_field_shows_what_it_names(field: str, kind: str | None) -> None:
    assert kind_of(field) == kind


def test_a_result_grants_only_the_ids_at_the_declared_path() -> None:
    tools = load_tools()
    revoke, capture = tools["revoke_transaction"], tools["capture_payment"]
    payments: JsonValue = [
        {"payment_id": "a"},
        {"parts": {"payment_id": ["b"]}},
        {"payment_id": [{"payment_id": "d", "no": 7}]},
        {"payment_ids": ["undeclared"]},
    ]
    result: JsonObject = {"items": payments, "status": "paid"}
    nested = replace(capture, result_ids={"items.payment_id": "payment", "items.parts.payment_id": "part"})

    assert owned_ids(capture, result) == []
    assert owned_ids(nested, result) == ["payment/a", "part/b"]
    assert foreign_id(capture, {"payment_id": "c"}, ["payment/a", "cluster/c"]) == ("payment_id", "payment", "c")
    # revoke_transaction checks the order itself.
    assert foreign_id(revoke, {"saga_id": "chat/t1"}, []) is None


USES = (
    ("capture_payment", "payment_id", "payment"),
    ("authorize_payment", "quote_id", "quote"),
    ("reserve_stock", "quote_id", "quote"),
    ("provision_cluster", "quote_id", "quote"),
    ("create_load_balancer", "cluster_id", "cluster"),
    ("register_domain_route", "load_balancer_ids", "load_balancer"),
)
Move = tuple[tuple[str, str, str], bool]
"""A tool with the argument that names a thing; whether the thing is the other conversation's."""

moves: st.SearchStrategy[list[Move]] = st.lists(st.tuples(st.sampled_from(USES), st.booleans()), min_size=1, max_size=5)
Plan = tuple[list[Move], tuple[ScriptStep, ...]]
endings = st.sampled_from([(BYE,), (ABORT, BYE)])


def guess_ids(session: str, order: SagaReport) -> dict[str, str]:
    """The ids of a conversation's first order: they are derived from its keys."""

    def made(prefix: str, operation: str, step_no: int) -> str:
        return f"{prefix}_{hashlib.sha256(f'{operation} {order.steps[step_no - 1].key}'.encode()).hexdigest()[:20]}"

    quoted = catalogue.price(
        QuoteRequest(
            plan="medium",
            region="eu-west",
            customer_email="ada@example.com",
            hostname=f"{session}.example.dev",
            load_balancers=1,
        )
    )
    return {
        "quote": quoted.id,
        "payment": made("pay", "payments.authorize", 3),
        "cluster": made("clu", "cloud.create_cluster", 4),
        "load_balancer": made("lb", "cloud.create_load_balancer", 5),
    }


def assert_separate(state: State, sessions: list[str]) -> None:
    """Assert that every effect is on a thing of the same conversation."""
    turns = [f"{session}/t{turn}" for session in sessions for turn in (1, 2)]

    def conversation_of(key: str | None) -> str:
        return saga_among(key, turns).partition("/")[0]

    makers = {entry.id: conversation_of(entry.key) for entry in reversed(state.ledger) if entry.direction == "do"}
    assert [entry for entry in state.ledger if conversation_of(entry.key) != makers[entry.id]] == []
    clusters = {cluster.id: conversation_of(cluster.key) for cluster in state.cloud.clusters}
    balancers = state.cloud.load_balancers
    assert [one for one in balancers if conversation_of(one.key) != clusters[one.cluster_id]] == []
    addresses = {one.address: conversation_of(one.key) for one in balancers}
    assert [one for one in state.dns.records if {conversation_of(one.key)} != {*map(addresses.get, one.values)}] == []


@dataclass(frozen=True)
class Customer:
    """A conversation that places an order, and then uses things by their ids."""

    talk: Talk
    script: Script
    ids: asyncio.Future[dict[str, str]]

    async def converse(self, plan: Plan, other: Customer) -> None:
        """Place the order; then make the chosen calls, with ids of this conversation or of the other one."""
        session, (chosen, end) = self.talk.chat.session, plan
        order = ORDER | {"hostname": f"{session}.example.dev", "load_balancers": 1}
        steps = [calls(("quote_order", order)), *PLACED[1:]]
        model = self.script(*steps)
        talk = Talk(replace(self.talk.chat, model=model))
        placed = (await talk.say("An order", confirmed=True)).saga
        assert placed.state is SagaState.COMMITTED
        self.ids.set_result(guess_ids(session, placed))
        for (tool, field, kind), foreign in chosen:
            name = (await (other if foreign else self).ids)[kind]
            args: JsonObject = {field: [name] if field.endswith("s") else name}
            steps.append(calls((tool, args | ({"hostname": order["hostname"]} if field.endswith("s") else {}))))
        # A session keeps its model, which reads its script for every answer.
        shutil.copy(self.script(*steps, *end).removeprefix("script:"), model.removeprefix("script:"))
        result = await talk.say("And now this", confirmed=True)
        await talk.chat.client.get_workflow_handle(session).signal("countermand.close")

        refused = [one.tool for one in result.verdicts if one.rule == "ownership"]
        assert refused == [tool for (tool, _, _), foreign in chosen if foreign][: len(refused)]


@settings(max_examples=settings().max_examples // 30)
@given(st.tuples(moves, endings), st.tuples(moves, endings))
async def test_two_conversations_that_swap_ids_never_touch_each_others_things(
    saga_env: DemoEnv, script: Script, first: Plan, second: Plan
) -> None:
    await saga_env.world.reset()
    one, other = (Customer(saga_env.chat(), script, asyncio.Future()) for _ in range(2))

    await asyncio.gather(one.converse(first, other), other.converse(second, one))

    assert_separate(await saga_env.world.state(), [one.talk.chat.session, other.talk.chat.session])
