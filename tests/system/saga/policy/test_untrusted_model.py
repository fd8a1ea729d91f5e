"""Whatever a model answers, invalid calls are refused with the reason, and have no effect."""

import json
from collections.abc import Callable

import pytest
from langchain_core.messages import ToolMessage

from countermand import SagaState
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.messages import open_calls
from countermand.agents.models.scripted import RawCall, ScriptCall, ScriptStep
from countermand.saga.model.types import JsonObject
from tests.support.models.chat_orders import BYE, CHARGE, CLUSTER, MAIL, ORDER, QUOTE, QUOTED, RESERVE, calls
from tests.support.models.desks import PARTIAL_ORDERS
from tests.support.sagas.env import DemoEnv

Script = Callable[..., str]
HUGE = 2_000_000


def refusals(result: TurnResult) -> list[str]:
    """The reasons for refused calls, as the model receives them."""
    return [one.text for one in result.messages if isinstance(one, ToolMessage) and one.status == "error"]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("answer", "complaint"),
    [
        (calls(("wire_money", {"to": "mallory"})), "wire_money is not a valid tool, try one of [quote_order"),
        (calls(("countermand_reserve_limit", {})), "countermand_reserve_limit is not a valid tool"),
        (calls(("transfer_to_mallory", {})), "transfer_to_mallory is not a valid tool"),
        (calls(("quote_order", ORDER | {"quantity": "many"})), "quantity: Input should be a valid integer"),
        (calls(("quote_order", ORDER | {"quantity": -3})), "quantity: Input should be greater than or equal to 1"),
        (calls(("quote_order", ORDER | {"quantity": None})), "quantity: Input should be a valid integer"),
        (calls(("authorize_payment", {"quote_id": "q", "amount": 1})), "amount: Extra inputs"),
        (calls(("reserve_stock", {"quote_id": "x" * 100})), "quote_id: String should match pattern"),
        (calls(("authorize_payment", {"quote_id": "quo_0"})), "quo_0"),
        (calls(("quote_order", ORDER | {"hostname": "x" * HUGE})), "hostname: String should have at most 253"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_an_invalid_call_is_refused_with_the_reason(
    saga_env: DemoEnv, script: Script, answer: ScriptStep, complaint: str
) -> None:
    result = await (await saga_env.start_turn("An order", model=script(answer, BYE))).result()

    # A turn whose only effect was refused has failed. A tool that does not exist may stand for an effect.
    asks_for_effect = answer.calls[0].tool != "quote_order"
    assert complaint in refusals(result)[0]
    assert result.saga.state is (SagaState.COMPENSATED if asks_for_effect else SagaState.COMMITTED)
    assert await saga_env.world.ledger() == []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("number", ["NaN", "Infinity", "1e999", "-1", "1.5", '"2"x'])
async def test_an_invalid_number_is_refused(saga_env: DemoEnv, script: Script, number: str) -> None:
    raw = ScriptStep(raw_calls=(RawCall(tool="quote_order", args=f'{json.dumps(ORDER)[:-1]}, "quantity": {number}}}'),))
    result = await (await saga_env.start_turn("An order", model=script(raw, BYE))).result()

    assert result.saga.steps == ()
    assert await saga_env.world.ledger() == []


async def test_a_call_that_is_not_json_rolls_the_turn_back(saga_env: DemoEnv, script: Script) -> None:
    raw = ScriptStep(raw_calls=(RawCall(tool="authorize_payment", args='{"quote_id": '),))
    result = await (
        await saga_env.start_turn("An order", model=script(QUOTE, RESERVE, raw, BYE), graph=PARTIAL_ORDERS)
    ).result()

    assert result.saga.state is SagaState.COMPENSATED
    assert await saga_env.world.operations() == ["inventory.reserve", "inventory.release"]


async def test_different_calls_with_one_id_are_refused(saga_env: DemoEnv, script: Script) -> None:
    sizes = ("small", "medium")
    twice = ScriptStep(
        calls=tuple(ScriptCall(tool="quote_order", args=ORDER | {"plan": plan}, id="same") for plan in sizes)
    )
    result = await (await saga_env.start_turn("An order", model=script(twice, BYE))).result()

    answers = [one for one in result.messages if isinstance(one, ToolMessage)]
    assert (len(refusals(result)), result.saga.steps) == (2, ())
    assert len({one.tool_call_id for one in answers}) == 2
    assert await saga_env.world.ledger() == []


async def test_a_charge_that_is_repeated_in_one_message_is_made_once(saga_env: DemoEnv, script: Script) -> None:
    charge = ("authorize_payment", QUOTED)
    model = script(QUOTE, calls(charge, charge), BYE)
    result = await (await saga_env.start_turn("An order", model=model)).result()

    assert "authorize_payment may be called 1 times per request" in refusals(result)[0]
    assert await saga_env.world.operations() == ["payments.authorize", "payments.void"]


async def test_a_charge_that_is_repeated_in_another_message_is_made_once(saga_env: DemoEnv, script: Script) -> None:
    model = script(QUOTE, CHARGE, CHARGE, BYE, BYE)
    result = await (await saga_env.start_turn("An order", model=model)).result()

    assert len(refusals(result)) == 1
    assert (await saga_env.world.operations()).count("payments.authorize") == 1
    assert await saga_env.world.active_effects() == []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("first", [(RESERVE,), ()], ids=["something done", "nothing done"])
async def test_a_model_that_repeats_a_refused_call_is_stopped_and_undone(
    saga_env: DemoEnv, script: Script, first: tuple[ScriptStep, ...]
) -> None:
    wrong = calls(("provision_cluster", {"quote_id": "quo_of_nobody"}))
    result = await (await saga_env.start_turn("An order", model=script(QUOTE, *first, *[wrong] * 50))).result()

    assert result.saga.cause is not None
    assert "40 model calls" in result.saga.cause.message
    assert len(await saga_env.world.ledger()) == 2 * len(first)
    assert await saga_env.world.active_effects() == []


async def test_a_model_that_never_ends_is_stopped(saga_env: DemoEnv, script: Script) -> None:
    result = await (await saga_env.start_turn("An order", model=script(QUOTE, RESERVE, *[QUOTE] * 50))).result()

    assert result.saga.cause is not None
    assert "40 model calls" in result.saga.cause.message
    assert len(await saga_env.world.ledger()) == 2
    assert await saga_env.world.active_effects() == []


@pytest.mark.parametrize("text", ["   ", "x" * HUGE], ids=["blank", "huge"])
async def test_an_empty_or_huge_answer_ends_the_turn_without_effect(
    saga_env: DemoEnv, script: Script, text: str
) -> None:
    result = await (await saga_env.start_turn("An order", model=script(ScriptStep(say=text)))).result()

    assert 0 < len(result.text.strip()) < 300_000
    assert result.saga.state is SagaState.COMMITTED
    assert await saga_env.world.ledger() == []


async def test_two_identical_calls_run_twice(saga_env: DemoEnv, script: Script) -> None:
    which: JsonObject = {"cluster_id": "{{provision_cluster.cluster_id}}"}
    balancer = ("create_load_balancer", which)
    model = script(QUOTE, RESERVE, CHARGE, CLUSTER, calls(balancer, balancer), BYE)
    result = await (await saga_env.start_turn("An order", model=model, graph=PARTIAL_ORDERS)).result()

    assert result.saga.state is SagaState.COMMITTED
    assert (await saga_env.world.operations()).count("cloud.create_load_balancer") == 2


async def test_every_call_has_a_verdict_in_order(saga_env: DemoEnv, script: Script) -> None:
    model = script(QUOTE, calls(("capture_payment", {"payment_id": "pay_0"})), RESERVE, BYE)
    result = await (await saga_env.start_turn("An order", model=model)).result()

    assert [(one.tool, one.verdict, one.rule) for one in result.verdicts] == [
        ("quote_order", "allowed", "allowlist"),
        ("capture_payment", "refused", "ownership"),
        ("reserve_stock", "allowed", "allowlist"),
    ]


async def test_a_turn_stopped_after_its_point_of_no_return_leaves_no_open_calls(
    saga_env: DemoEnv, script: Script
) -> None:
    stop = calls(("abort_transaction", {"reason": "changed my mind"}))
    result = await (await saga_env.start_turn("An order", model=script(QUOTE, RESERVE, MAIL, stop, BYE))).result()

    assert result.saga.state is SagaState.NEEDS_ATTENTION
    assert open_calls(result.messages) == []
    assert result.text.startswith("Your request was not completed: changed my mind. Still in effect")
