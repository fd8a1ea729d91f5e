"""Reads checkpoints as data.

LangGraph's format names the callable that rebuilds each object, and by default LangGraph imports and calls any: a
checkpoint could name ``os.system``. Its strict mode instead returns a graph's own models as dicts, unless the state's
schema declares them. This serializer is strict, and also rebuilds the data classes that the process has imported.
"""

import dataclasses
import sys
from enum import Enum
from typing import Any, override

import ormsgpack
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from pydantic import BaseModel

from countermand.saga.storage.envelope import UndecodableValue

_PACKED = "msgpack"
_WITHOUT_OBJECTS = frozenset({"null", "bytes", "bytearray"})

_Name = tuple[str, str]
"""A module, and a name in it."""


class SafeCheckpointSerializer(JsonPlusSerializer):
    """Rebuilds LangGraph's list of safe types, pydantic models, dataclasses, enums and named tuples.

    A value can't make it import or call anything else. Any other object is returned as its plain fields,
    with LangGraph's warning.
    """

    def __init__(self) -> None:
        # None selects LangGraph's strict mode.
        super().__init__(allowed_msgpack_modules=None)

    @override
    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        kind, packed = data
        if kind in _WITHOUT_OBJECTS:
            return super().loads_typed(data)
        if kind != _PACKED:
            raise UndecodableValue(f"a checkpoint has the format {kind!r:.40}, which Countermand does not write")

        # LangGraph's strict mode takes a list of the callables that it may use, so each value gets its own list.
        allowed = [name for name in _names_in(packed) if _is_data_class(name)]
        return JsonPlusSerializer(allowed_msgpack_modules=allowed).loads_typed(data)


def _names_in(packed: bytes) -> set[_Name]:
    """The callables that a packed value names. Each object is an extension whose data begins with such a name."""
    names: set[_Name] = set()

    def collect(_code: int, extension: bytes) -> None:
        # The unpacker calls this function again for each nested object. No object is rebuilt.
        match ormsgpack.unpackb(extension, ext_hook=collect, option=ormsgpack.OPT_NON_STR_KEYS):
            case [str(module), str(name), *_]:
                names.add((module, name))
            case _:
                pass

    # The whole value is unpacked like an extension's data. The code, an extension's type, is not used.
    collect(0, packed)
    return names


def _is_data_class(name: _Name) -> bool:
    """Whether a name is that of a class which only holds data, in a module that this process has already imported."""
    module_name, class_name = name
    module = sys.modules.get(module_name)
    if not module:
        return False
    # This avoids ``getattr``, because a module may import another one when it is asked for a name.
    value = vars(module).get(class_name)
    if not isinstance(value, type):
        return False
    is_named_tuple = hasattr(value, "_fields") and hasattr(value, "_asdict")
    return is_named_tuple or dataclasses.is_dataclass(value) or issubclass(value, BaseModel | Enum)
