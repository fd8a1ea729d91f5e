"""The scripted model follows its script, and reports where a run differs from it."""

from collections.abc import Callable
from pathlib import Path

import pytest
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
from pydantic import BaseModel

from countermand import SagaState
from countermand.agents.messages import NoticeKind, as_notice
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.resolve import load_model
from countermand.agents.models.scripted import (
    RawCall,
    ScriptCall,
    ScriptedModel,
    ScriptExpectation,
    ScriptMismatch,
    ScriptStep,
)
from countermand.saga import CauseKind
from tests.support.sagas.env import DemoEnv

ORDER = {"plan": "small", "region": "eu-west", "email": "ada@example.com", "hostname": "ada.example.dev"}

ASK = ScriptStep(
    expect=ScriptExpectation(said="small environment", offered=("quote_order",)),
    calls=(ScriptCall(tool="quote_order", args={**ORDER}),),
)
RESERVE = ScriptStep(
    expect=ScriptExpectation(last_tool="quote_order"),
    calls=(ScriptCall(tool="reserve_stock", args={"quote_id": "{{quote_order.quote_id}}"}),),
)
BYE = ScriptStep(say="It is reserved.")


class QuoteOrder(BaseModel):
    """A tool that the model may call."""


class Pay(BaseModel):
    """Another tool."""


def model(*steps: ScriptStep) -> ScriptedModel:
    return ScriptedModel(steps=steps)


def call(message: AIMessage) -> tuple[str, object]:
    return message.tool_calls[0]["name"], message.tool_calls[0]["args"]


def asked(*results: tuple[str, str]) -> list[BaseMessage]:
    """A conversation with a call for each result."""
    messages: list[BaseMessage] = [HumanMessage("A small environment, please")]
    for no, (tool, result) in enumerate(results):
        messages += [AIMessage("", tool_calls=[{"name": tool, "args": {}, "id": f"c{no}"}])]
        messages += [ToolMessage(result, name=tool, tool_call_id=f"c{no}")]
    return messages


def test_the_conversation_determines_the_next_step() -> None:
    scripted = model(ScriptStep(say="one"), ScriptStep(say="two"))
    begin: list[BaseMessage] = [HumanMessage("hi")]

    assert [scripted.invoke(begin).text, scripted.invoke(begin).text] == ["one", "one"]
    assert scripted.invoke([*begin, AIMessage("one"), HumanMessage("and?")]).text == "two"


def test_the_report_of_a_rollback_is_not_a_step() -> None:
    scripted = model(ScriptStep(say="one"), ScriptStep(say="two"))

    report = as_notice(AIMessage("Rolled back: the card was declined."), NoticeKind.ROLLBACK)

    assert scripted.invoke([HumanMessage("hi"), report]).text == "one"


@pytest.mark.parametrize(
    ("reference", "value"),
    [
        ("{{quote.id}}", "q2"),
        ("{{quote[0].id}}", "q1"),
        ("{{ quote.total.amount }}", 14900),
        ("pay {{quote.total.amount}} for {{quote[0].id}}", "pay 14900 for q1"),
    ],
)
def test_arguments_are_filled_from_earlier_results(reference: str, value: object) -> None:
    said = asked(("quote", '{"id": "q1"}'), ("quote", '{"id": "q2", "total": {"amount": 14900}}'))
    pay = ScriptStep(calls=(ScriptCall(tool="pay", args={"what": reference, "all": [{"of": reference}]}),))

    assert call(model(BYE, BYE, pay).invoke(said)) == ("pay", {"what": value, "all": [{"of": value}]})


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (
            ScriptStep(expect=ScriptExpectation(said="a large one"), say="x"),
            "the script, step 1: expected the user to say 'a large one', got 'A small environment, please'",
        ),
        (
            ScriptStep(expect=ScriptExpectation(last_tool="pay"), say="x"),
            "the script, step 1: expected a result of pay, got a message of type human: 'A small environment, please'",
        ),
        (
            ScriptStep(expect=ScriptExpectation(agent="billing"), say="x"),
            "the script, step 1: expected the agent billing, got none",
        ),
        (
            ScriptStep(expect=ScriptExpectation(offered=("Pay", "refund")), say="x"),
            "the script, step 1: expected the tools refund to be offered, got QuoteOrder, Pay",
        ),
        (
            ScriptStep(calls=(ScriptCall(tool="pay", args={"id": "{{quote.id}}"}),)),
            "the script, step 1: expected a result for {{quote.id}}, got 0 results of quote",
        ),
    ],
)
def test_a_mismatch_names_the_step_and_the_expected_and_actual_values(step: ScriptStep, message: str) -> None:
    with pytest.raises(ScriptMismatch) as caught:
        model(step).bind_tools([QuoteOrder, Pay]).invoke(asked())

    assert caught.value.message == message


def test_a_missing_field_of_a_result_is_named() -> None:
    step = ScriptStep(calls=(ScriptCall(tool="pay", args={"id": "{{quote.total.amount}}"}),))

    with pytest.raises(ScriptMismatch, match=r"step 2: expected 'total' for .*, got \{\"id\": \"q1\"\}"):
        model(BYE, step).invoke(asked(("quote", '{"id": "q1"}')))


def test_a_reference_into_a_plain_text_is_a_mismatch() -> None:
    step = ScriptStep(calls=(ScriptCall(tool="pay", args={"id": "{{quote.id}}"}),))

    with pytest.raises(ScriptMismatch, match=r"step 2: expected JSON for \{\{quote.id\}\}, got 'ten euros'"):
        model(BYE, step).invoke(asked(("quote", "ten euros")))


def test_a_run_that_is_longer_than_its_script_fails() -> None:
    with pytest.raises(ScriptMismatch, match="step 2: expected no more model calls, the script has 1 steps"):
        model(BYE).invoke([HumanMessage("hi"), AIMessage("It is reserved."), HumanMessage("and now?")])


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("- say: [", "script {path}: "),
        ("say: hello", "script {path}: the file: Input should be a valid tuple"),
        ("- say: hello\n- sy: hello", "script {path}: step 2.sy: Extra inputs are not permitted"),
        ("- expect: {said: hi}", "script {path}: step 1: an empty step"),
    ],
)
def test_an_invalid_script_is_refused_with_the_step_and_the_field(tmp_path: Path, text: str, problem: str) -> None:
    path = tmp_path / "script.yaml"
    path.write_text(text)

    with pytest.raises(ModelUnavailable) as caught:
        load_model(f"script:{path}")

    assert str(caught.value).startswith(problem.format(path=path))


async def test_a_turn_follows_its_script(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    turn = await saga_env.start_turn("A small environment", model=script(ASK, RESERVE, BYE))
    result = await turn.result()

    assert (result.text, result.saga.state) == ("It is reserved.", SagaState.COMMITTED)
    assert await saga_env.world.operations() == ["inventory.reserve"]


async def test_a_turn_that_differs_from_its_script_is_rolled_back(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    wrong = ScriptStep(expect=ScriptExpectation(last_tool="authorize_payment"), say="x")
    turn = await saga_env.start_turn("A small environment", model=script(ASK, RESERVE, wrong))
    result = await turn.result()

    assert result.saga.cause is not None
    assert result.saga.cause.kind is CauseKind.MODEL
    assert "step 3: expected a result of authorize_payment, got a result of reserve_stock" in result.saga.cause.message
    assert await saga_env.world.active_effects() == []


async def test_a_call_without_valid_json_is_refused(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    garbled = ScriptStep(raw_calls=(RawCall(tool="quote_order", args='{"plan": "sm'),))
    turn = await saga_env.start_turn("A small environment", model=script(garbled, BYE))
    result = await turn.result()

    told = [message.text for message in result.messages if isinstance(message, ToolMessage)]
    assert "was not run: make it again" in told[0]
    assert result.text == "It is reserved."
