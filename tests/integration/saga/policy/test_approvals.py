"""Approvals are bound to a call's arguments, and are decided once, from any client, or too late."""

import asyncio
import base64
import uuid
from collections.abc import Callable
from datetime import timedelta

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from temporalio.client import Client

from countermand import Policy, Principal, SagaState
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.chat.turn_io import TurnInput
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.runtime.worker import build_worker
from countermand.saga.audit.keys import LocalSigner
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.approvals import ApprovalStatus, NotApprovable, decide_approval, pending_approvals
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.models.chat_orders import (
    BYE,
    CHARGE,
    CLUSTER,
    KINDS,
    ORDER,
    QUOTE,
    QUOTED,
    RESERVE,
    TEXT,
    calls,
)
from tests.support.models.desks import order_desk
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv, SagaEnv
from tests.support.sagas.planned_orders import active_kinds


def desk_with_approvals(**policies: str) -> ChatGraph:
    return order_desk(Policy(approvals=policies))


async def test_a_granted_call_is_made_and_the_order_continues(saga_env: DemoEnv) -> None:
    turn = await saga_env.start_turn(TEXT, graph=desk_with_approvals(authorize_payment="always"))
    (request,) = await wait_for_approvals(turn)
    before = await saga_env.world.operations()

    answered = await decide_approval(saga_env.client, request.id, granted=True, by="grace", digest=request.digest)

    assert before == ["inventory.reserve"]
    assert (answered.answer, answered.by) == (ApprovalStatus.GRANTED, "grace")
    assert str(request.cost) == "185.00 USD"
    assert request.undo == "Void the authorization, or refund the payment if it has been captured since."
    assert (await turn.result()).saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == KINDS


async def test_a_call_refused_by_an_operator_is_not_made_and_the_agent_receives_the_reason(saga_env: DemoEnv) -> None:
    turn = await saga_env.start_turn(TEXT, graph=desk_with_approvals(authorize_payment="always"))
    (request,) = await wait_for_approvals(turn)

    await decide_approval(saga_env.client, request.id, granted=False, by="grace", reason="over budget")
    result = await turn.result()

    assert result.saga.state is SagaState.COMPENSATED
    assert "the approval was refused: over budget" in result.text
    assert await saga_env.world.operations() == ["inventory.reserve", "inventory.release"]


@pytest.mark.parametrize(("policy", "asks"), [("above 18500", False), ("above 18499", True), ("never", False)])
async def test_an_approval_by_amount_is_required_above_it(saga_env: DemoEnv, policy: str, asks: bool) -> None:
    turn = await saga_env.start_turn(TEXT, model="stub:cashier", graph=desk_with_approvals(authorize_payment=policy))
    if asks:
        (request,) = await wait_for_approvals(turn)
        await decide_approval(saga_env.client, request.id, granted=True, by="grace")

    assert (await turn.result()).saga.state is SagaState.COMMITTED


async def test_a_second_decision_returns_the_first_one(saga_env: DemoEnv) -> None:
    turn = await saga_env.start_turn(TEXT, model="stub:cashier", graph=desk_with_approvals(authorize_payment="always"))
    (request,) = await wait_for_approvals(turn)

    first = await decide_approval(saga_env.client, request.id, granted=True, by="grace")
    second = await decide_approval(saga_env.client, request.id, granted=False, by="mallory")
    await turn.result()
    after_the_end = await decide_approval(saga_env.client, request.id, granted=False, by="mallory")

    assert first == second == after_the_end


async def test_a_decision_for_other_arguments_is_refused(saga_env: DemoEnv) -> None:
    turn = await saga_env.start_turn(TEXT, graph=desk_with_approvals(authorize_payment="always"))
    (request,) = await wait_for_approvals(turn)

    with pytest.raises(NotApprovable, match="the tool or the arguments differ"):
        await decide_approval(saga_env.client, request.id, granted=True, by="grace", digest="sha256:" + "0" * 64)
    await turn.cancel()
    await turn.result()

    assert await saga_env.world.active_effects() == []


async def test_a_cancelled_turn_withdraws_its_approval_requests(saga_env: DemoEnv) -> None:
    turn = await saga_env.start_turn(TEXT, model="stub:cashier", graph=desk_with_approvals(capture_payment="always"))
    (request,) = await wait_for_approvals(turn)

    await turn.cancel(reason="the customer left")
    result = await turn.result()

    assert result.saga.cancelled
    assert await saga_env.world.active_effects() == []
    with pytest.raises(NotApprovable, match="too late, it was withdrawn"):
        await decide_approval(saga_env.client, request.id, granted=True, by="grace")


async def test_a_decision_of_another_user_of_the_machine_is_refused(saga_env: DemoEnv) -> None:
    alice, mallory = (LocalSigner(Ed25519PrivateKey.generate()) for _ in range(2))
    options = saga_env.options.model_copy(update={"approver": base64.b64encode(alice.public).decode()})
    request = TurnInput(
        text=TEXT,
        model="stub:cashier",
        graph=saga_env.serve(desk_with_approvals(authorize_payment="always")),
        confirmed=True,
        options=options,
    )
    turn = await saga_env.client.start_workflow(
        GraphTurn.run, request, id=saga_env.new_id(), task_queue=saga_env.task_queue
    )
    (waiting,) = await wait_for_approvals(turn)

    for signer in (None, mallory):
        with pytest.raises(NotApprovable, match="not signed by the user who started the servers"):
            await decide_approval(saga_env.client, waiting.id, granted=True, by="alice", signer=signer)
    await decide_approval(saga_env.client, waiting.id, granted=True, by="alice", signer=alice)

    assert (await turn.result()).saga.state is SagaState.COMMITTED


async def test_who_sent_a_message_can_not_approve_its_calls(saga_env: DemoEnv) -> None:
    desk = order_desk(Policy(approvals={"authorize_payment": "always"}, four_eyes=True))
    order = TurnInput(
        text=TEXT,
        model="stub:cashier",
        graph=saga_env.serve(desk),
        confirmed=True,
        principal=Principal(user="ada"),
        options=saga_env.options,
    )
    turn = await saga_env.client.start_workflow(
        GraphTurn.run, order, id=saga_env.new_id(), task_queue=saga_env.task_queue
    )
    (waiting,) = await wait_for_approvals(turn)

    with pytest.raises(NotApprovable, match="ada requested it, so another person must approve it"):
        await decide_approval(saga_env.client, waiting.id, granted=True, by="ada")
    with pytest.raises(NotApprovable, match="another person must approve it"):
        await decide_approval(saga_env.client, waiting.id, granted=True, by="ada.oidc-0123456789ab")
    await decide_approval(saga_env.client, waiting.id, granted=True, by="grace")

    assert (await turn.result()).saga.state is SagaState.COMMITTED


async def test_four_eyes_need_a_known_sender(saga_env: DemoEnv) -> None:
    desk = order_desk(Policy(approvals={"authorize_payment": "always"}, four_eyes=True))
    result = await (await saga_env.start_turn(TEXT, graph=desk)).result()

    assert "the user is unknown" in str(result.saga.cause)
    assert await saga_env.world.active_effects() == []


async def test_an_approval_request_expires(saga_env: DemoEnv) -> None:
    """On the real server: the time-skipping one loses a turn whose run ends as it is cancelled (sdk-java 2391)."""
    desk = order_desk(Policy(approvals={"authorize_payment": "always"}, approval_within=timedelta(seconds=1)))
    result = await (await saga_env.start_turn(TEXT, graph=desk)).result()

    assert result.saga.state is SagaState.COMPENSATED
    assert "the approval expired" in result.text
    with pytest.raises(NotApprovable, match="too late"):
        await decide_approval(saga_env.client, f"{result.saga.id}:3", granted=True, by="grace")


async def test_two_requests_of_one_message_are_decided_separately(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    balancer: tuple[str, JsonObject] = ("create_load_balancer", {"cluster_id": "{{provision_cluster.cluster_id}}"})
    quote = ("quote_order", ORDER)
    model = script(QUOTE, RESERVE, CHARGE, CLUSTER, calls(balancer, quote, balancer), BYE)
    turn = await saga_env.start_turn(TEXT, model=model, graph=desk_with_approvals(create_load_balancer="always"))
    first, second = await wait_for_approvals(turn, 2)

    await asyncio.gather(
        decide_approval(saga_env.client, first.id, granted=False, by="grace", reason="one is enough"),
        decide_approval(saga_env.client, second.id, granted=True, by="grace"),
    )
    result = await turn.result()

    outcomes = [step.outcome for step in result.saga.steps if step.tool == "create_load_balancer"]
    # A call becomes a step when it is sent again, so their order depends on which decision arrives first.
    assert sorted(map(str, outcomes)) == ["done", "refused"]
    assert [step.tool for step in result.saga.steps].count("quote_order") == 2
    assert (await saga_env.world.operations()).count("cloud.create_load_balancer") == 1


async def test_an_approval_request_survives_its_worker(temporal_local: Client, world: WorldUnderTest) -> None:
    queue = f"test-{uuid.uuid4().hex[:12]}"
    served = SagaEnv(temporal_local, queue).serve(desk_with_approvals(authorize_payment="always"))
    order = TurnInput(text=TEXT, model="stub:cashier", graph=served, confirmed=True)

    async def listed() -> list[str]:
        return [one.id for one in (await pending_approvals(temporal_local)).requests if one.id.startswith(queue)]

    async with providers_at(world.url), build_worker(temporal_local, task_queue=queue):
        turn = await temporal_local.start_workflow(GraphTurn.run, order, id=queue, task_queue=queue)
        await wait_for_approvals(turn)
    async with providers_at(world.url), build_worker(temporal_local, task_queue=queue):
        await until(listed)
        await decide_approval(temporal_local, (await listed())[0], granted=True, by="grace")
        result = await turn.result()

    assert result.saga.state is SagaState.COMMITTED
    assert (await world.operations()).count("payments.authorize") == 1


async def test_an_unknown_approval_can_not_be_granted(saga_env: DemoEnv) -> None:
    with pytest.raises(NotApprovable, match="unknown approval 'nobody/t1:3'"):
        await decide_approval(saga_env.client, "nobody/t1:3", granted=True, by="grace")


async def test_without_an_approval_an_irreversible_call_is_not_made(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    model = script(QUOTE, calls(("send_confirmation", QUOTED)), BYE)
    turn = await saga_env.start_turn(TEXT, model=model, graph=desk_with_approvals(send_confirmation="irreversible"))
    (request,) = await wait_for_approvals(turn)

    await decide_approval(saga_env.client, request.id, granted=False, by="grace")

    assert request.undo == "nothing: it can't be undone, and all earlier steps become final"
    assert (await turn.result()).ending == "compensated"
    assert await saga_env.world.ledger() == []
