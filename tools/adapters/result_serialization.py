"""Records whatever a LangChain tool returns, so that its undo and a resumed graph get the same value.

A saga stores a result as a JSON object, which people, models and policies can read. But JSON loses types: an undo that
expects a ``Decimal`` must not get a string. So where JSON is not exact, the field ``EXACT_VALUE`` is added. For a tool
without a return annotation, that gives::

    returned             recorded fields          EXACT_VALUE
    {"id": 7}            {"id": 7}                (absent: the JSON is exact)
    (7, "ann")           {"result": [7, "ann"]}   ["literal", "(7, 'ann')"]
    Decimal("9.90")      {"result": "9.90"}       ["msgpack", <LangGraph's format>, <the classes that it needs>...]
    (7, Decimal("1"))    {"result": [7, "1"]}     ["tagged", <see ``tagged_json.py``>, <its classes>...]
    an SDK's object      its ``to_dict()``        ["converted", ""]: it is restored as a dict with attributes
    an open connection   its text                 None: only the process that has the object can undo the call
    a cursor             its text                 None: no undo gets it, since the caller may have used it up
    a dict in itself     nothing                ["rejected", <why>]: the call fails, and is undone
    (it was lost)        what a probe has found   ["found", ""]

With an annotation such as ``-> Decimal`` or ``-> tuple[int, str]``, pydantic rebuilds the exact value from the JSON
alone, and ``EXACT_VALUE`` is absent.
"""

import ast
import dataclasses
import json
import reprlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from types import NoneType
from typing import Any, TypeGuard, cast, get_origin, get_type_hints, override

from langchain_core.documents import Document
from langchain_core.load import Serializable
from langchain_core.messages import (
    AIMessage,
    AIMessageChunk,
    BaseMessage,
    ChatMessage,
    FunctionMessage,
    HumanMessage,
    RemoveMessage,
    SystemMessage,
    ToolMessage,
)
from langgraph.types import Command, Send
from pydantic import BaseModel, ConfigDict, JsonValue, PydanticUserError, RootModel, TypeAdapter, ValidationError
from pydantic_core import to_json, to_jsonable_python
from typing_extensions import is_typeddict

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.exception_formatting import as_one_line, for_developer
from countermand.saga.model.serialization import (
    EXACT_VALUE,
    MAX_DEPTH,
    REJECTED,
    TOO_DEEP,
    TOO_MANY_DIGITS,
    difference,
    has_too_many_digits,
    well_formed_texts,
)
from countermand.saga.model.types import JsonObject
from countermand.tools.adapters.tagged_json import SCALARS, dump_tagged, load_tagged, name_of, pack, unpack
from countermand.tools.call import Call
from countermand.tools.results import ResultSerializer, has_fields_as_dict
from countermand.tools.type_hints import hints_in

_WRAPPED = "result"
"""The field that holds a value which is not a JSON object."""

# The formats of ``EXACT_VALUE``.
_LITERAL = "literal"
_PACKED = "msgpack"
_TAGGED = "tagged"
_CONVERTED = "converted"
_FOUND = "found"

_RESULT_LOST = for_developer(
    "the call has had its effect, but its result was lost", "let probe= return it, or result= for a restorable tool"
)

_MESSAGES = (AIMessage, AIMessageChunk, ChatMessage, FunctionMessage, HumanMessage, SystemMessage, ToolMessage)
_ALWAYS_RESTORED = (*_MESSAGES, Command, Document, RemoveMessage, Send)
"""In addition to the standard library's values that LangGraph considers safe, such as dates, decimals and sets."""


class UntypedResult(BaseModel):
    """The result of a tool without a result model: the fields of an object, or any other value as ``result``."""

    model_config = ConfigDict(frozen=True, extra="allow")


def results_for(annotation: object) -> ResultSerializer:
    """Return the serializer for values of this return annotation."""
    if _is_plain_model(annotation):
        return ResultSerializer(annotation)
    return AnyResultSerializer(annotation)


def _is_plain_model(annotation: object) -> TypeGuard[type[BaseModel]]:
    """Whether an annotation is a pydantic model that a saga can record as it is.

    A ``RootModel`` may not be a JSON object. LangChain's own classes, such as messages, are left to LangGraph's format.
    """
    if not isinstance(annotation, type):
        return False
    return issubclass(annotation, BaseModel) and not issubclass(annotation, Serializable | RootModel)


class AnyResultSerializer(ResultSerializer):
    """Keeps a value as JSON; where that loses its types, also in the format of LangGraph's checkpoints.

    That format names the classes to call, and a recorded value may be forged. So it can only choose among the classes
    of the return annotation, those that the tool has returned in this process, and a fixed list.
    """

    def __init__(self, annotation: object) -> None:
        super().__init__(UntypedResult)
        self._annotation = annotation

        # These are the only classes that a recorded value may instantiate.
        self._classes = {name_of(known): known for known in (*_ALWAYS_RESTORED, *_declared_classes(annotation))}

        # If pydantic does not know the annotation's type, the JSON is read as plain values.
        self._adapter: TypeAdapter[Any] = TypeAdapter(Any)
        with suppress(PydanticUserError):
            self._adapter = TypeAdapter(cast("Any", annotation))

    @override
    def record(self, value: object) -> BaseModel:
        """Record a value in the first form that is exact: JSON, a literal, an encoding; or else converted.

        The effect has happened, so no error of a validator, a comparison or a conversion may lose its record.
        """
        if isinstance(value, UntypedResult):
            # The value is a record already.
            return value
        if why := beyond_limits(value):
            return UntypedResult.model_validate({EXACT_VALUE: [REJECTED, why]})
        fields = _as_fields(_readable(value))

        with suppress(Exception):
            restored = self._from_json(fields)
            is_json_exact = type(restored) is type(value) and restored == value
            if is_json_exact:
                return UntypedResult.model_validate(fields)

        exact = _as_literal(value) or self._encoded(value)
        if exact is None:
            with suppress(Exception):
                fields = _as_fields(_readable(to_jsonable_python(_without_iterators(value), fallback=_converted)))
                exact = [_CONVERTED, ""]
        return UntypedResult.model_validate({**fields, EXACT_VALUE: exact})

    @override
    def record_found(self, found: JsonValue) -> BaseModel | None:
        if Command in _declared_classes(self._annotation):
            # The graph would continue without the tool's update of its state.
            return None
        return UntypedResult.model_validate({**_as_fields(found), EXACT_VALUE: [_FOUND, ""]})

    @override
    def add_to(self, call: Call, recorded: BaseModel | None) -> Call:
        if recorded is not None and is_lost(recorded.model_dump()):
            # In place of a lost result, ``undoable`` can read the fields of the call's object.
            with suppress(ValidationError):
                found = self._from_json(recorded.model_dump(exclude={EXACT_VALUE}))
                if found is not None:
                    return call.with_result(found)
        return super().add_to(call, recorded)

    def _encoded(self, value: object) -> list[str] | None:
        """Encode a value with its classes, and allow those from now on. None if no format can hold it.

        LangGraph's format is preferred if it gives an equal value, since workers of earlier releases read it too.
        """
        classes = {name_of(returned): returned for returned in _classes_in(value)}
        allowed = self._classes | classes
        exact = None
        is_equal = False
        with suppress(Exception):
            exact = [_PACKED, pack(value)]
            is_equal = bool(unpack(exact[1], allowed) == value)
        if not is_equal:
            with suppress(Exception):
                tagged = dump_tagged(value)
                # A class may refuse its own fields, or compute others from them.
                _require_unchanged(_as_fields(_readable(value)), load_tagged(tagged, allowed))
                exact = [_TAGGED, tagged]
        if exact is None:
            return None
        self._classes = self._classes | classes
        return [*exact, *sorted(classes)]

    @override
    def restore(self, recorded: BaseModel) -> object:
        fields = recorded.model_dump()
        if EXACT_VALUE not in fields:
            try:
                return _require_unchanged(fields, self._from_json(fields))
            except ValidationError as error:
                raise ToolRefused(f"the call's result can't be read: {as_one_line(error)}") from error

        exact = fields.pop(EXACT_VALUE)
        if exact is None:
            raise ToolRefused("the call's result could not be recorded: return what the undo needs as JSON")
        kind, encoded, *class_names = exact
        if kind == _FOUND:
            # Code must not take what a probe has found for the result: it might store a whole contact as its id.
            if self._annotation in (None, NoneType):
                return None
            raise ToolRefused(_RESULT_LOST)
        if kind == REJECTED:
            raise ToolRefused(f"the call's result could not be recorded: {encoded}")
        if kind == _CONVERTED:
            return as_plain(recorded)
        if kind == _LITERAL:
            return ast.literal_eval(encoded)

        value = self._decoded(kind, encoded, class_names)
        if class_names:
            # A class may have changed since the value was recorded.
            return _require_unchanged(fields, value)
        return value

    def _decoded(self, kind: str, encoded: str, class_names: Iterable[str]) -> object:
        """Decode a value, which may instantiate only the classes that this tool allows."""
        if unknown := set(class_names) - self._classes.keys():
            # An undo is retried: the process that made the call, or a later deployment, may know the class.
            raise ToolUnavailable(f"the call's result contains a {min(unknown)}: add it to the tool's return type")
        if kind != _TAGGED:
            return unpack(encoded, self._classes)
        try:
            return load_tagged(encoded, self._classes)
        except (LookupError, TypeError, ValidationError) as error:
            # A class has changed since the value was recorded.
            raise ToolRefused(f"the call's result can't be read: {as_one_line(error)}") from error

    def _from_json(self, fields: JsonObject) -> object:
        """Rebuild a value from its recorded fields alone, as the return annotation describes it."""
        return self._adapter.validate_json(json.dumps(_unwrapped(fields)))


class _SdkObjectProxy(dict[str, object]):
    """Stands for an SDK's object in a process that does not have it: its fields are attributes too."""

    def __getattr__(self, name: str) -> object:
        if name not in self:
            raise AttributeError(f"{name!r} is not among the recorded fields of the call's result: return it as JSON")
        return self[name]


def is_lost(recorded: JsonObject) -> bool:
    """Whether a record stands for a result that was lost, and has only what a probe has found instead."""
    return recorded.get(EXACT_VALUE) == [_FOUND, ""]


def as_plain(recorded: BaseModel) -> object:
    """A recorded value without its classes: its objects are dicts whose keys are attributes too."""
    value = _unwrapped(recorded.model_dump(exclude={EXACT_VALUE}))
    # The round trip through text applies the hook to the objects at every depth.
    return json.loads(json.dumps(value), object_hook=_SdkObjectProxy)


def _as_literal(value: object) -> list[str] | None:
    """Encode a value as a Python literal; None unless evaluating that literal gives an equal value."""
    with suppress(Exception):
        literal = ascii(value)
        if ast.literal_eval(literal) == value:
            return [_LITERAL, literal]
    return None


def beyond_limits(value: object, levels: int = MAX_DEPTH, *, converts: bool = True) -> str | None:
    """Why no record can hold a value's data; None if one can. A value that contains itself is nested too deeply.

    ``converts`` is False within the data of an SDK's object, whose own objects may refer back to it.
    """
    if isinstance(value, int):
        return TOO_MANY_DIGITS if has_too_many_digits(value) else None
    if type(value) in SCALARS:
        return None
    # The parts of a model are pairs of a name and a value, which would count as a level.
    parts = [part for _name, part in value] if isinstance(value, BaseModel) else parts_of(value)
    if not parts and converts:
        with suppress(Exception):
            return beyond_limits(_converted(value), levels, converts=False)
    if parts and levels == 0:
        return TOO_DEEP
    return next(filter(None, (beyond_limits(part, levels - 1, converts=converts) for part in parts)), None)


def _converted(value: object) -> object:
    """Return the data of an SDK's object or of a NumPy value. Raises ``TypeError`` for any other object."""
    convertible: Any = value
    if hasattr(type(value), "model_dump"):
        return convertible.model_dump()
    if has_fields_as_dict(value):
        return convertible.to_dict()
    if hasattr(type(value), "tolist"):
        return convertible.tolist()
    raise TypeError(f"a {type(value).__name__} has no data to record")


def _as_fields(plain: JsonValue) -> JsonObject:
    """Convert a JSON value to the fields of a record, which is always an object. ``_unwrapped`` reverses this."""
    if not isinstance(plain, dict):
        return {_WRAPPED: plain}
    # An object is wrapped too if it could be mistaken for a wrapper, or has the field that we reserve.
    is_ambiguous = plain.keys() == {_WRAPPED} or EXACT_VALUE in plain
    return {_WRAPPED: plain} if is_ambiguous else plain


def _unwrapped(fields: JsonObject) -> JsonValue:
    """The value that ``_as_fields`` was given."""
    return fields[_WRAPPED] if fields.keys() == {_WRAPPED} else fields


def _require_unchanged(fields: JsonObject, restored: object) -> object:
    """Return ``restored`` if it matches the recorded fields, and otherwise raise ``ToolRefused``.

    If a deployment has renamed a field of the result's class, the undo could silently get that field's default.
    """
    stored = _unwrapped(fields)
    read = _readable(restored)
    # The first comparison finds a field that is lost, and the second a value that has changed.
    changed = difference(stored, read, values=False) or difference(stored, read, values=True)
    if changed:
        raise ToolRefused(f"the call's result can't be read: {changed}")
    return restored


def _declared_classes(annotation: object) -> set[type]:
    """Return the models, dataclasses, enums and similar classes in an annotation, including those of nested fields."""
    classes: set[type] = set()
    hints = [annotation]
    while hints:
        for hint in hints_in(hints.pop()):
            # The origin of a generic such as ``Page[Order]`` is ``Page``. A ``Literal`` can have members of an enum.
            kind = type(hint) if isinstance(hint, Enum) else get_origin(hint) or hint
            if isinstance(kind, type) and kind not in classes and (_is_restored(kind) or is_typeddict(kind)):
                classes.add(kind)
                hints += _hints_of_fields(kind)
    return classes


def _hints_of_fields(record: type[object]) -> list[object]:
    """The annotations of the fields of a model, dataclass, named tuple or TypedDict."""
    if issubclass(record, BaseModel):
        return [field.annotation for field in record.model_fields.values()]
    try:
        return [*get_type_hints(record).values()]
    except NameError:
        # The annotations name something that is imported only for type checkers.
        return []


def _classes_in(value: object) -> Iterator[type]:
    """Yield the classes of the models, dataclasses, enums and similar objects in a value, recursively."""
    if _is_restored(type(value)):
        yield type(value)
    for part in parts_of(value):
        yield from _classes_in(part)


def holds_message(value: object) -> bool:
    """Whether a value is one of LangChain's messages, or contains one."""
    return any(issubclass(kind, BaseMessage) for kind in _classes_in(value))


def parts_of(value: object) -> Iterable[object]:
    """The values within a container, a model or a dataclass."""
    if type(value) in SCALARS:
        # Most values are, and the tests below are slow.
        return ()
    if isinstance(value, Mapping):
        mapping = cast("Mapping[object, object]", value)
        return [*mapping, *mapping.values()]
    if isinstance(value, list | tuple | set | frozenset | deque | BaseModel):
        return cast("Iterable[object]", value)
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return [value.arg] if isinstance(value, Send) else ()


def holds_iterator(value: object) -> bool:
    """Whether a value has a generator, a cursor or an open file in it, which pydantic would read to its end."""
    if type(value) in SCALARS:
        return False
    return isinstance(value, Iterator) or any(map(holds_iterator, parts_of(value)))


def _without_iterators(value: object) -> object:
    """A dict without the fields that have an iterator. Raises ``TypeError`` for any other value that has one."""
    if not holds_iterator(value):
        return value
    if not isinstance(value, dict):
        raise TypeError("its items can be read only once")
    return {name: inner for name, inner in cast("dict[object, object]", value).items() if not holds_iterator(inner)}


def _is_restored(kind: type[object]) -> bool:
    """Whether LangGraph's deserializer instantiates this class: a model, secret, named tuple, enum or dataclass."""
    has_method = any(hasattr(kind, name) for name in ("model_dump", "dict", "get_secret_value", "_asdict"))
    return has_method or issubclass(kind, Enum) or dataclasses.is_dataclass(kind)


def as_json(value: object) -> JsonValue:
    """Convert any value to JSON, using text for whatever JSON can't represent. No iterator in it is consumed."""
    try:
        if holds_iterator(value):
            if not isinstance(value, dict):
                return ascii(value)
            return {str(name): as_json(inner) for name, inner in cast("dict[object, object]", value).items()}
        encoded = to_json(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings")
        return json.loads(encoded)
    except ValueError, RecursionError:
        return _as_text(cast("object", value))


def _as_text(value: object) -> str:
    try:
        return ascii(value)
    except ValueError, RecursionError:
        # Python refuses to write a value that is too deep, or an integer that is too long.
        return reprlib.repr(value)


def as_data(value: object) -> JsonValue:
    """Like ``as_json``, but a value keeps its structure even if a text in it ends in half an emoji."""
    plain = as_json(value)
    if isinstance(plain, str) and not holds_iterator(value):
        with suppress(ValueError):
            return to_jsonable_python(value, fallback=str, bytes_mode="base64")
    return plain


def _readable(value: object) -> JsonValue:
    """A value as its record shows it. No payload can hold half an emoji, which only the exact form keeps."""
    plain = as_data(value)
    with suppress(ValueError):
        return well_formed_texts(plain)
    # It is too deep for a payload, which is refused later.
    return plain
