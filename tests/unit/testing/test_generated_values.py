"""The values that tools generate are replaced in recorded answers, and a real change of a result is not."""

import json
import uuid
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import JsonValue

from countermand.saga.model.types import JsonObject
from countermand.testing.generated_values import GeneratedValueMap, ids_in
from countermand.testing.provider_state import changes_between


def learned(then: JsonValue, now: JsonValue) -> GeneratedValueMap:
    """The replacements after a model has read a tool's result, which was ``then`` in the recording."""
    replacements = GeneratedValueMap(writes=["order"])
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
        ("text", "Total: $80. Your order number is 41", "Total: $80. Your order number is 42"),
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
        ("3pm", "4am"),
        ("20mg", "200mg"),
        ("14-Mar-2031", "15-Mar-2031"),
        ("Refund to ACC-1001?", "Refund to ACC-2345?"),
        ({"to": "ada@example.com"}, {"to": "bob@example.com"}),
        (19.5, -1950.0),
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


def test_the_current_minute_may_differ() -> None:
    assert GeneratedValueMap().matches("Booked at 2025-06-08 10:00", f"Booked at {datetime.now(UTC):%F %R}")


def test_an_argument_from_before_a_new_id_is_not_that_id() -> None:
    replacements = GeneratedValueMap()
    response: JsonObject = {"tool_calls": [{"name": "order", "args": {"customer_id": 1}, "id": "call"}]}
    replacements.apply_to_response(response)
    replacements.learn({"id": 1}, {"id": 3}, "order")

    assert replacements.apply({"customer_id": 1, "order_id": 1}) == {"customer_id": 1, "order_id": 3}


ROWS = st.fixed_dictionaries(
    {
        "customer_id": st.integers(0, 99),
        "sku": st.integers(0, 999).map("SKU-{}".format),
        "covers": st.integers(-99, 99),
        "user_id": st.sampled_from(["alice", "admin", "somebody"]),
        "starts_at": st.integers(10, 23).map("2025-06-08 {}:00".format),
    }
)


@given(row=ROWS, other=ROWS, data=st.data())
def test_a_new_row_may_differ_only_in_its_ids_and_timestamps(
    row: JsonObject, other: JsonObject, data: st.DataObject
) -> None:
    def added(fields: JsonObject, key: int) -> str:
        generated = {"reference": str(uuid.uuid4()), "at": f"2025-06-08T10:00:01.{key}"}
        (line,) = changes_between({}, {str(key): {**fields, **generated}})
        return line

    field = data.draw(st.sampled_from(sorted(row)))
    then = added(row, 100)
    now = added({**row, field: other[field]}, data.draw(st.integers(100, 999)))

    assert GeneratedValueMap().is_same_change(then, now, ids_in([now], None)) == (row[field] == other[field])
