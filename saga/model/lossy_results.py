"""Records a result so that another process gets equal values, or none: never other values than the call returned.

Most results are equal to what their pydantic model reads from their JSON. Any other has had its effect too, so it is
recorded field by field. No value that the model hides is stored::

    field                                   is recorded as    another process gets
    number: int                             7                 7
    pdf: bytes                              base64            the bytes
    line: dict, with a UUID in it           its JSON          the dict, with the UUID
    day: date, with a serializer            "1 May"           no such attribute
    token: str = Field(exclude=True)        nothing           no such attribute
    a further field of a subclass           nothing           that subclass, without that attribute

``EXACT_VALUE`` lists the fields that can be restored, each with its encoding. Restoring a field skips the model's
validators, which may change it again.
"""

import dataclasses
import json
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from copy import copy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Literal, cast
from uuid import UUID

from pydantic import BaseModel, ConfigDict, JsonValue, TypeAdapter
from pydantic_core import to_json, to_jsonable_python

from countermand.saga.model.serialization import EXACT_VALUE, REJECTED, load, well_formed, well_formed_texts
from countermand.saga.model.types import JSON_OBJECT, JsonObject

_SUBCLASS = "$class"
"""In ``EXACT_VALUE``, the name of the result's class, if that is a subclass of the declared one."""

_STANDARD_TYPES: dict[str, Any] = {
    kind.__name__: kind for kind in (UUID, Decimal, datetime, date, time, timedelta, tuple, set)
}
"""The types that are restored where no annotation names them."""


def dump_result(model: type[BaseModel], result: BaseModel) -> JsonObject:
    """Convert a result to JSON, from which ``load_result`` restores it. Raises ``ValueError`` if it has no JSON."""
    if not model.model_fields:
        # An untyped result has chosen its form already.
        match getattr(result, EXACT_VALUE, None):
            case [str(form), str(why)] if form == REJECTED:
                raise ValueError(why)
            case _:
                return _as_json(result.model_dump(mode="json", by_alias=False))
    with suppress(ValueError):
        whole = _as_json(result.model_dump(mode="json", by_alias=False))
        if _subclass_of(model, result) is None and _fields_of(load(model, whole)) == _fields_of(result):
            return whole
    return _dump_by_field(model, result)


def _as_json(dumped: JsonValue) -> JsonObject:
    """The JSON as a payload carries it, where NaN and infinity are null."""
    return JSON_OBJECT.validate_json(to_json(well_formed_texts(dumped), inf_nan_mode="null"))


def _fields_of(result: BaseModel) -> dict[str, object]:
    """A result's values, without its private attributes, which no record has."""
    return {name: getattr(result, name, None) for name in type(result).model_fields} | (result.model_extra or {})


def _subclass_of(model: type[BaseModel], result: BaseModel) -> type[BaseModel] | None:
    """The class of a result, unless that is the declared model. ``Page[Order]`` counts as ``Page``."""
    kind = result.__pydantic_generic_metadata__["origin"] or type(result)
    return None if issubclass(model, kind) else kind


def _dump_by_field(model: type[BaseModel], result: BaseModel) -> JsonObject:
    recorded: JsonObject = {}
    exact: JsonObject = {}
    if subclass := _subclass_of(model, result):
        exact[_SUBCLASS] = subclass.__qualname__
    for name in (*model.model_fields, *model.model_computed_fields, *(result.model_extra or ())):
        of_bytes = "utf8"
        try:
            dumped = result.model_dump(mode="json", by_alias=False, include={name})
        except ValueError:
            of_bytes = "base64"
            dumped = to_jsonable_python(result.model_dump(by_alias=False, include={name}), bytes_mode=of_bytes)
        recorded |= _as_json(dumped)
        # The effect has happened, so no error of a type or a comparison may lose its record.
        with suppress(Exception):
            value = getattr(result, name)
            for encoding in (of_bytes, [_types_in(value)]):
                read = _read_field(model, name, recorded[name], encoding)
                if read == value or read == _well_formed(value):
                    exact[name] = encoding
                    break
    return {**recorded, EXACT_VALUE: exact}


def _well_formed(value: Any) -> Any:  # noqa: ANN401
    """A value with U+FFFD where a text was cut within an emoji. No payload can hold that, and it is no other value."""
    match value:
        case str():
            return well_formed(value)
        case dict():
            return {name: _well_formed(item) for name, item in cast("dict[object, object]", value).items()}
        case list() | tuple() | set() | frozenset():
            items = cast("Collection[object]", value)
            # Not its own class, which may take other arguments, as a named tuple does.
            kinds: tuple[Any, ...] = (list, tuple, set, frozenset)
            kind = next(each for each in kinds if isinstance(items, each))
            return kind(map(_well_formed, items))
        case BaseModel():
            return value.model_copy(update=_well_formed(dict(value)))
        case _ if dataclasses.is_dataclass(value) and not isinstance(value, type):
            mended = copy(value)
            for field in dataclasses.fields(value):
                # The class may be frozen.
                object.__setattr__(mended, field.name, _well_formed(getattr(value, field.name)))
            return mended
        case _:
            return value


def load_result[ResultT: BaseModel](
    model: type[ResultT], stored: JsonObject | None, read: Callable[[type[ResultT], JsonValue], ResultT] = load
) -> ResultT:
    """Restore a result that was recorded by field, or else ``read`` it. Raises ``ValueError``."""
    exact = stored and stored.get(EXACT_VALUE)
    if not stored or not isinstance(exact, dict):
        return read(model, stored)
    fields = {name: _read_field(model, name, stored[name], exact[name]) for name in exact if name in stored}

    # A record may be forged, so it can only choose among the subclasses of the declared model.
    classes = {each.__qualname__: each for each in _with_subclasses(model)}
    kind = classes.get(str(exact[_SUBCLASS])) if _SUBCLASS in exact else model
    if kind is None:
        raise ValueError(f"this process has no subclass {exact[_SUBCLASS]} of {model.__name__}: import its module")
    result = kind.model_construct(**fields)
    # It has filled in defaults, which the call has not returned, and may have taken a name for another field's alias.
    vars(result).clear()
    vars(result).update({name: fields[name] for name in model.model_fields if name in fields})
    return result


def _with_subclasses[ResultT: BaseModel](model: type[ResultT]) -> Iterator[type[ResultT]]:
    yield model
    for subclass in model.__subclasses__():
        yield from _with_subclasses(subclass)


def _read_field(model: type[BaseModel], name: str, value: JsonValue, encoding: JsonValue) -> Any:  # noqa: ANN401
    """Read a field. Its encoding is that of its bytes, or else a list with its ``_types_in``."""
    if isinstance(encoding, list):
        return _with_types(value, encoding[0])
    field = model.model_fields.get(name)
    # In a list, because pydantic takes no config for a type that has its own.
    kind: Any = list[field.annotation if field else Any]
    config = ConfigDict(val_json_bytes=cast("Literal['utf8', 'base64']", encoding))
    adapter = TypeAdapter[list[Any]](kind, config=config)
    return adapter.validate_json(json.dumps([value]), by_alias=False, by_name=True)[0]


def _types_in(value: object) -> JsonValue:
    """The shape of a value's JSON, with the name of a type in place of each leaf."""
    if isinstance(value, dict):
        return {str(name): _types_in(item) for name, item in cast("dict[object, object]", value).items()}
    if isinstance(value, list):
        return [_types_in(item) for item in cast("list[object]", value)]
    return type(value).__name__


def _with_types(value: JsonValue, types: JsonValue) -> object:
    match value, types:
        case dict(), dict():
            return {name: _with_types(item, types.get(name)) for name, item in value.items()}
        case list(), list():
            return list(map(_with_types, value, types, strict=True))
        case _, str() if types in _STANDARD_TYPES:
            return TypeAdapter[object](_STANDARD_TYPES[types]).validate_python(value)
        case _:
            return value
