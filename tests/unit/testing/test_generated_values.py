"""The values that tools generate are replaced in recorded answers, and a real change of a result is not."""

import json

import pytest
from pydantic import JsonValue

from countermand.testing.generated_values import GeneratedValueMap


def learned(then: JsonValue, now: JsonValue) -> GeneratedValueMap:
    """The replacements after a model has read a tool's result, which was ``then`` in the recording."""
    replacements = GeneratedValueMap()
    assert replacements.learn(as_read(then), as_read(now), "order")
    return replacements


def as_read(result: JsonValue) -> str:
    return result if isinstance(result, str) else json.dumps(result)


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
        ("created_on", "2025-06-08", "2025-06-09"),
        ("slug", "brave-otter", "calm-heron"),
        ("when", "2026-01-01 12:00:00", "2026-03-04 09:10:11"),
        ("link", "https://shop.example/orders/7?at=12", "https://shop.example/orders/8?at=95"),
    ],
)
def test_a_generated_value_is_replaced(field: str, then: JsonValue, now: JsonValue) -> None:
    assert learned({field: then}, {field: now}).apply({field: then}) == {field: now}


def test_a_number_in_a_sentence_is_replaced() -> None:
    args = learned("Order #41 is placed.", "Order #42 is placed.").apply({"text": "Pay 41."})

    assert args == {"text": "Pay 42."}


def test_equal_numbers_are_told_apart_by_their_names() -> None:
    replacements = GeneratedValueMap()
    replacements.learn({"id": 1}, {"id": 1}, "add_customer")
    replacements.learn({"id": 1}, {"id": 7}, "add_order")

    args = replacements.apply({"customer_id": 1, "order_id": 1, "quantity": 1, "floor": 1})

    assert args == {"customer_id": 1, "order_id": 7, "quantity": 1, "floor": 1}


def test_the_id_of_another_kind_stays() -> None:
    args = learned({"order_id": 1}, {"order_id": 7}).apply({"order_id": 1, "product_id": 1, "id": 1})

    assert args == {"order_id": 7, "product_id": 1, "id": 7}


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
        ("Free at 10:00, 16:00", "Free at 03:00, 23:00"),
        ({"date": "08-06-2025"}, {"date": "09-06-2025"}),
        ({"starts_at": "2025-06-08 10:00:00"}, {"starts_at": "2025-06-08 11:00:00"}),
        ("the desired time", "the wrong time"),
        ("3 seats are left", "0 seats are left"),
    ],
)
def test_a_real_change_of_a_result_is_no_match(then: JsonValue, now: JsonValue) -> None:
    assert not GeneratedValueMap().learn(as_read(then), as_read(now), "order")


def test_a_date_is_replaced_only_if_it_is_named_as_volatile() -> None:
    replacements = GeneratedValueMap(r"\d+-\d+-\d+")

    assert not GeneratedValueMap().is_same("Today is 2026-01-01.", "Today is 2026-01-02.")
    assert replacements.is_same("Today is 2026-01-01.", "Today is 2026-01-02.")
    assert replacements.apply({"day": "2026-01-01"}) == {"day": "2026-01-02"}
    assert not replacements.is_same("Today is 2026-01-01.", "Today was 2026-01-02.")


def test_an_id_that_the_customer_has_mentioned_is_not_replaced() -> None:
    replacements = GeneratedValueMap()
    assert replacements.is_same("Cancel ord_1a2b3c", "Cancel ord_1a2b3c")

    assert not replacements.learn({"order_id": "ord_1a2b3c"}, {"order_id": "ord_4d5e6f"})
