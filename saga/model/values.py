"""A tool's arguments and results as histories keep them: JSON by field name, whatever aliases their models have."""

import json
from typing import TypeVar

from pydantic import BaseModel, JsonValue

from countermand.saga.model.types import JsonObject

ModelT = TypeVar("ModelT", bound=BaseModel)


def dump_args(args: BaseModel) -> JsonObject:
    """Arguments as JSON. An omitted field does not become null, which many providers read as "clear it"."""
    complete = args.model_dump(mode="json", by_alias=False, round_trip=True)
    _drop_omitted(complete, args.model_dump(mode="json", by_alias=False, round_trip=True, exclude_unset=True))
    return complete


def load(model: type[ModelT], stored: JsonValue) -> ModelT:
    """Read stored arguments, or a stored result. Raises ``pydantic.ValidationError``."""
    # As JSON text, in which a strict model accepts strings for dates, decimals and enumerations.
    return model.model_validate_json(json.dumps(stored), by_alias=False, by_name=True)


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
