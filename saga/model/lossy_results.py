"""Results that their pydantic model can't read back from its own JSON.

The call has had its effect by then, so its result is recorded field by field. No value that the model hides is stored,
and no other process gets a value that differs from the one returned::

    field                                   is recorded as    another process gets
    number: int                             7                 7
    pdf: bytes                              base64            the bytes
    day: date, with a serializer            "1 May"           no such attribute
    token: str = Field(exclude=True)        nothing           no such attribute

``EXACT_VALUE`` lists the fields that can be restored, each with its encoding of bytes. Restoring a field skips the
model's validators, which may change it again.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, cast

from pydantic import BaseModel, ConfigDict, JsonValue, TypeAdapter
from pydantic_core import to_json

from countermand.saga.model.serialization import EXACT_VALUE, load, well_formed_texts
from countermand.saga.model.types import JSON_OBJECT, JsonObject

_Encoding = Literal["utf8", "base64"]


def record_by_field(model: type[BaseModel], result: BaseModel) -> JsonObject:
    """Convert a result to the form above. Raises ``ValueError`` if it has no JSON at all."""
    recorded: JsonObject = {}
    exact: JsonObject = {}
    for name in (*model.model_fields, *model.model_computed_fields, *(result.model_extra or ())):
        encoding: _Encoding = "utf8"
        try:
            dumped = result.model_dump(mode="json", by_alias=False, include={name})
        except ValueError:
            encoding = "base64"
            dumped = json.loads(to_json(result.model_dump(by_alias=False, include={name}), bytes_mode=encoding))
        recorded |= JSON_OBJECT.validate_python(well_formed_texts(dumped))
        # The effect has happened, so no error of a type or a comparison may lose its record.
        with suppress(Exception):
            if _read_field(model, name, recorded[name], encoding) == getattr(result, name):
                exact[name] = encoding
    return {**recorded, EXACT_VALUE: exact}


def load_result[ResultT: BaseModel](
    model: type[ResultT], stored: JsonObject | None, read: Callable[[type[ResultT], JsonValue], ResultT] = load
) -> ResultT:
    """Restore a result that was recorded by field, or else ``read`` it. Raises ``ValueError``."""
    exact = stored and stored.get(EXACT_VALUE)
    if not stored or not isinstance(exact, dict):
        return read(model, stored)
    encodings = cast("dict[str, _Encoding]", exact)
    names = encodings.keys() & model.model_fields.keys()
    fields = {name: _read_field(model, name, stored[name], encodings[name]) for name in names}
    result = model.model_construct(**fields)
    # It has filled in defaults, which the call has not returned, and may have taken a name for another field's alias.
    vars(result).clear()
    vars(result).update(fields)
    return result


def _read_field(model: type[BaseModel], name: str, value: JsonValue, encoding: _Encoding) -> Any:  # noqa: ANN401
    # In a list, because pydantic takes no config for a type that has its own.
    kind: Any = list[model.model_fields[name].annotation]
    adapter = TypeAdapter[list[Any]](kind, config=ConfigDict(val_json_bytes=encoding))
    return adapter.validate_json(json.dumps([value]), by_alias=False, by_name=True)[0]
