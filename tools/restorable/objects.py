"""Reads the object that a call changes, such as an issue or a seat, and compares its values field by field.

An undo must not erase what a person has changed since the call. So it compares the object's current value with the
values that the saga has recorded: for an update in ``updates.py``, for a creation in ``creations.py``.

A value is a dict of JSON fields, or None if the object does not exist. Three of its forms are easy to confuse::

    {"note": None}    the field is null
    {}                the object has no such field, which a comparison shows as ``ABSENT``
    {"": "hello"}     ``read`` has returned the bare text "hello", which becomes the one field ``WHOLE``
"""

import asyncio
import inspect
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, is_dataclass
from difflib import get_close_matches
from typing import Any, NamedTuple, TypeGuard, cast

from pydantic import BaseModel, JsonValue
from pydantic_core import PydanticSerializationError, to_jsonable_python

from countermand.saga.model.changed_values import short_digest, value_digest
from countermand.saga.model.conflicts import NOT_KNOWN, Conflict, FieldDifference, for_display
from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject, StepContext
from countermand.tools.callbacks import Function, ToolCallback, defaults_of
from countermand.tools.results import failure_in, has_fields_as_dict

WHOLE = ""
"""The name of the only field of a value that is not an object, such as a text."""

ABSENT = "<no such field>"
"""Stands for a field that an object does not have, which is not the same as null."""

_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 1.0
_VISIBILITY_TIMEOUT = 5.0
"""Seconds to poll for a write that is not visible yet."""

OF_CALL = {"args", "call", "principal"}
"""What each of the user's functions may ask for, besides the call's arguments."""

_OPAQUE = {"args", "call", "result"}
"""The values that hold more than an object's id."""

_MISSPELLING_CUTOFF = 0.8
"""How similar two names are if one is a misspelling of the other: ``titel`` and ``title`` have 0.8."""

LEAVE_OUT = "if its provider sets it, as with a timestamp, list only the other fields in fields="


@dataclass(frozen=True, kw_only=True)
class ObjectAccessors:
    """How a declaration reads and writes the object of a call; see ``restorable``. A creation only has ``read``.

    If ``write`` is a tool, ``writable`` has the names of its arguments.
    """

    read: Function
    write: Function | None = None
    delete: Function | None = None
    fields: Collection[str] | None = None
    sets: Function | None = None
    version: str | None = None
    deletes: bool = False
    writable: Collection[str] | None = None

    @property
    def functions(self) -> list[Function]:
        """The functions that were given."""
        return [function for function in (self.read, self.write, self.delete, self.sets) if function]


NO_SUCH_OBJECT = "its object does not exist"
"""Why an update is refused if its ``read`` finds nothing."""


class ObjectReadResult(NamedTuple):
    """What one call of ``read`` has found.

    Attributes:
        fields: The fields that are compared, as JSON; None if the object does not exist.
        version: The object's version, if the tool declares a field for that.
        returned: All fields, also those that are not compared, with the types that ``read`` has given them.
    """

    fields: JsonObject | None
    version: JsonValue = None
    returned: Mapping[str, object] = {}


class ObjectReader:
    """Reads the object of a tool's calls. ``offered`` names what ``read`` may ask for, besides the call's arguments."""

    def __init__(self, tool: ToolSpec, access: ObjectAccessors, offered: Collection[str] = ()) -> None:
        if isinstance(access.fields, str) or (access.fields is not None and not access.fields):
            raise ToolDeclarationError(f"tool {tool.name!r}: fields is {access.fields!r}: pass a list of names")
        self.arguments = defaults_of(tool.args).keys()
        self.callback = ToolCallback.of(
            access.read, {*self.arguments, *OF_CALL, *offered}, tool.args, role=f"tool {tool.name!r}: read"
        )
        self._access = access

    async def read(self, values: Mapping[str, object]) -> ObjectReadResult:
        """Read the object once. Raises ``ToolRefused`` if it can't be compared, since a retry would not help."""
        returned = await self.callback(values)
        if returned is None:
            return ObjectReadResult(None)
        check_returned("read", returned)
        fields = as_fields(returned)

        version_field = self._access.version
        self._check_names(fields)

        # The version changes with every write, also with the undo's, so it is never compared.
        names = [name for name in self._access.fields or fields if name != version_field]
        compared = {name: fields[name] for name in names if name in fields}
        version = fields[version_field] if version_field else None
        return ObjectReadResult(compared, version, _by_name(returned))

    def _check_names(self, fields: JsonObject) -> None:
        """Raise ``ToolRefused`` if an object lacks its version, or a name in ``fields=`` looks misspelled.

        Any other field may be absent, since many providers leave out those that are empty.
        """
        declared = self._access.fields or ()
        others = [name for name in fields if name not in declared]
        wrong = [
            name
            for name in declared
            if name not in fields and get_close_matches(name, others, cutoff=_MISSPELLING_CUTOFF)
        ]
        if self._access.version and self._access.version not in fields:
            wrong.append(self._access.version)
        if wrong:
            raise ToolRefused(for_developer(f"the object has no field {wrong[0]!r}", f"read returns {[*fields]}"))

    def identity(self, call: StepContext, values: Mapping[str, object]) -> str:
        """A digest of all that ``read`` receives for a call, including defaults and the principal.

        Two calls that change one object have the same digest, even if their tools name its id differently. So may an
        order and a ticket with the same number.
        """
        needs = self.callback.needs
        received = [values[name] for name in needs - _OPAQUE]
        if needs & _OPAQUE or not needs:
            # The function picks the object itself, so only the locks tell objects apart.
            received.append([*call.locks] or call.step_key)
        return short_digest(
            ["object", *sorted(short_digest(to_jsonable_python(value, fallback=str)) for value in received)]
        )

    def check_untouched(self, call: StepContext, ours: JsonObject | None, current: JsonObject) -> None:
        """Raise ``UndoConflict`` unless a new object is as its call has left it, or an operator overwrites it.

        ``ours`` has the fields that the call has left, or is None if they are not known.
        """
        changed = differing_fields(ours, current)
        shown = dict.fromkeys(changed, NOT_KNOWN) if ours is None else ours
        conflict = Conflict.of(
            [FieldDifference(name=name, ours=shown.get(name), current=current.get(name)) for name in changed]
        )
        if not changed or is_overwrite_chosen(call, conflict):
            return
        why = "nothing shows whether others have changed it"
        if ours:
            why = self.changed_by_others(conflict, self.arguments)
        raise UndoConflict(f"it was not deleted, because {why}", conflict)

    def changed_by_others(self, conflict: Conflict, given: Collection[str]) -> str:
        """The message for a conflict. ``given`` names the fields that the call was asked to set."""
        fields = {difference.name.partition(".")[0] for difference in conflict.differences}
        if self._access.fields is None and fields.isdisjoint({*given, WHOLE}):
            return for_developer(f"{conflict.names} has changed since the call", LEAVE_OUT)
        return f"somebody else has changed {conflict.names}"

    async def read_until(
        self, values: Mapping[str, object], is_visible: Callable[[ObjectReadResult], bool]
    ) -> ObjectReadResult:
        """Read until a write is visible, for a few seconds at most. Returns the last result."""
        pause = _FIRST_PAUSE
        waited = 0.0
        observed = await self.read(values)
        while not is_visible(observed) and waited < _VISIBILITY_TIMEOUT:
            await asyncio.sleep(pause)
            waited += pause
            pause = min(2 * pause, _LONGEST_PAUSE)
            observed = await self.read(values)
        return observed


def lock_of(tool: ToolSpec, access: ObjectAccessors) -> str:
    """The template of the lock by which the sagas that change one object take turns.

    The arguments that ``read`` requires name it: ``read=lambda seat: ...`` gives ``object:seat={seat}``.
    """
    parameters = inspect.signature(access.read).parameters
    identifying: list[str] = []
    for parameter, source in ObjectReader(tool, access).callback.sources.items():
        is_required = parameters[parameter].default is inspect.Parameter.empty
        if is_required and source not in OF_CALL:
            identifying.append(source)
    return "object:" + ",".join(f"{name}={{{name}}}" for name in sorted(identifying))


def as_fields(returned: object) -> JsonObject:
    """Convert a value to its fields as JSON. Raises ``ToolRefused`` if it has an object of an unknown class.

    The ``str`` of such an object would not do: it may stay the same after a change.
    """

    def converted(value: Any) -> object:  # noqa: ANN401 - an SDK's object
        if not has_fields_as_dict(value):
            raise TypeError(type(value).__name__)
        return value.to_dict()

    try:
        plain: JsonValue = to_jsonable_python(returned, fallback=converted)
    except (TypeError, ValueError, PydanticSerializationError) as error:
        raise ToolRefused(for_developer("the object can't be recorded", f"let read return JSON, not {error}")) from None
    return plain if isinstance(plain, dict) else {WHOLE: plain}


def _by_name(returned: object) -> Mapping[str, object]:
    """The fields of a value, before they are turned into JSON."""
    if isinstance(returned, BaseModel):
        returned = returned.model_dump(by_alias=True)
    elif has_fields_as_dict(returned):
        returned = cast("Any", returned).to_dict()
    elif is_dataclass(returned) and not isinstance(returned, type):
        returned = asdict(returned)
    return cast("Mapping[str, object]", returned) if isinstance(returned, Mapping) else {WHOLE: returned}


def is_json(value: object) -> bool:
    """Whether a value comes back from JSON as it is. A ``Decimal`` would come back as a text, and a set as a list."""
    if isinstance(value, Mapping):
        items = cast("Mapping[object, object]", value).items()
        return all(isinstance(name, str) and is_json(item) for name, item in items)
    if isinstance(value, list):
        return all(map(is_json, cast("list[object]", value)))
    return value is None or isinstance(value, str | int | float)


def is_number(value: object) -> TypeGuard[float]:
    """Whether a value is an ``int`` or a ``float``, but not a ``bool``."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def is_same(one: JsonValue, other: JsonValue) -> bool:
    """Whether two JSON values are equal. Python's ``==`` alone would miss a change from True to 1."""
    if isinstance(one, dict) and isinstance(other, dict):
        return not differing_fields(one, other)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_same, one, other))
    return one == other and isinstance(one, bool) == isinstance(other, bool)


def value_of(fields: JsonObject | None, name: str) -> JsonValue:
    """A field's value; ``ABSENT`` if the object lacks that field, or does not exist."""
    return (fields or {}).get(name, ABSENT)


def differing_fields(one: JsonObject | None, other: JsonObject | None) -> list[str]:
    """The fields in which two values differ."""
    names = {**(one or {}), **(other or {})}
    return [name for name in names if not is_same(value_of(one, name), value_of(other, name))]


def pick(fields: JsonObject | None, names: Collection[str]) -> JsonObject:
    """The named fields of an object, with ``ABSENT`` for each one that it does not have."""
    return {name: value_of(fields, name) for name in names}


def is_overwrite_chosen(call: StepContext, conflict: Conflict) -> bool:
    """Whether an operator has chosen to overwrite this very conflict. Any further change gives another fingerprint."""
    return call.overwrite == conflict.fingerprint


def value_digests(fields: JsonObject | None) -> tuple[str, ...]:
    """The digests by which a preview recognizes the values that a call set, whichever tool reads them."""
    return tuple(value_digest(for_display(value, name)) for name, value in (fields or {}).items())


def check_returned(role: str, returned: object) -> None:
    """Raise ``ToolUnavailable`` if the user's function has returned a client's response with an error status.

    A dict, a text or a model is not examined. It is the object's own data, which may well have a field "error".
    """
    if isinstance(returned, Mapping | str | BaseModel):
        return
    if failure := failure_in(returned, {}):
        raise ToolUnavailable(f"{role} returned {failure}")
