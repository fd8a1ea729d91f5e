"""JSON schemas of external tools: invalid ones are rejected at registration, all others are applied unchanged."""

from typing import cast

import pytest
from langchain_core.tools import StructuredTool
from pydantic import BaseModel, RootModel, ValidationError

from countermand import read_only
from countermand.saga.model.types import JsonObject
from countermand.tools import ToolDeclarationError
from countermand.tools.adapters import json_schema as schemas

TEXT: JsonObject = {"type": "string"}
DRAFT_7 = "http://json-schema.org/draft-07/schema#"


async def nothing(_args: JsonObject) -> JsonObject:
    return {}


def args_of(schema: JsonObject) -> type[RootModel[JsonObject]]:
    return schemas.args_model(schema, "tool 'pay', arguments")


def of(properties: JsonObject, **others: object) -> JsonObject:
    return cast("JsonObject", {"type": "object", "properties": properties, **others})


@pytest.mark.parametrize(
    ("schema", "where"),
    [
        (of({"a": {"type": "strin"}}), "/properties/a/type"),
        (of({"a": {"type": "array", "items": {"minimum": "x"}}}), "/properties/a/items/minimum"),
        (of({"a": {"$ref": "#/$defs/A"}}), r"/properties/a/\$ref: '#/\$defs/A' does not resolve"),
        (of({}, **{"$defs": {"unused": {"$ref": "#/nowhere"}}}), r"/\$defs/unused/\$ref"),
        (of({"a/b": {"$ref": "https://schemas.invalid/a.json"}}), r"/properties/a~1b/\$ref: 'https://schemas"),
        (of({"a": {"$ref": "file:///etc/hostname"}}), r"/properties/a/\$ref"),
        (of({"a": {"pattern": "["}}), "/properties/a/pattern"),
        (of({"a": {"pattern": r"\p{Nonsense}"}}), "/properties/a/pattern"),
        (of({}, patternProperties={"(": TEXT}), r"/patternProperties/\("),
        (of({}, **{"$schema": "https://schemas.invalid/dialect"}), "Unknown meta-schema"),
        ({"type": "object", "oneOf": [{"$ref": "#/$defs/A"}]}, r"/oneOf/0/\$ref"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_invalid_schema_is_rejected_with_tool_and_place(schema: JsonObject, where: str) -> None:
    with pytest.raises(ToolDeclarationError, match=rf"tool 'pay', arguments: .* at .*{where}"):
        args_of(schema)


ADDRESS = of({"street": TEXT, "next": {"$ref": "#/$defs/Address"}}, required=["street"], additionalProperties=False)
EITHER = [{"properties": {"iban": TEXT}, "required": ["iban"]}, {"properties": {"card": TEXT}, "required": ["card"]}]

USABLE: dict[str, tuple[JsonObject, JsonObject, JsonObject, tuple[str | int, ...]]] = {
    # Name: schema, valid arguments, invalid arguments, path of the error.
    "a $ref into its own $defs": (
        of({"to": {"$ref": "#/$defs/Address"}}, **{"$defs": {"Address": ADDRESS}}),
        {"to": {"street": "a", "next": {"street": "b"}}},
        {"to": {"street": "a", "next": {"street": 7}}},
        ("to", "next", "street"),
    ),
    "a $ref at the top": (
        {"type": "object", "$ref": "#/$defs/A", "$defs": {"A": of({"amount": {"type": "integer"}})}},
        {"amount": 5},
        {"amount": "5"},
        ("amount",),
    ),
    "draft-07 with definitions": (
        of({"a": {"$ref": "#/definitions/A"}}, **{"$schema": DRAFT_7, "definitions": {"A": {"enum": ["x", "y"]}}}),
        {"a": "x"},
        {"a": "z"},
        ("a",),
    ),
    "true and false": (of({"x": True, "y": False}), {"x": [None]}, {"y": 1}, ("y",)),
    "oneOf": (
        {"type": "object", "oneOf": cast("JsonObject", EITHER)},
        {"iban": "x", "note": "extra"},
        {"iban": 3},
        (),
    ),
    "anyOf": (
        of({"amount": {"type": "integer"}}, anyOf=EITHER),
        {"amount": 5, "card": "x"},
        {"amount": 5},
        (),
    ),
    "an open object": (
        of({"name": TEXT}, additionalProperties=True),
        {"name": "a", "zip": [1]},
        {"name": 1},
        ("name",),
    ),
    "further properties of a type": (
        of({"name": TEXT}, additionalProperties={"type": "integer"}),
        {"name": "a", "age": 7},
        {"name": "a", "age": "7"},
        ("age",),
    ),
    "no properties": ({"type": "object"}, {"anything": {"goes": 1}}, cast("JsonObject", []), ()),
    "patternProperties": (of({}, patternProperties={"^x-": TEXT}), {"x-a": "b", "c": 1}, {"x-a": 1}, ("x-a",)),
    "a pattern of Unicode classes": (
        of({"name": {"pattern": r"^\p{L}+$"}}),
        {"name": "Zoë"},
        {"name": "R2D2"},
        ("name",),
    ),
    "a pattern of JavaScript": (
        of({"name": {"pattern": r"^\d\/(?<x>\w)$"}}),
        {"name": "1/a"},
        {"name": "٣/a"},
        ("name",),
    ),
    "null or text": (of({"to": {"anyOf": [TEXT, {"type": "null"}]}}), {"to": None}, {"to": 5}, ("to",)),
    "properties alone": (of({"amount": {"type": "integer"}}), {"amount": 5}, {"amuont": 5}, ()),
    "a default, an enum": (of({"cur": {"enum": ["eur"], "default": "eur"}}), {}, {"cur": "usd"}, ("cur",)),
}


@pytest.mark.parametrize("case", USABLE)
def test_arguments_are_validated_and_passed_on_unchanged(case: str) -> None:
    schema, good, bad, where = USABLE[case]
    args = args_of(schema)

    assert args.model_validate(good).model_dump(mode="json") == good
    with pytest.raises(ValidationError) as refused:
        args.model_validate(bad)
    assert refused.value.errors()[0]["loc"] == where


@pytest.mark.parametrize("case", [case for case in USABLE if "properties alone" not in case])
def test_the_model_sees_the_original_schema(case: str) -> None:
    schema = USABLE[case][0]
    shown = args_of(schema).model_json_schema()

    closed = shown.pop("additionalProperties", None) is False and "additionalProperties" not in schema
    assert closed == (
        schema.keys() <= {"type", "properties", "required", "$schema", "$defs", "definitions"}
        and "properties" in schema
    )
    assert shown == {name: value for name, value in schema.items() if name != "additionalProperties"}


def test_idempotency_keys_are_hidden_in_every_alternative_and_naming_style() -> None:
    keyed = of({"iban": TEXT, "idempotencyKey": TEXT}, required=["iban", "idempotencyKey"])
    args = args_of({"type": "object", "anyOf": [keyed, of({"card": TEXT, "Idempotency-Key": TEXT})]})

    assert "dempotency" not in str(args.model_json_schema())
    assert args.model_validate({"iban": "x"})
    with pytest.raises(ValidationError, match="Countermand sets the idempotency keys"):
        args.model_validate({"iban": "x", "idempotencyKey": "mine"})


def test_arguments_that_match_no_alternative_are_refused_with_the_reasons() -> None:
    args = args_of(USABLE["oneOf"][0])

    with pytest.raises(ValidationError, match='iban 3 is not of type "string"; or "card" is a required property'):
        args.model_validate({"iban": 3})


@pytest.mark.parametrize("value", [{1: 2}, {"a": object()}], ids=["a number for a name", "an object"])
def test_an_exception_in_the_validator_is_a_validation_error(value: object) -> None:
    validator = schemas.compile_validator(of({"a": {"type": "object"}}), "test")

    with pytest.raises(ValidationError):
        schemas.check_args(validator, cast("JsonObject", value))


def test_catastrophic_backtracking_ends_as_a_validation_error() -> None:
    args = args_of(of({"a": {"pattern": r"^(?=(a+)+$)\1(a|aa)+\1$"}}))

    with pytest.raises(ValidationError) as refused:
        args.model_validate({"a": "a" * 5_000 + "!"})
    assert refused.value.errors()[0]["loc"] == ("a",)


def test_a_long_value_is_shortened_in_the_error() -> None:
    args = args_of(of({"a": {"type": "integer"}}))

    with pytest.raises(ValidationError) as refused:
        args.model_validate({"a": "x" * 1_000_000})
    assert len(str(refused.value)) < 1_000


class Stop(BaseModel):
    """One stop of a journey."""

    place: str
    then: Stop | None = None


def test_a_langchain_tool_with_a_recursive_model_is_accepted() -> None:
    async def plan_journey(first: Stop) -> str:
        """Plan a journey."""
        return first.place

    tool = read_only(StructuredTool.from_function(coroutine=plan_journey)).declaration

    assert tool.args.model_validate({"first": {"place": "a", "then": {"place": "b"}}})
    with pytest.raises(ValidationError) as refused:
        tool.args.model_validate({"first": {"place": "a", "then": {"place": 7}}})
    assert refused.value.errors()[0]["loc"][:2] == ("first", "then")


def test_a_langchain_tool_with_a_json_schema_keeps_it_unchanged() -> None:
    schema = USABLE["a $ref into its own $defs"][0]
    given = StructuredTool(name="send_parcel", description="Sends.", args_schema=schema, coroutine=nothing)

    assert read_only(given).declaration.args.model_json_schema()["$defs"] == schema["$defs"]
