"""A context's values arrive with the types of its schema, or are refused, whatever kind of class the schema is."""

import typing
from collections.abc import Callable
from dataclasses import make_dataclass
from typing import Any, ReadOnly, TypedDict, cast

import pytest
from pydantic import BaseModel, Field, create_model

from countermand import Principal
from countermand.agents.chat.runtime_context import context_for, with_line_values

SCHEMAS: dict[str, Callable[[dict[str, Any]], type]] = {
    "dataclass": lambda fields: make_dataclass("Context", fields.items()),
    "TypedDict": lambda fields: cast("Any", TypedDict)("Context", fields),
    "pydantic": lambda fields: create_model("Context", **fields),
}
T = typing.TypeVar("T")


def context_of(schema: type, **values: object) -> object:
    context = with_line_values(schema, context_for(schema, Principal(user="42")), values)
    return getattr(context, "__dict__", context)


@pytest.mark.parametrize("kind", SCHEMAS)
def test_the_user_gets_the_type_of_its_field(kind: str) -> None:
    assert context_of(SCHEMAS[kind]({"user_id": int})) == {"user_id": 42}


@pytest.mark.parametrize("kind", SCHEMAS)
@pytest.mark.parametrize(
    ("annotation", "value"), [(str, False), (str, 1.10), (Any, "false"), (T, "false"), (bool | str, "False")]
)
def test_a_value_that_could_change_its_meaning_is_refused(kind: str, annotation: object, value: object) -> None:
    with pytest.raises(ValueError, match="express"):
        context_of(SCHEMAS[kind]({"express": annotation}), express=value)


@pytest.mark.parametrize("kind", SCHEMAS)
def test_a_missing_value_is_refused(kind: str) -> None:
    with pytest.raises((TypeError, ValueError), match="region"):
        context_of(SCHEMAS[kind]({"express": bool, "region": str}), express=True)


def test_a_user_with_an_alias_does_not_keep_its_default() -> None:
    class Context(BaseModel):
        user_id: str = Field(default="guest", alias="userId")

    assert context_of(Context) == {"user_id": "42"}


def test_the_qualifiers_of_a_typed_dict_are_understood() -> None:
    schema = SCHEMAS["TypedDict"]({"user_id": ReadOnly[int], "express": bool, "region": "typing.NotRequired[str]"})

    assert context_of(schema, express="no") == {"user_id": 42, "express": False}
