"""Undoes an update by restoring old values, and never over somebody else's change.

The obvious undo of an update writes the old value back, and so erases whatever a person has changed since. So a saga
reads the object before and after the call, and its undo compares these two values with the current one::

    field     before    after     current     the undo
    title     "a"       "b"       "b"         writes "a"
    labels    []        ["bug"]   ["urgent"]  leaves it alone, and reports a conflict
    body      "x"       "x"       "y"         ignores it: the call has not changed it

If the call got no answer, there is no value after it. The values that the call was to set then take its place. Any
other difference may be the call's work or a person's, so it is left alone and reported.

The same comparison protects a creation: its own undo runs only if the object is still as the call has left it.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, is_dataclass, replace
from typing import Any, NamedTuple, cast

from pydantic import BaseModel, JsonValue
from pydantic_core import PydanticSerializationError, to_jsonable_python

from countermand.saga.model.conflicts import Conflict, Difference
from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.outlook import Cell, Outlook, mark, references_in
from countermand.saga.model.tool import AnyTool, Tracking
from countermand.saga.model.types import JsonObject, ProbeAnswer, Probed, Snapshot, StepContext, Undone
from countermand.saga.model.wording import for_developer
from countermand.tools.functions import CALL_KEY, Callback, Function, arguments_of, defaults_of, field_of, values_for
from countermand.tools.results import Results, failure_in, has_fields_as_dict

_WHOLE = ""
"""The name of the only field of a value that is no object, such as a text."""

_ABSENT = "<no such field>"
"""Stands for a field that an object does not have, which is not the same as null."""

_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 1.0
_LONGEST_LOOK = 5.0
"""Seconds between two looks at a write that does not show yet, and in all."""

_OF_CALL = {"args", "call", "principal"}


@dataclass(frozen=True, kw_only=True)
class Access:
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
        """Those of its functions that were given."""
        return [function for function in (self.read, self.write, self.delete, self.sets) if function]


class _Reading(NamedTuple):
    """The compared fields of an object, which are None if it does not exist; its version; and all as returned."""

    fields: JsonObject | None
    version: JsonValue = None
    returned: Mapping[str, object] = {}


class _Reader:
    """Reads the object of a tool's calls. ``offered`` names what ``read`` may ask for, besides the call's arguments."""

    def __init__(self, tool: AnyTool, access: Access, offered: Collection[str] = ()) -> None:
        if isinstance(access.fields, str) or (access.fields is not None and not access.fields):
            raise ToolDeclarationError(f"tool {tool.name!r}: fields is {access.fields!r}: pass a list of names")
        self.arguments = defaults_of(tool.args).keys()
        self.callback = Callback.of(
            access.read, {*self.arguments, *_OF_CALL, *offered}, tool.args, role=f"tool {tool.name!r}: read"
        )
        self._access = access

    async def read(self, values: Mapping[str, object]) -> _Reading:
        """Raises ``ToolRefused`` if the value can't be compared, since no later read would be better."""
        returned = await self.callback(values)
        if returned is None:
            return _Reading(None)
        _check_returned("read", returned)
        fields = _as_fields(returned)
        wanted = self._access.fields
        version = self._access.version
        if missing := [name for name in (*(wanted or ()), *filter(None, [version])) if name not in fields]:
            raise ToolRefused(for_developer(f"the object has no field {missing[0]!r}", f"read returns {[*fields]}"))
        compared = {name: fields[name] for name in wanted or fields if name != version}
        return _Reading(compared, fields[version] if version else None, _by_name(returned))

    async def read_until(self, values: Mapping[str, object], is_shown: Callable[[_Reading], bool]) -> _Reading:
        """Read until a write shows, for a few seconds at most. Returns the last reading."""
        pause = _FIRST_PAUSE
        waited = 0.0
        while not is_shown(reading := await self.read(values)) and waited < _LONGEST_LOOK:
            await asyncio.sleep(pause)
            waited += pause
            pause = min(2 * pause, _LONGEST_PAUSE)
        return reading


def _as_fields(returned: object) -> JsonObject:
    """A value as JSON. Its ``str`` would not do for an unknown class: that may stay the same after a change."""

    def converted(value: Any) -> object:  # noqa: ANN401 - an SDK's object
        if not has_fields_as_dict(value):
            raise TypeError(type(value).__name__)
        return value.to_dict()

    try:
        plain: JsonValue = to_jsonable_python(returned, fallback=converted)
    except (TypeError, ValueError, PydanticSerializationError) as error:
        raise ToolRefused(for_developer("the object can't be recorded", f"let read return JSON, not {error}")) from None
    return plain if isinstance(plain, dict) else {_WHOLE: plain}


def _by_name(returned: object) -> Mapping[str, object]:
    """The fields of a value, before they are turned into JSON."""
    if isinstance(returned, BaseModel):
        returned = returned.model_dump(by_alias=True)
    elif has_fields_as_dict(returned):
        returned = cast("Any", returned).to_dict()
    elif is_dataclass(returned) and not isinstance(returned, type):
        returned = asdict(returned)
    return cast("Mapping[str, object]", returned) if isinstance(returned, Mapping) else {_WHOLE: returned}


def _is_json(value: object) -> bool:
    """Whether a value comes back from JSON as it is. A ``Decimal`` would come back as a text, and a set as a list."""
    if isinstance(value, Mapping):
        items = cast("Mapping[object, object]", value).items()
        return all(isinstance(name, str) and _is_json(item) for name, item in items)
    if isinstance(value, list):
        return all(map(_is_json, cast("list[object]", value)))
    return value is None or isinstance(value, str | int | float)


def _is_same(one: JsonValue, other: JsonValue) -> bool:
    """Python's ``==`` takes True for 1."""
    if isinstance(one, dict) and isinstance(other, dict):
        return not _differing(one, other)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_is_same, one, other))
    return one == other and isinstance(one, bool) == isinstance(other, bool)


def _field(fields: JsonObject | None, name: str) -> JsonValue:
    return (fields or {}).get(name, _ABSENT)


def _differing(one: JsonObject | None, other: JsonObject | None) -> list[str]:
    """The fields in which two values differ."""
    names = {**(one or {}), **(other or {})}
    return [name for name in names if not _is_same(_field(one, name), _field(other, name))]


def _part(fields: JsonObject | None, names: Collection[str]) -> JsonObject:
    return {name: _field(fields, name) for name in names}


def _existence(old: JsonObject | None, ours: JsonObject | None, current: JsonObject | None) -> Conflict:
    """The conflict about a whole object that was created or deleted."""
    return Conflict.of([Difference(name=_WHOLE, old=old, ours=ours, current=current)])


def _check_untouched(call: StepContext, ours: JsonObject | None, current: JsonObject) -> None:
    """Raise ``UndoConflict`` unless a new object is as its call has left it. ``ours`` is None if that is not known."""
    changed = _differing(ours, current)
    conflict = Conflict.of(
        [Difference(name=name, ours=(ours or {}).get(name), current=current.get(name)) for name in changed]
    )
    if changed and call.overwrite != conflict.fingerprint:
        why = f"somebody else has changed {conflict.names}" if ours else "nothing shows whether others have changed it"
        raise UndoConflict(f"it was not deleted, because {why}", conflict)


# Updates.


def with_restore(tool: AnyTool, access: Access) -> AnyTool:
    """Give a tool the undo and the probe of ``restorable``. Raises ``ToolDeclarationError``."""
    restorer = _Restorer(tool, access)
    return replace(
        tool,
        undo=restorer.undo,
        undo_name=f"{tool.name}.restore",
        probe=restorer.probe,
        preview=restorer.preview,
        reads_first=True,
        tracking=Tracking(
            before=restorer.before,
            after=restorer.after,
            write_stale=restorer.write_stale if access.version else None,
        ),
    )


def lock_of(tool: AnyTool, access: Access) -> str:
    """The lock by which the sagas that change one object take turns. It has the arguments that ``read`` requires."""
    parameters = inspect.signature(access.read).parameters
    callback = _Reader(tool, access).callback
    required = [
        source for name, source in callback.sources.items() if parameters[name].default is inspect.Parameter.empty
    ]
    return "object:" + ",".join(f"{name}={{{name}}}" for name in sorted(required) if name not in _OF_CALL)


class _Restorer:
    """The functions of one ``restorable`` tool."""

    def __init__(self, tool: AnyTool, access: Access) -> None:
        self._reader = _Reader(tool, access)
        self._access = access
        offered = {*self._reader.arguments, *_OF_CALL}
        of_write = {*offered, *(["version"] if access.version else [])}

        def callback(role: str, function: Function | None, names: Collection[str]) -> Callback | None:
            return function and Callback.of(function, names, tool.args, role=f"tool {tool.name!r}: {role}")

        write = callback("write", access.write, {*of_write, "value"})
        self._delete = callback("delete", access.delete, of_write)
        self._sets = callback("sets", access.sets, offered)
        if write is None or "value" not in write.needs:
            raise ToolDeclarationError(f"tool {tool.name!r}: write must take 'value', which has the fields to set")
        if access.version and not all("version" in each.needs for each in (write, self._delete) if each):
            raise ToolDeclarationError(f"tool {tool.name!r} has version=, so write and delete must take 'version'")
        if access.deletes and access.fields is not None:
            raise ToolDeclarationError(
                f"tool {tool.name!r} deletes its object, so its undo needs all fields: drop fields="
            )
        self._write = write

    async def before(self, call: StepContext, args: BaseModel) -> Snapshot:
        reading = await self._reader.read(values_for(args, call))
        if reading.fields is None and self._delete is None:
            raise ToolRefused(for_developer("its object does not exist", "if the call may create it, declare delete="))
        if reading.fields is not None and (problem := self._why_not_restorable(reading, args)):
            raise ToolRefused(for_developer("it could not be undone", problem))
        return Snapshot(before=reading.fields, version=reading.version)

    def _why_not_restorable(self, reading: _Reading, args: BaseModel) -> str:
        """What keeps ``write`` from putting an object back exactly as it was read; empty if nothing does."""
        compared = reading.fields or {}
        writable = self._access.writable
        for name in compared:
            if not _is_json(value := reading.returned.get(name)):
                kind = type(value).__name__
                return f"{name or 'the value'} ({kind}) is not plain JSON: convert it in read and write"
            if writable is not None and name not in writable:
                return f"the tool write= has no argument for {name or 'a text'}: pass fields=, or a function as write="
        given = {name for name, value in arguments_of(args).items() if value is not None} - self._reader.callback.needs
        if uncompared := given & reading.returned.keys() - {*compared, self._access.version}:
            return f"the call may set {min(uncompared)}: add that to fields="
        return ""

    async def after(self, call: StepContext, args: BaseModel, _result: BaseModel) -> Snapshot | None:
        """Keep only what the call has changed. Returns None if the read may lag behind the call."""
        if call.snapshot is None:
            return None
        before = call.snapshot.before
        after = (await self._reader.read(values_for(args, call))).fields
        if (before is None) != (after is None):
            return Snapshot(before=before, after=after, has_after=True)
        intended = await self._intended(call, args, before)
        changed = [name for name in _differing(before, after) if self._sets is None or name in intended]
        was_set_already = bool(intended) and not _differing(_part(before, intended), intended)
        if not (changed or was_set_already):
            return None
        if self._sets is not None:
            ours = _part(intended, changed)
        else:
            # The call could have set these fields, and was given no value for them. A person may have been quicker.
            given = arguments_of(args)
            not_given = [name for name in self._reader.arguments if given.get(name) is None]
            left_out = [name for name in not_given if (after or {}).get(name)]
            ours = _part(after, [name for name in changed if name not in left_out])
        return Snapshot(before=_part(before, changed), after=ours, has_after=True)

    async def probe(self, call: StepContext, args: BaseModel) -> Probed[BaseModel]:
        if call.snapshot is None:
            return Probed(ProbeAnswer.UNKNOWN)
        current = (await self._reader.read(values_for(args, call))).fields
        change = await self._change(call, args, call.snapshot, current)
        if change.is_gone(current):
            return Probed(ProbeAnswer.NOT_LANDED)
        return Probed(ProbeAnswer.LANDED if change.is_intact(current) else ProbeAnswer.UNKNOWN)

    async def undo(self, call: StepContext, args: BaseModel, _result: BaseModel | None) -> Undone:
        """Restore the fields that the call has changed, unless somebody else has changed them since."""
        if call.snapshot is None:
            raise ToolRefused("the value before the call is not known: restore it at the provider")
        values = values_for(args, call)
        reading = await self._reader.read(values)
        change = await self._change(call, args, call.snapshot, reading.fields)
        if change.is_gone(reading.fields):
            return Undone(effective=False)
        values["version"] = reading.version
        if change.old is None:
            await self._undo_creation(call, values, change, reading.fields or {})
        elif reading.fields is None or change.deletes:
            await self._undo_deletion(call, values, change, reading.fields)
        else:
            await self._undo_update(call, values, change, reading.fields)
        return Undone(effective=True)

    async def preview(self, call: StepContext, args: BaseModel, _result: BaseModel | None) -> Outlook:
        if call.snapshot is None:
            raise ToolRefused("the value before the call is not known")
        current = (await self._reader.read(values_for(args, call))).fields
        change = await self._change(call, args, call.snapshot, current)
        owner: JsonValue = [*call.locks] or call.step_key
        # A field that the call has not changed counts too, if the undo is to delete its object.
        names = [*{**(change.ours or {}), **(current or {})}] if change.old is None else [*change.old]
        differences = [
            Difference(
                name=name,
                old=_field(change.old, name),
                ours=_field(change.ours, name),
                current=_field(current, name),
            )
            for name in names
        ]
        is_deleted = current is None and change.old and not (change.deletes and self._access.deletes)
        return Outlook(
            is_gone=not differences,
            cells=tuple(Cell.of(owner, each) for each in differences),
            obstacle="its object was deleted" if is_deleted else "",
            changes=tuple(mark(["lock", name]) for name in call.locks),
        )

    async def write_stale(self, call: StepContext, args: BaseModel) -> bool:
        """Write the current value with the version from before the call. Returns False if the provider accepts that."""
        values = values_for(args, call)
        reading = await self._reader.read(values)
        if call.snapshot is None or reading.fields is None or call.snapshot.version in (None, reading.version):
            return True
        with suppress(Exception):
            await self._set({**values, "version": call.snapshot.version}, reading.fields)
            return False
        return True

    async def _intended(self, call: StepContext, args: BaseModel, fields: JsonObject | None) -> JsonObject:
        """The values that a call is to set: as declared, or else its arguments that are named after ``fields``."""
        if self._sets is not None:
            return _as_fields(await self._sets(values_for(args, call)))
        given = {name: value for name, value in arguments_of(args).items() if name not in self._reader.callback.needs}
        return _as_fields(
            {name: value for name, value in given.items() if name in (fields or ()) and value is not None}
        )

    async def _change(
        self, call: StepContext, args: BaseModel, snapshot: Snapshot, current: JsonObject | None
    ) -> "_Change":
        """What a call has changed. Without a value after it, that is inferred from the ``current`` one."""
        before = snapshot.before
        if snapshot.has_after:
            return _Change(before, snapshot.after, deletes=snapshot.after is None)
        if current is None:
            return _Change(before, None)
        intended = await self._intended(call, args, before or current)
        if before is None:
            return _Change(None, intended)
        differing = _differing(before, current)
        wanted = _differing(_part(before, intended), intended)
        if self._sets is not None:
            differing = [name for name in differing if name in wanted]
        elif wanted and not set(wanted) & set(differing):
            # The call has not landed. It could have set these fields, but was given no value for them.
            differing = [name for name in differing if name not in self._reader.arguments or not current.get(name)]
        return _Change(_part(before, differing), {name: intended[name] for name in differing if name in intended})

    async def _undo_update(
        self, call: StepContext, values: Mapping[str, object], change: "_Change", current: JsonObject
    ) -> None:
        old = change.old or {}
        ours = change.ours or {}
        stale = _differing(old, _part(current, old))
        of_others = [name for name in stale if name not in ours or not _is_same(ours[name], _field(current, name))]
        conflict = change.conflict_in(of_others, current)
        left = set[str]() if call.overwrite == conflict.fingerprint else set(of_others)
        if restored := _part(old, [name for name in stale if name not in left]):
            await self._set(values, restored)
            await self._verify(values, restored)
        if left:
            # With ``sets``, a provider that adjusts a value looks like a person who has changed it.
            has = "has" if ours.keys() >= left and self._sets is None else "may have"
            raise UndoConflict(f"somebody else {has} changed {conflict.names}", conflict)

    async def _undo_creation(
        self, call: StepContext, values: Mapping[str, object], change: "_Change", current: JsonObject
    ) -> None:
        _check_untouched(call, change.ours or None, current)
        if self._delete is None:
            raise ToolRefused("the call has created its object, and the tool no longer declares delete=")
        _check_returned("delete", await self._delete(values))
        if (await self._reader.read_until(values, lambda reading: reading.fields is None)).fields is not None:
            raise ToolRefused("the provider has accepted the deletion, but the object still exists")

    async def _undo_deletion(
        self, call: StepContext, values: Mapping[str, object], change: "_Change", current: JsonObject | None
    ) -> None:
        old = change.old or {}
        is_ours = change.deletes and current is None
        if not (self._access.deletes and (change.deletes or change.ours is None)):
            # The call may have renamed the object, so that writing it again would make a second one.
            conflict = _existence(old, change.ours, current).model_copy(update={"fingerprint": ""})
            if change.deletes:
                raise UndoConflict("the object has been gone since the call, whose tool lacks deletes=True", conflict)
            raise UndoConflict("the object has been deleted", conflict)
        conflict = _existence(old, None, current)
        if not is_ours and call.overwrite != conflict.fingerprint:
            raise UndoConflict(f"somebody else {'has created' if current else 'may have deleted'} the object", conflict)
        await self._set(values, old)
        await self._verify(values, old)

    async def _set(self, values: Mapping[str, object], fields: JsonObject) -> None:
        written = {name: None if value == _ABSENT else value for name, value in fields.items()}
        value = written.get(_WHOLE, written)
        _check_returned("write", await self._write({**values, "value": value}))

    async def _verify(self, values: Mapping[str, object], wanted: JsonObject) -> None:
        """Raise ``UndoConflict`` unless the old values show. The provider may have ignored or merged them."""

        def wrong(reading: _Reading) -> list[str]:
            return _differing(wanted, _part(reading.fields, wanted))

        reading = await self._reader.read_until(values, lambda reading: not wrong(reading))
        if names := wrong(reading):
            shown = [Difference(name=name, old=wanted[name], current=_field(reading.fields, name)) for name in names]
            conflict = Conflict.of(shown, can_be_overwritten=False)
            message = f"the provider has accepted the old value of {conflict.names}, but does not show it"
            raise UndoConflict(message, conflict)


@dataclass(frozen=True)
class _Change:
    """What a call has done to its object.

    Attributes:
        old: The earlier values of the fields that it has changed, or may have; None if it has created the object.
        ours: The values that it has given them, as far as they are known.
        deletes: Whether it is known to have deleted the object.
    """

    old: JsonObject | None
    ours: JsonObject | None
    deletes: bool = False

    def is_gone(self, current: JsonObject | None) -> bool:
        """Whether the object has nothing of the call."""
        if self.old is None:
            return current is None
        if current is None:
            return not (self.old or self.deletes)
        return not _differing(self.old, _part(current, self.old))

    def is_intact(self, current: JsonObject | None) -> bool:
        """Whether the object is as the call has left it."""
        if current is None or self.ours is None:
            return self.deletes and current is None
        changed = current if self.old is None else self.old
        return not _differing(self.ours, _part(current, changed)) and self.ours.keys() >= (self.old or {}).keys()

    def conflict_in(self, names: Collection[str], current: JsonObject) -> Conflict:
        old = self.old or {}
        ours = self.ours or {}
        return Conflict.of(
            [
                Difference(name=name, old=old.get(name), ours=ours.get(name), current=_field(current, name))
                for name in names
            ]
        )


def _check_returned(role: str, returned: object) -> None:
    """Raise ``ToolUnavailable`` for a client's response with an error status. Data may have a field "error"."""
    if not isinstance(returned, Mapping | str | BaseModel) and (failure := failure_in(returned, {})):
        raise ToolUnavailable(f"{role} returned {failure}")


# Creations.

_Undo = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[Undone]]


def with_guarded_undo(tool: AnyTool, access: Access, results: Results) -> AnyTool:
    """Let a tool's undo run only while the new object is as the call has left it. Raises ``ToolDeclarationError``."""
    creation = _Creation(tool, access, results)

    async def undo(call: StepContext, args: BaseModel, recorded: BaseModel | None) -> Undone:
        return await creation.undo(call, args, recorded)

    undo.__doc__ = tool.undo.__doc__
    return replace(tool, undo=undo, preview=creation.preview, tracking=Tracking(after=creation.after))


class _Creation:
    """The functions of a ``compensable`` tool with ``read=``."""

    def __init__(self, tool: AnyTool, access: Access, results: Results) -> None:
        self._reader = _Reader(tool, access, {CALL_KEY, "result", *results.fields})
        self._from_result = self._reader.callback.needs - {*self._reader.arguments, *_OF_CALL, CALL_KEY}
        self._undo = cast("_Undo", tool.undo)
        self._undoes_by_key = tool.undoes_by_key
        self._results = results

    async def after(self, call: StepContext, args: BaseModel, result: BaseModel) -> Snapshot | None:
        """The new object. Returns None unless ``read`` finds one that fits the call: a wrong id finds another's."""
        created = (await self._reader.read(self._values(call, args, result))).fields
        if created is None:
            return None
        given = _as_fields({name: value for name, value in arguments_of(args).items() if name in created})
        if given and len(_differing(given, _part(created, given))) == len(given):
            return None
        return Snapshot(after=created, has_after=True)

    async def undo(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> Undone:
        # Without the call's answer, only its key says which object is the call's own.
        cannot_read = recorded is None and (self._undoes_by_key or bool(self._from_result))
        if cannot_read or call.undo_reference is not None:
            return await self._undo(call, args, recorded)
        values = self._values(call, args, recorded)
        current = (await self._reader.read(values)).fields
        if current is None and call.snapshot is None and recorded is not None:
            raise ToolRefused(for_developer("the new object can't be found", "check the id that read takes"))
        if current is None:
            return Undone(effective=False)
        _check_untouched(call, call.snapshot and call.snapshot.after, current)
        undone = await self._undo(call, args, recorded)
        # An undo may also close or archive the object.
        if (await self._reader.read_until(values, lambda reading: reading.fields != current)).fields == current:
            raise ToolRefused(for_developer("the undo has not changed the object", "check the id that the undo takes"))
        return undone

    async def preview(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> Outlook:
        if recorded is None:
            return Outlook(has_looked=False)
        current = (await self._reader.read(self._values(call, args, recorded))).fields
        if current is None:
            return Outlook(is_gone=call.snapshot is not None, has_looked=call.snapshot is not None)
        made = tuple(references_in(recorded.model_dump(mode="json")))
        try:
            _check_untouched(call, call.snapshot and call.snapshot.after, current)
        except UndoConflict as error:
            obstacle = f"somebody else has changed {error.conflict.names}"
            return Outlook(obstacle=obstacle, differences=error.conflict.differences, changes=made)
        return Outlook(changes=made)

    def _values(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> dict[str, object]:
        result = self._results.restore(recorded) if recorded is not None and self._from_result else None
        fields = {name: field_of(result, name) for name in self._from_result - {"result"}}
        return {**values_for(args, call), **fields, "result": result}
