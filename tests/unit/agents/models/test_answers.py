"""Why a model's answer has ended."""

from typing import Any

import pytest
from langchain_core.messages import AIMessage

from countermand.agents.models.answers import Finish, finish_of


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

    assert finish_of(answer, reason_expected=True) is finish


@pytest.mark.parametrize("text", ["", " \n"])
def test_an_answer_without_text_and_calls_is_empty(text: str) -> None:
    assert finish_of(AIMessage(text), reason_expected=False) is Finish.EMPTY
