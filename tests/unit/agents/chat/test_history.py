from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, SystemMessage, ToolCall

from countermand.agents.messages import (
    MAX_CONVERSATION_BYTES,
    Messages,
    NoticeKind,
    as_json,
    as_notice,
    drop_oldest_turns,
    from_json,
)
from countermand.saga.model.types import JsonObject

LONG = "x" * (MAX_CONVERSATION_BYTES // 3)


def turn(name: str, text: str = LONG) -> list[JsonObject]:
    return [*as_json([HumanMessage(f"{name} {text}"), AIMessage(f"{name} is done")])]


def test_a_short_conversation_is_not_shortened() -> None:
    context = [*turn("first", "short"), *turn("second", "short")]

    assert drop_oldest_turns(context) == context


def test_the_oldest_turns_are_dropped() -> None:
    kept = drop_oldest_turns([*turn("first"), *turn("second"), *turn("third"), *turn("fourth")])

    assert kept == [*turn("third"), *turn("fourth")]
    assert len(Messages.dump_json(from_json(kept))) <= MAX_CONVERSATION_BYTES
    assert drop_oldest_turns(kept) == kept


def test_the_last_turn_is_kept_even_if_it_is_too_long() -> None:
    assert drop_oldest_turns([*turn("first"), *turn("last", 4 * LONG)]) == turn("last", 4 * LONG)


def test_a_notice_in_the_name_of_the_user_begins_no_turn() -> None:
    notice = as_json([as_notice(HumanMessage("What is left?"), NoticeKind.EDIT)])

    assert drop_oldest_turns([*turn("first", 3 * LONG), *notice, *turn("last")]) == turn("last")


def test_a_message_is_stored_without_default_values_and_read_back_equal() -> None:
    call = ToolCall(name="book", args={}, id="c1", type="tool_call")
    messages: list[AnyMessage] = [SystemMessage("be brief"), HumanMessage("hello"), AIMessage("", tool_calls=[call])]

    kept = as_json(messages)

    assert kept[1] == {"type": "human", "content": "hello"}
    assert kept[2] == {"type": "ai", "content": "", "tool_calls": [call]}
    assert from_json(kept) == messages
