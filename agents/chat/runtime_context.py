"""The runtime context of a served graph: the fields that Countermand fills, and those that a batch's line sets.

LangGraph does not validate a dataclass or a ``TypedDict``. Unless a line's values are converted to the fields' types,
the CSV cell ``false`` would reach a ``bool`` field as a text, which is true.
"""

from annotationlib import Format, get_annotations
from collections.abc import Mapping
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, NotRequired, ReadOnly, Required, get_args, get_origin, get_type_hints

from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError, create_model
from pydantic.dataclasses import is_pydantic_dataclass

from countermand.agents.middleware.turn_context import TurnContext
from countermand.saga.model.types import ANONYMOUS, Principal


def context_for(
    schema: type | None, principal: Principal, model: str = "", *, confirmed: bool = False
) -> dict[str, object] | None:
    """Return those of ``user_id``, ``tenant`` and ``principal`` that a context schema has; None without a schema.

    A ``TurnContext`` also gets the turn's model and confirmation. In another schema, these names may mean anything.
    """
    if schema is None:
        return None
    known: dict[str, object] = {"user_id": principal.user, "tenant": principal.tenant, "principal": principal}
    if is_turn_context(schema):
        known |= {"model": model, "confirmed": confirmed}
    fields = _field_names(schema)
    return {name: value for name, value in known.items() if name in fields}


def is_turn_context(schema: object) -> bool:
    """Whether a context of this schema can choose the graph's model."""
    return isinstance(schema, type) and issubclass(schema, TurnContext)


def settable_fields(schema: type | None) -> tuple[str, ...]:
    """The fields that a line can set, because ``context_for`` does not fill them."""
    if schema is None:
        return ()
    filled = context_for(schema, ANONYMOUS) or {}
    return tuple(name for name in _field_names(schema) if name not in filled)


def _field_names(schema: type) -> list[str]:
    # A type may be imported only for type checkers.
    bases = (base for base in schema.__mro__ if base is not BaseModel)
    return [name for base in bases for name in get_annotations(base, format=Format.FORWARDREF)]


def with_line_values(schema: type | None, filled: dict[str, object] | None, values: Mapping[str, object]) -> object:
    """Add a line's values to what ``context_for`` has filled, and return the context with which the graph runs.

    Raises:
        ValueError: A value does not fit its field.
        TypeError: A required field has no value.
    """
    if schema is None or filled is None:
        return None
    try:
        identity = {name: filled[name] for name in ("user_id", "tenant") if filled.get(name) is not None}
        fields = filled | {name: _converted(schema, name, value) for name, value in {**values, **identity}.items()}
    except NameError as error:
        if not values:
            return filled
        raise ValueError(f"the types of {schema.__name__} can't be read: import {error.name} at run time") from None
    if _validates_itself(schema):
        # Its constructor would silently ignore the name of a field that has an alias.
        return TypeAdapter[object](schema).validate_python(fields, by_name=True)
    if values and (missing := _required_keys(schema) - fields.keys()):
        raise TypeError(f"{min(missing)} is required, and has no value")
    return schema(**fields) if values or is_dataclass(schema) else fields


def _required_keys(schema: type) -> set[str]:
    """The keys that a ``TypedDict`` requires. Python overlooks ``NotRequired`` in annotations that are texts."""
    hints = get_type_hints(schema, include_extras=True)
    return {name for name in getattr(schema, "__required_keys__", ()) if get_origin(hints[name]) is not NotRequired}


def _converted(schema: type, name: str, value: object) -> object:
    """Convert a value to the type of its field, as far as the schema does not. Raises ``ValueError``."""
    # Only an integer has one spelling: the JSON number 1.10 would become the text "1.1".
    if type(value) is int and not _keeps(schema, name, value) and _keeps(schema, name, str(value)):
        return str(value)
    is_false_as_text = isinstance(value, str) and value.lower() == "false"
    if is_false_as_text and _keeps(schema, name, value) and _keeps(schema, name, value=False):
        raise ValueError(f"{name} is {value!r}, which may be a text or a boolean: give the field one type")
    if _validates_itself(schema):
        # Its validators, such as one that turns euros into cents, need the value as it was given.
        return value
    try:
        return dict(_model_of_field(schema, name)(value=value))["value"]
    except ValidationError as error:
        raise ValueError(f"{name} is {value!r}: {error.errors()[0]['msg']}") from None


def _keeps(schema: type, name: str, value: object) -> bool:
    """Whether a field's type takes a value without converting it."""
    try:
        return type(dict(_model_of_field(schema, name)(value=value))["value"]) is type(value)
    except ValidationError:
        return False


def _validates_itself(schema: type) -> bool:
    return is_pydantic_dataclass(schema) or issubclass(schema, BaseModel)


@lru_cache(maxsize=256)
def _model_of_field(schema: type, name: str) -> type[BaseModel]:
    """A model whose only field, ``value``, has the type of one field of a schema."""
    annotation: Any = get_type_hints(schema, include_extras=True)[name]
    while get_origin(annotation) in {Required, NotRequired, ReadOnly}:
        (annotation,) = get_args(annotation)
    config = ConfigDict(arbitrary_types_allowed=True)
    return create_model("ContextField", __config__=config, value=(annotation, ...))
