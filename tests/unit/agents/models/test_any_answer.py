"""Whatever a model answers, every provider accepts the next request."""

import json
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from langchain_core.messages import AIMessage, AIMessageChunk, AnyMessage, HumanMessage, InvalidToolCall, ToolCall
from langchain_core.messages.tool import tool_call_chunk
from temporalio.contrib.pydantic import pydantic_data_converter

from countermand.agents.context.messages import (
    Notice,
    as_json,
    as_notice,
    call_ids,
    from_json,
    open_calls,
    provider_messages,
    refusal_message,
    refuse_open_calls,
)
from countermand.agents.models.answers import Finish, ModelAnswer, normalize_answer
from countermand.cache.values import Context
from tests.support.models.provider_rules import complaints

_ANY_TEXT = st.text(st.characters(exclude_categories=()), max_size=12)
_TEXTS = st.one_of(st.sampled_from(["", " ", "\n", "Done.", "\ud800", "\ud83d\ude00", "x" * 25_000]), _ANY_TEXT)
_NAMES = st.one_of(
    st.sampled_from(["quote_order", "wire money!", "", "functions.quote_order", "x" * 90, "9", "-", "é", "\udfff"]),
    _ANY_TEXT,
)
_IDS = st.one_of(st.none(), st.sampled_from(["", "call_0", "call_1", "c1", "c2", "x" * 60, "a.b", "\ud800"]), _ANY_TEXT)
_NUMBERS = st.one_of(
    st.integers(),
    st.sampled_from([2**53 - 1, 2**53, -(2**53), 2**63, 10**40]),
    st.floats(),
)
_JSON = st.recursive(
    st.one_of(st.none(), st.booleans(), _NUMBERS, _TEXTS),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(_ANY_TEXT, inner, max_size=3)),
    max_leaves=8,
)


def _nested(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels):
        value = [value]
    return value


_ARGS = st.one_of(
    st.dictionaries(_ANY_TEXT, _JSON, max_size=3),
    st.sampled_from([{"a": _nested(levels)} for levels in (50, 63, 64, 120, 200, 254, 400)]),
)
_RAW = st.one_of(
    _ARGS.map(json.dumps),
    _ANY_TEXT,
    st.sampled_from(["", "[1]", "null", '{"a": ', '{"a": NaN}', "[" * 15_000, '{"a": ' + "9" * 5_000 + "}"]),
)
_FINISHES = st.sampled_from([None, "stop", "length", "max_tokens", "content_filter", "refusal", "SAFETY", "stopstop"])


@st.composite
def answers(draw: st.DrawFn) -> AIMessage:
    """An answer as a provider's client returns it, complete or merged from a stream."""
    given_calls = draw(st.lists(st.tuples(_NAMES, _ARGS, _IDS), max_size=3))
    raw = draw(st.lists(st.tuples(_NAMES, _RAW, _IDS), max_size=2))
    finish = draw(_FINISHES)
    metadata: dict[str, Any] = {"finish_reason": finish} if finish else {}
    text = draw(_TEXTS)
    if draw(st.booleans()):
        sent = [(name, json.dumps(args), id_) for name, args, id_ in given_calls] + raw
        chunks = [tool_call_chunk(name=name, args=args, id=id_, index=no) for no, (name, args, id_) in enumerate(sent)]
        return AIMessageChunk(content=text, tool_call_chunks=chunks, response_metadata=metadata)
    return AIMessage(
        text,
        tool_calls=[ToolCall(name=name, args=args, id=id_, type="tool_call") for name, args, id_ in given_calls],
        invalid_tool_calls=[
            InvalidToolCall(name=name, args=args, id=id_, error=args, type="invalid_tool_call")
            for name, args, id_ in raw
        ],
        response_metadata=metadata,
    )


@st.composite
def conversations(draw: st.DrawFn) -> list[AnyMessage]:
    """Turns of a conversation, some of which are rolled back while they have open calls."""
    said: list[AnyMessage] = []
    for _ in range(draw(st.integers(1, 3))):
        turn: list[AnyMessage] = [HumanMessage(draw(st.sampled_from(["An order", " "])))]
        for _ in range(draw(st.integers(0, 3))):
            normalized = _normalized(draw(answers()), provider_messages([*said, *turn]))
            turn.append(normalized.message)
            if not normalized.message.tool_calls or draw(st.booleans()):
                break
            turn += [
                refusal_message(call, draw(st.sampled_from(["", "not run"]))) for call in normalized.message.tool_calls
            ]
        if not isinstance(turn[-1], AIMessage) or turn[-1].tool_calls or draw(st.booleans()):
            turn = [
                *refuse_open_calls(turn, "the transaction was rolled back"),
                as_notice(AIMessage("Rolled back: it was cancelled."), Notice.ROLLBACK),
            ]
        said += turn
    return [*said, HumanMessage("And now?")]


def _normalized(answer: AIMessage, prompt: Sequence[AnyMessage]) -> ModelAnswer:
    """The answer after a round trip through a payload."""
    normalized = normalize_answer(answer, used=call_ids(prompt))
    payloads = pydantic_data_converter.payload_converter.to_payloads([normalized])
    (read,) = pydantic_data_converter.payload_converter.from_payloads(payloads, [ModelAnswer])
    assert isinstance(read, ModelAnswer)
    return read


@given(conversations())
def test_the_next_request_is_valid_for_every_provider(said: list[AnyMessage]) -> None:
    context = Context(tenant="default", session="s", version=1, messages=as_json(said))
    read = from_json(Context.model_validate_json(context.canonical).messages)

    assert read == said
    assert open_calls(read) == []
    assert complaints(provider_messages(read)) == []


@given(answers())
def test_a_changed_call_is_never_run(answer: AIMessage) -> None:
    normalized = normalize_answer(answer)

    refused = normalized.invalid
    made = [(call["name"], call["args"]) for call in answer.tool_calls]
    for call in normalized.message.tool_calls:
        assert call["id"] in refused or (call["name"], call["args"]) in made
    if normalized.finish is not Finish.COMPLETE:
        assert {call["id"] for call in normalized.message.tool_calls} == refused.keys()
    assert normalized.message.text.strip() or normalized.message.tool_calls


@pytest.mark.parametrize(
    ("metadata", "finish"),
    [
        ({"finish_reason": "stop"}, Finish.COMPLETE),
        ({"finish_reason": "stopstop"}, Finish.COMPLETE),
        ({"finish_reason": "length"}, Finish.CUT),
        ({"finish_reason": "content_filter"}, Finish.FILTERED),
        ({"stop_reason": "end_turn"}, Finish.COMPLETE),
        ({"stop_reason": "max_tokens"}, Finish.CUT),
        ({"stop_reason": "refusal"}, Finish.REFUSED),
        ({"done_reason": "length"}, Finish.CUT),
        ({"finish_reason": "SAFETY"}, Finish.FILTERED),
        ({"finish_reason": "MALFORMED_FUNCTION_CALL"}, Finish.BROKEN_OFF),
        ({"prompt_feedback": {"block_reason": "PROHIBITED_CONTENT"}}, Finish.FILTERED),
        ({"prompt_feedback": {"block_reason": 0}, "finish_reason": "STOP"}, Finish.COMPLETE),
        ({"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}, Finish.CUT),
        ({"status": "completed"}, Finish.COMPLETE),
        ({}, Finish.BROKEN_OFF),
    ],
    ids=str,
)
def test_why_an_answer_ended_is_read_from_what_its_provider_says(metadata: dict[str, Any], finish: Finish) -> None:
    answer = AIMessage("It is reserved.", response_metadata=metadata)

    assert normalize_answer(answer, reason_expected=True).finish is finish


@pytest.mark.parametrize("text", ["", " \n"])
def test_an_answer_without_text_and_calls_is_empty(text: str) -> None:
    normalized = normalize_answer(AIMessage(text))

    assert (normalized.finish, normalized.message.text) == (Finish.EMPTY, "The model gave no answer.")


@settings(max_examples=20)
@given(st.lists(st.integers(0, 3), min_size=1, max_size=40))
def test_ids_that_a_server_numbers_per_message_are_made_unique(numbers: list[int]) -> None:
    said: list[AnyMessage] = []
    for number in numbers:
        call = ToolCall(name="quote_order", args={}, id=f"call_{number}", type="tool_call")
        said.append(_normalized(AIMessage("", tool_calls=[call]), said).message)

    assert len(call_ids(said)) == len(numbers)
    assert all(len(one) <= 40 for one in call_ids(said))
