"""A model's script: its calls are steps; whatever goes wrong, nothing of it remains."""

import uuid
from collections.abc import Callable

import pytest
from temporalio.client import Client

from countermand import Policy, SagaState
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.chat.turn_io import TurnInput
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.agents.models.scripted import ScriptStep
from countermand.runtime.worker import build_worker
from countermand.saga.policy.approvals import decide_approval
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.models.chat_orders import BYE, KINDS, ORDER, TEXT, calls
from tests.support.models.desks import order_desk
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv, SagaEnv
from tests.support.sagas.planned_orders import active_kinds

PLACE = f"""
quote = quote_order(**{ORDER})["quote_id"]
reserve_stock(quote_id=quote)
payment = authorize_payment(quote_id=quote)
cluster = provision_cluster(quote_id=quote)
balancers = [create_load_balancer(cluster_id=cluster["cluster_id"]) for _ in range(2)]
register_domain_route(
    hostname="ada.example.dev",
    load_balancer_ids=[one["load_balancer_id"] for one in balancers],
)
capture_payment(payment_id=payment["payment_id"])
"""
MAIL = "send_confirmation(quote_id=quote)\n"


def desk(**approvals: str) -> ChatGraph:
    return order_desk(Policy(approvals=approvals), "run_plan_script")


ASKS = desk(send_confirmation="always")


def run_script(text: str) -> ScriptStep:
    return calls(("run_plan_script", {"script": text}))


async def test_a_script_places_an_order_after_the_approval_of_its_payment(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    model = script(run_script(PLACE + MAIL + 'print("placed")\npayment["status"]'), BYE)
    turn = await saga_env.start_turn(TEXT, model=model, graph=desk(authorize_payment="always"))
    (request,) = await wait_for_approvals(turn)
    before = await saga_env.world.operations()

    await decide_approval(saga_env.client, request.id, granted=True, by="grace", digest=request.digest)
    result = await turn.result()

    assert (before, result.saga.state) == (["inventory.reserve"], SagaState.COMMITTED)
    assert request.tool == "authorize_payment"
    assert await active_kinds(saga_env) == KINDS
    await saga_env.replay()


async def test_a_failing_provider_leaves_nothing_of_a_script(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    await saga_env.world.fault("dns.register", "http_503", retry_after_s=3600)
    turn = await saga_env.start_turn(TEXT, model=script(run_script(PLACE + MAIL), BYE), graph=ASKS)

    result = await turn.result()

    assert result.saga.state is SagaState.COMPENSATED
    assert await saga_env.world.active_effects() == []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("1 / 0", "line 2: ZeroDivisionError"),
        ("import asyncio\nawait asyncio.sleep(1)\nreserve_stock('q')", "takes keyword arguments only"),
        ("read_mail(address='ada@example.com')", "a script can't call read_mail"),
        ("abort_transaction(reason='no')", "a script can't call abort_transaction"),
        ("run_plan_script(script='1')", "a script can't call run_plan_script"),
        (f"for n in range(60): quote_order(**{ORDER})", "it makes more than 50 calls"),
    ],
)
async def test_a_script_that_fails_is_rolled_back(
    saga_env: DemoEnv, script: Callable[..., str], text: str, why: str
) -> None:
    model = script(run_script(f"reserve_stock(quote_id=quote_order(**{ORDER})['quote_id'])\n{text}"), BYE)

    result = await (await saga_env.start_turn(TEXT, model=model, graph=desk())).result()

    assert result.saga.state is SagaState.COMPENSATED
    assert result.saga.cause
    assert why in result.saga.cause.message
    assert await saga_env.world.active_effects() == []


async def test_another_worker_continues_a_script_that_waited_for_its_approval(
    temporal_local: Client, world: WorldUnderTest, script: Callable[..., str]
) -> None:
    queue = f"test-{uuid.uuid4().hex[:12]}"
    model = script(run_script(PLACE + MAIL), BYE)
    order = TurnInput(text=TEXT, model=model, graph=SagaEnv(temporal_local, queue).serve(ASKS), confirmed=True)
    async with providers_at(world.url), build_worker(temporal_local, task_queue=queue):
        turn = await temporal_local.start_workflow(GraphTurn.run, order, id=queue, task_queue=queue)
        (request,) = await wait_for_approvals(turn)
    before = await world.operations()
    async with providers_at(world.url), build_worker(temporal_local, task_queue=queue):
        await decide_approval(temporal_local, request.id, granted=True, by="grace")
        result = await turn.result()

    assert result.saga.state is SagaState.COMMITTED
    assert await world.operations() == [*before, "mail.send"]
    assert sorted(effect.kind for effect in await world.active_effects()) == KINDS


async def test_a_script_can_not_use_an_id_by_naming_it(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    placed = await (await saga_env.start_turn(TEXT, graph=desk())).result()
    foreign = (await saga_env.world.state()).payments.payments[0].id
    text = f"try:\n    capture_payment(payment_id='{foreign}')\nexcept RuntimeError as error:\n    print(error)"

    result = await (await saga_env.start_turn(TEXT, model=script(run_script(text), BYE), graph=desk())).result()

    assert placed.saga.state is SagaState.COMMITTED
    assert [one.rule for one in result.verdicts if one.tool == "capture_payment"] == ["ownership"]


async def test_what_a_failed_script_has_read_is_known_as_read(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    text = "answer = look_up_domain(hostname='ada.example.dev', kind='TXT')\nraise ValueError(str(answer))"
    model = script(run_script(text), BYE)

    result = await (await saga_env.start_turn(TEXT, model=model, graph=desk())).result()

    assert result.session_state.tainted
