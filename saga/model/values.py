"""A tool's arguments and results as histories keep them: JSON by field name, whatever aliases their models have."""

import json
from functools import partial
from typing import TypeVar

from pydantic import BaseModel, JsonValue

from countermand.saga.model.types import JsonObject

ModelT = TypeVar("ModelT", bound=BaseModel)

EXACT_VALUE = "$python"
"""The field of an untyped result that keeps the Python types which its JSON loses. Models don't read it."""

UNRECORDED: JsonObject = {EXACT_VALUE: None}
"""Stands for the result of a call that has returned, if no payload can carry that result."""


def dump_args(args: BaseModel) -> JsonObject:
    """Arguments as JSON. An omitted field does not become null, which many providers read as "clear it"."""
    complete = args.model_dump(mode="json", by_alias=False, round_trip=True)
    _drop_omitted(complete, args.model_dump(mode="json", by_alias=False, round_trip=True, exclude_unset=True))
    return complete


def load(model: type[ModelT], stored: JsonValue) -> ModelT:
    """Read stored arguments, or a stored result. Raises ``pydantic.ValidationError``."""
    # As JSON text, in which a strict model accepts strings for dates, decimals and enumerations.
    return model.model_validate_json(json.dumps(stored), by_alias=False, by_name=True)


def load_recorded(model: type[ModelT], stored: JsonValue) -> ModelT:
    """Read what an earlier release may have stored. Raises ``ValueError`` if a value would be lost or changed."""
    loaded = load(model, stored)
    # Only a round trip leaves out the computed fields, whose values may depend on the time.
    shown, given = (loaded.model_dump(mode="json", by_alias=False, round_trip=exact) for exact in (False, True))
    if changed := difference(stored, shown, values=False) or difference(stored, given, values=True):
        raise ValueError(changed)
    return loaded


def difference(stored: JsonValue, read: JsonValue, path: str = "", *, values: bool) -> str:
    """The first stored field that was not read, or with ``values``, read as something else; empty if there is none."""
    compare = partial(difference, values=values)
    match stored, read:
        case dict(), dict():
            if not values and (lost := [name for name in stored if name not in read]):
                return f"the recorded {path}{lost[0]} is no longer read"
            changes = (compare(stored[name], read[name], f"{path}{name}.") for name in stored if name in read)
            return next((change for change in changes if change), "")
        case list(), list() if len(stored) == len(read):
            # A set is written in another order by each process.
            pairs = zip(stored, read, strict=True)
            moved = (item for item, same in pairs if compare(item, same))
            return _changed(path) if any(all(compare(item, other) for other in read) for item in moved) else ""
        case _:
            return _changed(path) if values and stored != read else ""


def _changed(path: str) -> str:
    return f"the recorded {path.removesuffix('.') or 'value'} is now read as something else"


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
