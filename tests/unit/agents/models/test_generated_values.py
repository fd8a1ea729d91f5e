"""A cassette replays although tools generate other values, and fails for a real change."""

import json
from pathlib import Path

import pytest
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, SystemMessage, ToolMessage
from pydantic import JsonValue

from countermand.agents.models.cassette import Cassette, CassetteMiss, CassetteModel
from countermand.testing import load_model


def after(*results: JsonValue, tools: str = "order", prompt: str = "You take orders.") -> list[BaseMessage]:
    messages: list[BaseMessage] = [SystemMessage(prompt), HumanMessage("Order 1 lamp")]
    for number, (tool, result) in enumerate(zip(tools.split(), results, strict=True), start=1):
        messages.append(AIMessage("", tool_calls=[{"name": tool, "args": {}, "id": f"{number}"}]))
        text = result if isinstance(result, str) else json.dumps(result)
        messages.append(ToolMessage(text, name=tool, tool_call_id=f"{number}"))
    return messages


def replayed(path: Path, then: list[BaseMessage], now: list[BaseMessage], args: JsonValue, query: str = "") -> object:
    answer = AIMessage("", tool_calls=[{"name": "pay", "args": args, "id": "9"}])
    CassetteModel(cassette=Cassette(path), live_model=GenericFakeChatModel(messages=iter([answer]))).invoke(then)
    return load_model(f"cassette:{path}{query}").invoke(now).tool_calls[0]["args"]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "tape.jsonl"


@pytest.mark.parametrize(
    ("field", "then", "now"),
    [
        ("order_id", "ord_1a2b3c", "ord_4d5e6f"),
        ("id", 41, 42),
        ("id", 9, 10),
        ("created", 1767225600, 1767225609),
        ("placed", 1767225600.25, 1767225609.731),
        ("booking_code", "X7K2QM", "B4N8RT"),
        ("booking_code", "QWERTZ", "ASDFGH"),
        ("receipt", "-xYzAbCdEf_", "a1kLmNoPqRs-"),
        ("quote_token", "qt_1a2b3c", "qt_4d5e6f"),
        ("slug", "brave-otter", "calm-heron"),
        ("when", "2026-01-01 12:00:00", "2026-03-04 09:10:11"),
        ("link", "https://shop.example/orders/7?at=12", "https://shop.example/orders/8?at=95"),
    ],
)
def test_a_generated_value_is_replaced(path: Path, field: str, then: JsonValue, now: JsonValue) -> None:
    assert replayed(path, after({field: then}), after({field: now}), {field: then}) == {field: now}


def test_a_number_in_a_sentence_is_replaced(path: Path) -> None:
    args = replayed(path, after("Order #41 is placed."), after("Order #42 is placed."), {"text": "Pay 41."})

    assert args == {"text": "Pay 42."}


def test_equal_numbers_are_told_apart_by_their_names(path: Path) -> None:
    then, now = (after({"id": 1}, {"id": id_}, tools="add_customer add_order") for id_ in (1, 7))

    args = replayed(path, then, now, {"customer_id": 1, "order_id": 1, "quantity": 1, "floor": 1})

    assert args == {"customer_id": 1, "order_id": 7, "quantity": 1, "floor": 1}


def test_the_id_of_another_kind_stays(path: Path) -> None:
    args = replayed(path, after({"order_id": 1}), after({"order_id": 7}), {"order_id": 1, "product_id": 1, "id": 1})

    assert args == {"order_id": 7, "product_id": 1, "id": 7}


def test_the_secrets_of_a_request_are_not_kept(path: Path) -> None:
    result: JsonValue = {"password": "hunter2", "api_key": "hunter3"}

    assert replayed(path, after(result), after(result), {}) == {}
    assert "hunter" not in path.read_text()


@pytest.mark.parametrize(
    ("then", "now"),
    [
        ({"id": 41, "status": "ACTIVE"}, {"id": 42, "status": "FAILED"}),
        ({"code": "approved"}, {"code": "declined"}),
        ({"status_code": 200}, {"status_code": 404}),
        ({"price": 100}, {"price": 120}),
        ({"refunded": 1200}, {"refunded": 1300}),
        ({"moved": 120}, {"moved": 12000}),
        ({"paid": True}, {"paid": False}),
        ({"id": 41}, {"id": None}),
        ({"id": 41}, {"id": 41, "warning": "late"}),
        ({"id": 41}, {"no": 41}),
        ("It costs 19.99", "It costs 24.99"),
        ("3 seats are left", "0 seats are left"),
    ],
)
def test_a_real_change_of_a_result_fails(path: Path, then: JsonValue, now: JsonValue) -> None:
    with pytest.raises(CassetteMiss):
        replayed(path, after(then), after(now), {})


def test_a_date_in_the_prompt_is_replaced_only_if_it_is_named(path: Path) -> None:
    then, now = (after("ok", prompt=f"Today is {day}.") for day in ("2026-01-01", "2026-01-02"))

    with pytest.raises(CassetteMiss, match="volatile=PATTERN"):
        replayed(path, then, now, {"day": "2026-01-01"})
    assert replayed(path, then, now, {}, r"?volatile=\d+-\d+-\d+") == {"day": "2026-01-02"}
    with pytest.raises(CassetteMiss):
        replayed(path, then, after("ok", prompt="Today was 2026-01-02."), {}, r"?volatile=\d+-\d+-\d+")
