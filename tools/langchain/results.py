"""Records whatever a LangChain tool returns, so that its undo and a resumed graph get the same value."""

import ast
import base64
import dataclasses
import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, cast, get_args, get_origin, get_type_hints

from langchain_core.documents import Document
from langchain_core.load import Serializable
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, SystemMessage, ToolMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.types import Command, Send
from pydantic import BaseModel, ConfigDict, JsonValue, PydanticUserError, RootModel, TypeAdapter, ValidationError
from pydantic_core import to_json
from typing_extensions import is_typeddict, override

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.types import JsonObject
from countermand.saga.model.values import EXACT_VALUE, difference
from countermand.saga.model.wording import as_one_line
from countermand.tools.functions import hints_of
from countermand.tools.results import Results, has_fields_as_dict

_WRAPPED, _LITERAL, _PACKED, _CONVERTED = "result", "literal", "msgpack", "converted"

_ALWAYS_RESTORED = (AIMessage, Command, Document, HumanMessage, RemoveMessage, Send, SystemMessage, ToolMessage)
"""In addition to the standard library's values that LangGraph considers safe, such as dates, decimals and sets."""


class ExternalResult(BaseModel):
    """The result of a tool without a result model: the fields of an object, or any other value as ``result``."""

    model_config = ConfigDict(frozen=True, extra="allow")


def results_for(annotation: object, pick: Callable[[Any], object] | None = None) -> Results:
    """Return the ``Results`` that records values of this return annotation, or the part that ``pick`` selects."""
    if pick is not None:
        return AnyResults(hints_of(pick).get("return", Any), pick)
    if (
        isinstance(annotation, type)
        and issubclass(annotation, BaseModel)
        and not issubclass(annotation, Serializable | RootModel)
    ):
        return Results(annotation)
    return AnyResults(cast("object", annotation))


class AnyResults(Results):
    """Keeps a value as JSON; where that loses its types, also in the format of LangGraph's checkpoints.

    That format names the classes to call, and a recorded value may be forged. So it can only choose among the classes
    of the return annotation, those that the tool has returned in this process, and a fixed list.
    """

    def __init__(self, annotation: object, pick: Callable[[Any], object] = lambda value: value) -> None:
        super().__init__(ExternalResult)
        self._pick = pick
        self.fields = set(getattr(annotation, "__required_keys__", ()))
        if dataclasses.is_dataclass(annotation):
            self.fields = {field.name for field in dataclasses.fields(annotation)}
        self._classes = {_name_of(known): known for known in (*_ALWAYS_RESTORED, *_declared_classes(annotation))}
        self._adapter: TypeAdapter[Any] = TypeAdapter(Any)
        with suppress(PydanticUserError):
            self._adapter = TypeAdapter(cast("Any", annotation))

    @override
    def record(self, value: object) -> BaseModel:
        if isinstance(value, ExternalResult):
            return value
        value = self._pick(value)
        fields = _as_fields(as_json(value))
        # The effect has happened, so no error of a validator or a comparison may lose its record.
        with suppress(Exception):
            restored = self._from_json(fields)
            if type(restored) is type(value) and restored == value:
                return ExternalResult.model_validate(fields)
        exact = None
        with suppress(TypeError, ValueError):
            # In a list, every value is packed in the same way.
            _, packed = JsonPlusSerializer().dumps_typed([value])
            classes = {_name_of(returned): returned for returned in _classes_in(value)}
            self._classes = self._classes | classes
            exact = [_PACKED, base64.b64encode(packed).decode(), *sorted(classes)]
        # That format turns tuples, such as rows, into lists.
        with suppress(Exception):
            exact = [_LITERAL, ascii(value)] if ast.literal_eval(ascii(value)) == value else exact
        with suppress(Exception):
            if exact is None:
                fields, exact = _as_fields(json.loads(to_json(value, fallback=_converted))), [_CONVERTED, ""]
        return ExternalResult.model_validate({**fields, EXACT_VALUE: exact})

    @override
    def restore(self, recorded: BaseModel) -> object:
        fields = recorded.model_dump()
        if EXACT_VALUE not in fields:
            try:
                return _unchanged(fields, self._from_json(fields))
            except ValidationError as error:
                raise ToolRefused(f"the call's result can't be read: {as_one_line(error)}") from error
        if (exact := fields.pop(EXACT_VALUE)) is None:
            raise ToolRefused("the call's result could not be recorded: declare record=, to pick what the undo needs")
        kind, packed, *needed = exact
        if kind == _CONVERTED:
            return as_plain(recorded)
        if kind == _LITERAL:
            return ast.literal_eval(packed)
        if unknown := sorted(set(needed) - self._classes.keys()):
            # An undo is retried: the process that made the call, or a later deployment, may know the class.
            raise ToolUnavailable(f"the call's result contains a {unknown[0]}: add it to the tool's return type")
        serializer = JsonPlusSerializer(allowed_msgpack_modules=[*self._classes.values()])
        (value,) = serializer.loads_typed((_PACKED, base64.b64decode(packed)))
        return _unchanged(fields, value) if needed else value

    @override
    def schema(self) -> JsonObject:
        schema: JsonObject = {}
        with suppress(PydanticUserError):
            schema = self._adapter.json_schema()
        if "properties" in schema:
            return schema
        # Where nothing is known of a result, a model still reads that the call was planned.
        value: JsonObject = schema if schema.get("type", "object") != "object" else {"type": "string"}
        return {"type": "object", "properties": {_WRAPPED: value}, "$defs": schema.get("$defs", {})}

    def _from_json(self, fields: JsonObject) -> object:
        return self._adapter.validate_json(json.dumps(_unwrapped(fields)))


class _Converted(dict[str, object]):
    """Stands for an SDK's object in a process that does not have it: its fields are attributes too."""

    def __getattr__(self, name: str) -> object:
        if name not in self:
            raise AttributeError(f"{name!r} is not among the recorded fields of the call's result: declare record=")
        return self[name]


def as_plain(recorded: BaseModel) -> object:
    """A recorded value without its classes: its objects are dicts whose keys are attributes too."""
    return json.loads(json.dumps(_unwrapped(recorded.model_dump(exclude={EXACT_VALUE}))), object_hook=_Converted)


def _converted(value: object) -> object:
    """The data of an SDK's object or of a NumPy value. Raises ``StopIteration`` for any other object."""
    names = ("model_dump", "to_dict" if has_fields_as_dict(value) else "tolist")
    return next(getattr(value, name)() for name in names if hasattr(type(value), name))


def _as_fields(plain: JsonValue) -> JsonObject:
    is_object = isinstance(plain, dict) and plain.keys() != {_WRAPPED} and EXACT_VALUE not in plain
    return cast("JsonObject", plain) if is_object else {_WRAPPED: plain}


def _unwrapped(fields: JsonObject) -> JsonValue:
    return fields[_WRAPPED] if fields.keys() == {_WRAPPED} else fields


def _unchanged(fields: JsonObject, restored: object) -> object:
    """Return ``restored`` if it matches the recorded fields. Raises ``ToolRefused`` if not, as after a class change."""
    stored, read = _unwrapped(fields), as_json(restored)
    if changed := difference(stored, read, values=False) or difference(stored, read, values=True):
        raise ToolRefused(f"the call's result can't be read: {changed}")
    return restored


def _name_of(known: type) -> str:
    return f"{known.__module__}.{known.__name__}"


def _declared_classes(annotation: object) -> set[type]:
    """Return the models, dataclasses, enums and similar classes in an annotation, including those of nested fields."""
    classes: set[type] = set()
    hints = [annotation]
    while hints:
        hint = hints.pop()
        # A ``Literal`` has members of enumerations as its arguments.
        hints += [type(hint)] if isinstance(hint, Enum) else get_args(hint)
        origin = get_origin(hint) or hint
        if isinstance(origin, type) and origin not in classes and (_is_restored(origin) or is_typeddict(origin)):
            classes.add(origin)
            hints += _hints_of_fields(origin)
    return classes


def _hints_of_fields(record: type[object]) -> list[object]:
    if issubclass(record, BaseModel):
        return [field.annotation for field in record.model_fields.values()]
    try:
        return [*get_type_hints(record).values()]
    except NameError:
        # They name something that is imported only for type checkers.
        return []


def _classes_in(value: object) -> Iterator[type]:
    """Yield the classes of the models, dataclasses, enums and similar objects in a value, recursively."""
    if _is_restored(type(value)):
        yield type(value)
    parts: Iterable[object] = ()
    if isinstance(value, Mapping):
        parts = [*cast("Mapping[object, object]", value).items()]
    elif isinstance(value, list | tuple | set | frozenset | deque | BaseModel):
        parts = cast("Iterable[object]", value)
    elif dataclasses.is_dataclass(value):
        parts = [getattr(value, field.name) for field in dataclasses.fields(value)]
    elif isinstance(value, Send):
        parts = [value.arg]
    for part in parts:
        yield from _classes_in(part)


def _is_restored(kind: type[object]) -> bool:
    """Whether LangGraph's deserializer instantiates this class: a model, secret, named tuple, enum or dataclass."""
    has_method = any(hasattr(kind, name) for name in ("model_dump", "dict", "get_secret_value", "_asdict"))
    return has_method or issubclass(kind, Enum) or dataclasses.is_dataclass(kind)


def as_json(value: object) -> JsonValue:
    """Convert any value to JSON, using text for whatever JSON can't represent."""
    try:
        return json.loads(to_json(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings"))
    except ValueError:
        return ascii(value)
