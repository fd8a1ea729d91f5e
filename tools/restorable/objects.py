"""Reads the object that a call changes, such as an issue or a seat, and compares its values field by field.

An undo must not erase what a person has changed since the call. So it compares the object's current value with the
values that the saga has recorded; see ``updates.py``.

A value is a dict of JSON fields, or None if the object does not exist. Three of its forms are easy to confuse::

    {"note": None}    the field is null
    {}                the object has no such field, which a comparison shows as ``ABSENT``
    {"": "hello"}     ``read`` has returned the bare text "hello", which becomes the one field ``WHOLE``
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, is_dataclass
from typing import Any, NamedTuple, cast

from pydantic import BaseModel, JsonValue
from pydantic_core import PydanticSerializationError, to_jsonable_python

from countermand.saga.model.backoff import Backoff
from countermand.saga.model.changed_values import short_digest, value_digest
from countermand.saga.model.conflicts import NOT_KNOWN, Conflict, FieldDifference, for_display
from countermand.saga.model.errors import ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.lock_names import ACTION
from countermand.saga.model.types import JsonObject, StepContext
from countermand.saga.pipeline.http_and_network_errors import status_of
from countermand.tools.call import Call
from countermand.tools.classifier import AsyncCallback
from countermand.tools.results import failure_in, has_fields_as_dict, is_response

WHOLE = ""
"""The name of the only field of a value that is not an object, such as a text."""

ABSENT = "<no such field>"
"""Stands for a field that an object does not have, which is not the same as null."""

_POLL_BACKOFF = Backoff(0.1, 1)
_VISIBILITY_TIMEOUT = 5.0
"""Seconds to poll for a write that is not visible yet."""

LEAVE_OUT = "if its provider sets it, as with a timestamp, leave it out of what read returns"

UNNAMED_OBJECT = for_developer(
    "its object has no name", 'declare locks=, as in "seat:{args.seat}", and supply all its values'
)

NO_SUCH_OBJECT = "nothing was found for its arguments, which may be wrong or malformed"
"""Why an update is refused if its ``read`` finds nothing."""


class ObjectReadResult(NamedTuple):
    """What one call of ``read`` has found.

    Attributes:
        fields: The fields that are compared, as JSON; None if the object does not exist.
        version: The object's version, if the tool declares a field for that.
        returned: The same fields, with the names and types that ``read`` has given them.
    """

    fields: JsonObject | None
    version: JsonValue = None
    returned: Mapping[str, object] = {}


class ObjectReader:
    """Reads the object of a tool's calls with the user's ``read``. ``version_field`` is the option ``version``."""

    def __init__(self, read: AsyncCallback, version_field: str | None) -> None:
        self._read = read
        self._version_field = version_field

    async def read(self, call: Call) -> ObjectReadResult:
        """Read the object once. Raises ``ToolRefused`` if it can't be compared, since a retry would not help."""
        returned = await self._read(call)
        if returned is None:
            return ObjectReadResult(None)
        if is_response(returned) or status_of(returned):
            # Anything else is the object, which may be a job with the status "failed".
            check_returned("read", returned)
        fields = as_fields(returned)

        version = None
        if name := self._version_field:
            if name not in fields:
                raise ToolRefused(for_developer(f"the object has no field {name!r}", f"read returns {[*fields]}"))
            # The version changes with every write, also with the undo's, so it is never compared.
            version = fields.pop(name)
        as_returned = {name: value for name, value in _by_name(returned).items() if name != self._version_field}
        return ObjectReadResult(fields, version, as_returned)

    async def read_until(self, call: Call, is_visible: Callable[[ObjectReadResult], bool]) -> ObjectReadResult:
        """Read until a write is visible, for a few seconds at most. Returns the last result."""
        for pause in _POLL_BACKOFF.seconds(total=_VISIBILITY_TIMEOUT):
            if is_visible(observed := await self.read(call)):
                return observed
            await asyncio.sleep(pause)
        return await self.read(call)


def identity_of(step: StepContext) -> str:
    """A digest that the calls which change one object share, because their locks name it."""
    return short_digest(["object", *(name for name in step.locks or [step.step_key] if not name.startswith(ACTION))])


def check_untouched(step: StepContext, ours: JsonObject | None, current: JsonObject) -> None:
    """Raise ``UndoConflict`` unless a new object is as its call has left it, or an operator overwrites it.

    ``ours`` has the fields that the call has left, or is None if they are not known.
    """
    changed = differing_fields(ours, current)
    shown = dict.fromkeys(changed, NOT_KNOWN) if ours is None else ours
    conflict = Conflict.of(
        [FieldDifference(name=name, ours=shown.get(name), current=current.get(name)) for name in changed]
    )
    if not changed or is_overwrite_chosen(step, conflict):
        return
    why = changed_by_others(conflict) if ours else "nothing shows whether others have changed it"
    raise UndoConflict(f"it was not deleted, because {why}", conflict)


def changed_by_others(conflict: Conflict) -> str:
    """The message for a conflict."""
    return f"somebody else has changed {conflict.names}"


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


def is_same(one: JsonValue, other: JsonValue) -> bool:
    """Whether two JSON values are equal. Python's ``==`` alone would miss a change from True to 1."""
    if isinstance(one, dict) and isinstance(other, dict):
        return not differing_fields(one, other)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_same, one, other, strict=True))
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
