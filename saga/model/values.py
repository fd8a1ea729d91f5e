"""A tool's arguments and results as histories keep them: JSON by field name, whatever aliases their models have."""

import json
from typing import TypeVar

from pydantic import BaseModel, JsonValue

from countermand.saga.model.types import JsonObject

ModelT = TypeVar("ModelT", bound=BaseModel)

EXACT_VALUE = "$python"
"""The field of an untyped result that keeps the Python types which its JSON loses. Models don't read it."""


def dump_args(args: BaseModel) -> JsonObject:
    """Arguments as JSON. An omitted field does not become null, which many providers read as "clear it"."""
    complete = args.model_dump(mode="json", by_alias=False, round_trip=True)
    _drop_omitted(complete, args.model_dump(mode="json", by_alias=False, round_trip=True, exclude_unset=True))
    return complete


def load(model: type[ModelT], stored: JsonValue) -> ModelT:
    """Read stored arguments, or a stored result. Raises ``pydantic.ValidationError``."""
    # As JSON text, in which a strict model accepts strings for dates, decimals and enumerations.
    return model.model_validate_json(json.dumps(stored), by_alias=False, by_name=True)


def check_result(result: BaseModel, stored: JsonObject) -> None:
    """Raise ``ValueError`` if an undo would get other values than its call returned, such as another amount."""
    model = type(result)
    loaded = load(model, stored)
    lossy = any(field.exclude for field in model.model_fields.values())
    # An untyped field may get a list for a tuple, which is the same JSON.
    if loaded != result and (lossy or loaded.model_dump(mode="json", by_alias=False) != stored):
        raise ValueError(f"{model.__name__} reads other values from its own JSON")


def _drop_omitted(complete: JsonValue, given: JsonValue) -> None:
    if isinstance(complete, dict) and isinstance(given, dict):
        for name, value in list(complete.items()):
            if name in given:
                _drop_omitted(value, given[name])
            elif value is None:
                del complete[name]
    elif isinstance(complete, list) and isinstance(given, list):
        for item, given_item in zip(complete, given, strict=False):
            _drop_omitted(item, given_item)
