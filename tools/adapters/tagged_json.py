"""A format for the values that LangGraph's format would change or refuse.

That one turns a tuple into a list, and half an emoji into "?". It takes no integer beyond 64 bits. Here, each container
and each object is a list that begins with its kind, and only the remaining leaves are left to LangGraph::

    (2**70, Seat(row=7))    ["tuple", 1180591620717411303424, ["object", "shop.Seat", ["dict", "row", 7]]]
    Decimal("9.90")         ["packed", <LangGraph's format>]
"""

import base64
import dataclasses
import json
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import batched, chain
from types import NoneType
from typing import Any, cast

from langchain_core.messages import BaseMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from pydantic import BaseModel

SCALARS = frozenset({str, int, float, bool, NoneType})

_COLLECTIONS: dict[str, Callable[[Iterable[Any]], object]] = {
    kind.__name__: kind for kind in (list, tuple, set, frozenset, deque)
}


def name_of(known: type) -> str:
    """The name by which a record refers to a class."""
    return f"{known.__module__}.{known.__name__}"


def pack(value: object) -> str:
    """Encode a value in LangGraph's format. Raises ``TypeError`` if that can't hold it."""
    # LangGraph has other formats for bare bytes and None. In a list, every value is packed in the same way.
    _, packed = JsonPlusSerializer().dumps_typed([value])
    return base64.b64encode(packed).decode()


def unpack(encoded: str, classes: Mapping[str, type]) -> object:
    """Reverse ``pack``. It instantiates only these classes, and those that LangGraph considers safe."""
    serializer = JsonPlusSerializer(allowed_msgpack_modules=[*classes.values()])
    (value,) = serializer.loads_typed(("msgpack", base64.b64decode(encoded)))
    return value


def dump_tagged(value: object) -> str:
    """Encode a value as ASCII. Raises ``TypeError`` if it has an object that LangGraph's format can't hold either."""
    return json.dumps(_tagged(value), separators=(",", ":"))


def load_tagged(encoded: str, classes: Mapping[str, type]) -> object:
    """Reverse ``dump_tagged``. A record may be forged, so it can only choose among the classes of ``unpack``."""
    return _untagged(json.loads(encoded), classes)


def _tagged(value: Any) -> object:  # noqa: ANN401
    kind = type(cast("object", value))
    if kind in SCALARS:
        return value
    if kind in _COLLECTIONS.values():
        return [kind.__name__, *map(_tagged, value)]
    if issubclass(kind, dict):
        return ["dict", *map(_tagged, chain.from_iterable(value.items()))]
    if (fields := _fields_of(value)) is not None:
        return ["object", name_of(kind), _tagged(fields)]
    return ["packed", pack(value)]


def _fields_of(value: Any) -> dict[str, object] | None:  # noqa: ANN401
    """The fields from which an object can be built again; None for any other value."""
    if isinstance(value, BaseMessage):
        # A dump would turn the objects in its artifact into dicts.
        return dict(value)
    if isinstance(value, BaseModel):
        # No value that the model hides is stored.
        dumped: object = value.model_dump(by_alias=False, round_trip=True)
        return dumped if type(dumped) is dict else None
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.init}
    return value._asdict() if hasattr(value, "_asdict") else None


def _untagged(tagged: Any, classes: Mapping[str, type]) -> Any:  # noqa: ANN401
    if not isinstance(tagged, list):
        return tagged
    tag, *parts = cast("list[Any]", tagged)
    if tag == "packed":
        return unpack(parts[0], classes)
    if tag == "object":
        return _built(classes[parts[0]], _untagged(parts[1], classes))
    items = [_untagged(part, classes) for part in parts]
    return dict(batched(items, 2, strict=True)) if tag == "dict" else _COLLECTIONS[tag](items)


def _built(kind: type, fields: dict[str, Any]) -> object:
    if issubclass(kind, BaseMessage):
        # Its validators would derive fields from others, which the original may have had changed since.
        return kind.model_construct(**fields)
    if issubclass(kind, BaseModel):
        return kind.model_validate(fields, by_alias=False, by_name=True)
    return kind(**fields)
