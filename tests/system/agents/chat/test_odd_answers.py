"""Whatever a model or a provider answers: effects are kept or undone, and the conversation continues."""

import json
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from langchain_core.messages import HumanMessage, ToolMessage
from pydantic import JsonValue

from countermand import SagaState
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.messages import open_calls, provider_messages
from countermand.agents.models.scripted import RawCall, ScriptCall, ScriptStep
from countermand.saga.model.types import JsonObject
from tests.support.models.chat_orders import BYE, ORDER, QUOTE, RESERVE, calls
from tests.support.models.desks import PARTIAL_ORDERS, one_agent
from tests.support.models.provider_rules import complaints
from tests.support.providers.account_payments import PAYMENTS
from tests.support.sagas.env import DemoEnv

Script = Callable[..., str]

CLERK = one_agent("pay_out")


@pytest.fixture(autouse=True)
def _no_payments() -> None:
    PAYMENTS.clear()


def refusals(result: TurnResult) -> list[str]:
    """The reasons for refused calls, as the model receives them."""
    return [one.text for one in result.messages if isinstance(one, ToolMessage) and one.status == "error"]


def next_request(*results: TurnResult) -> list[str]:
    """What any provider would reject in the request after these turns."""
    said = [message for result in results for message in (HumanMessage("Pay"), *result.messages)]
    assert open_calls(said) == []
    return complaints(provider_messages([*said, HumanMessage("And now?")]))


def pay(**args: JsonValue) -> ScriptStep:
    """A payment in raw JSON, so that YAML does not change its numbers."""
    whole = {"account": 7, "amount": 100, **args}
    return ScriptStep(raw_calls=(RawCall(tool="pay_out", args=json.dumps(whole)),))


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("args", "complaint"),
    [
        ({"amount": float("nan")}, "amount: Input should be a valid integer"),
        ({"note": "caf\ud800"}, "invalid arguments"),
        ({"amount": True}, "amount: Input should be a valid integer"),
        ({"amount": "100"}, "amount: Input should be a valid integer"),
        ({"amount": 100.0}, "amount: Input should be a valid integer"),
    ],
    ids=str,
)
async def test_an_invalid_value_is_refused_with_its_field_and_the_session_continues(
    saga_env: DemoEnv, script: Script, args: JsonObject, complaint: str
) -> None:
    talk = saga_env.chat(model=script(pay(**args), pay(), BYE, BYE), graph=CLERK)
    first, second = await talk.say("Pay"), await talk.say("Thanks")

    assert complaint in refusals(first)[0]
    assert (first.saga.state, list(PAYMENTS.values())) == (SagaState.COMMITTED, [100])
    assert second.text == "Done."
    assert next_request(first, second) == []


@pytest.mark.parametrize("large", [2**53 - 1, 2**53 + 1])
async def test_a_large_integer_reaches_its_tool_exactly(saga_env: DemoEnv, script: Script, large: int) -> None:
    talk = saga_env.chat(model=script(pay(account=large, amount=large), BYE, BYE), graph=CLERK)
    first, second = await talk.say("Pay"), await talk.say("Thanks")

    assert list(PAYMENTS.values()) == [large]
    assert (first.saga.state, second.text) == (SagaState.COMMITTED, "Done.")


async def test_a_result_outside_i_json_is_kept(saga_env: DemoEnv, script: Script) -> None:
    result = await saga_env.chat(model=script(pay(note="broken"), BYE), graph=CLERK).say("Pay")

    (paid, *_) = [json.loads(one.text) for one in result.messages if isinstance(one, ToolMessage)]
    assert (paid["id"], paid["note"]) == (2**60 + 1, "caf\ufffd")
    assert (result.saga.state, list(PAYMENTS.values())) == (SagaState.COMMITTED, [100])


async def test_a_call_is_undone_whatever_its_result_contains(saga_env: DemoEnv, script: Script) -> None:
    stop = calls(("abort_transaction", {"reason": "changed my mind"}))
    result = await saga_env.chat(model=script(pay(note="nan"), stop, BYE), graph=CLERK).say("Pay")

    assert (result.saga.state, PAYMENTS) == (SagaState.COMPENSATED, {})


async def test_a_result_that_can_not_be_kept_is_undone(saga_env: DemoEnv, script: Script) -> None:
    result = await saga_env.chat(model=script(pay(note="deep"), BYE), graph=CLERK).say("Pay")

    assert result.saga.cause is not None
    assert "its result can't be kept" in result.saga.cause.message
    assert (result.saga.state, PAYMENTS) == (SagaState.COMPENSATED, {})


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("levels", [63, 64, 120, 160, 200, 240, 900])
async def test_deeply_nested_arguments_roll_the_turn_back(saga_env: DemoEnv, script: Script, levels: int) -> None:
    deep = ScriptStep(raw_calls=(RawCall(tool="pay_out", args=f'{{"account": {"[" * levels}{"]" * levels}}}'),))
    result = await saga_env.chat(model=script(pay(), deep, BYE), graph=CLERK).say("Pay")

    assert [step.tool for step in result.saga.steps] == ["pay_out"]
    assert (result.saga.state, PAYMENTS) == (SagaState.COMPENSATED, {})


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("name", ["wire money!", "", "x" * 90, "functions.pay_out", "pay_out ", "9"])
async def test_a_tool_name_that_providers_reject_is_refused_and_not_sent_back(
    saga_env: DemoEnv, script: Script, name: str
) -> None:
    odd = ScriptStep(raw_calls=(RawCall(tool=name, args='{"account": 7, "amount": 100}', id="x" * 60),))
    talk = saga_env.chat(model=script(odd, BYE, BYE), graph=CLERK)
    first, second = await talk.say("Pay"), await talk.say("Thanks")

    assert refusals(first) == [f"Error: {name} is not a valid tool, try one of [pay_out, abort_transaction]."]
    assert (second.text, PAYMENTS) == ("Done.", {})
    assert next_request(first, second) == []


async def test_an_open_call_is_found_even_if_an_earlier_call_had_its_id(saga_env: DemoEnv, script: Script) -> None:
    stop = ScriptStep(calls=(ScriptCall(tool="abort_transaction", args={"reason": "changed my mind"}, id="call_0"),))
    quote = ScriptStep(calls=(ScriptCall(tool="quote_order", args=ORDER, id="call_0"),))
    talk = saga_env.chat(model=script(quote, stop, BYE, BYE))
    first, second = await talk.say("An order"), await talk.say("Thanks")

    assert (first.saga.state, second.text) == (SagaState.COMPENSATED, "Done.")
    assert next_request(first, second) == []


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (ScriptStep(refusal="I can't help with that."), "The model declined to answer: I can't help with that."),
        (ScriptStep(finish="refusal"), "The model declined to answer."),
        (ScriptStep(finish="content_filter"), "The provider's content filter stopped the model's answer."),
        (
            ScriptStep(say="It costs", finish="length"),
            "It costs … (cut: the model's answer reached its length limit and was cut off)",
        ),
        (ScriptStep(finish="stop"), "The model gave no answer."),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.parametrize("done", [0, 1], ids=["nothing done", "something done"])
async def test_an_unusable_answer_is_reported_and_effects_are_undone(
    saga_env: DemoEnv, script: Script, answer: ScriptStep, text: str, done: int
) -> None:
    steps = [QUOTE, RESERVE][: 2 * done]
    result = await (await saga_env.start_turn("An order", model=script(*steps, answer), graph=PARTIAL_ORDERS)).result()

    assert await saga_env.world.active_effects() == []
    assert len(await saga_env.world.ledger()) == 2 * done
    if done:
        assert result.saga.cause is not None
        assert result.saga.cause.message in text.lower()
        assert result.saga.state is SagaState.COMPENSATED
    else:
        assert result.text == text
    assert next_request(result) == []


async def test_an_effect_before_a_failed_model_call_is_undone(saga_env: DemoEnv, script: Script) -> None:
    result = await saga_env.chat(model=script(pay()), graph=CLERK).say("Pay")

    assert (result.saga.state, PAYMENTS) == (SagaState.COMPENSATED, {})
    assert result.text.startswith("Your request was not completed: our assistant was not available")


@pytest.mark.parametrize("finish", ["length", "max_tokens", "content_filter", "error"])
async def test_the_calls_of_a_truncated_answer_are_not_run(saga_env: DemoEnv, script: Script, finish: str) -> None:
    cut = ScriptStep(
        calls=(ScriptCall(tool="pay_out", args={"account": 7, "amount": 1}),),
        raw_calls=(RawCall(tool="pay_out", args='{"account": 7, "amo'),),
        finish=finish,
    )
    result = await saga_env.chat(model=script(cut, pay(), pay(), BYE), graph=CLERK).say("Pay")

    assert len(refusals(result)) == 2
    assert "may be incomplete" in refusals(result)[0]
    assert list(PAYMENTS.values()) == [100, 100]


def _raw(name: str, args: str, id_: str | None, finish: str | None) -> ScriptStep:
    return ScriptStep(raw_calls=(RawCall(tool=name, args=args, id=id_),), finish=finish)


_STEPS = st.one_of(
    st.builds(
        _raw,
        st.sampled_from(["pay_out", "abort_transaction", "wire money!", "", "x" * 90]),
        st.sampled_from(
            [
                '{"account": 7, "amount": 100}',
                "{}",
                '{"account": 9007199254740993, "amount": 1}',
                '{"reason": "\\ud800"}',
                "{",
                "[" * 15_000,
            ]
        ),
        st.sampled_from([None, "call_0", "x" * 60]),
        st.sampled_from([None, None, "length", "refusal"]),
    ),
    st.builds(ScriptStep, say=st.sampled_from(["Done.", " ", "\ud800"]), finish=st.sampled_from([None, "length"])),
    st.just(ScriptStep(refusal="No.")),
    st.just(calls(("pay_out", {"account": 7, "amount": 100}), ("abort_transaction", {"reason": "no"}))),
)


@settings(max_examples=settings().max_examples // 10)
@given(st.lists(st.lists(_STEPS, min_size=1, max_size=4), min_size=1, max_size=2))
async def test_a_turn_ends_and_the_next_request_is_valid(
    saga_env: DemoEnv, script: Script, turns: list[list[ScriptStep]]
) -> None:
    PAYMENTS.clear()
    models = [script(*steps, BYE, BYE) for steps in turns]
    results = [await (await saga_env.start_turn("Pay", model=model, graph=CLERK)).result() for model in models]

    for result in results:
        assert result.saga.state in {SagaState.COMMITTED, SagaState.COMPENSATED}
        assert next_request(result) == []
    standing = {step.key for one in results for step in one.saga.steps if one.saga.state is SagaState.COMMITTED}
    assert set(PAYMENTS) <= standing
