"""Protects a new object from its own undo: the option ``read=`` of ``compensable``.

Say an agent opens an issue, a person comments on it, and the saga rolls back. Deleting the issue would delete that
comment too. So the saga reads the issue right after the call, and again before the undo. If the two values differ, the
step has a conflict, and an operator decides whether the user's undo runs. After an unanswered call, nothing is compared
if the undo works by key or ``read`` needs the result.

If ``read`` takes only arguments, the saga also reads before the call. Many providers return an existing object instead
of creating another, and no undo may delete that.

``recorded`` is the call's result as the saga has stored it, or None if the call got no response. ``call.snapshot`` is
what ``before`` has returned, or later ``after``.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import cast

from pydantic import BaseModel, JsonValue

from countermand.saga.model.changed_values import UndoPreview, references_in, value_digest
from countermand.saga.model.conflicts import Conflict, FieldDifference
from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.tool_spec import SnapshotReaders, ToolSpec
from countermand.saga.model.types import JsonObject, ObjectSnapshot, StepContext, UndoResult
from countermand.tools.callbacks import CALL_KEY, arguments_of, field_of, values_for
from countermand.tools.restorable.objects import (
    OF_CALL,
    WHOLE,
    ObjectAccessors,
    ObjectReader,
    as_fields,
    is_overwrite_chosen,
    is_same,
    lock_of,
    value_digests,
)
from countermand.tools.results import ResultSerializer

_Undo = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[UndoResult]]

_EXISTED = for_developer(
    "its object existed before the call, and has changed", "to undo an upsert, declare it restorable, with delete="
)


def with_guarded_undo(tool: ToolSpec, access: ObjectAccessors, results: ResultSerializer) -> ToolSpec:
    """Let a tool's undo run only while the new object is as the call has left it. Raises ``ToolDeclarationError``."""
    creation = _GuardedCreation(tool, access, results)

    async def undo(call: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoResult:
        return await creation.undo(call, args, recorded)

    # Whoever approves a call reads this docstring, which a bound method could not take.
    undo.__doc__ = tool.undo.__doc__
    guarded = replace(tool, undo=undo, preview=creation.preview, tracking=SnapshotReaders(after=creation.after))
    if not creation.can_read_first:
        return guarded
    return replace(
        guarded,
        reads_first=True,
        tracking=SnapshotReaders(before=creation.before, after=creation.after),
        # Otherwise two sagas could both find no object, and the rollback of one would delete the other's.
        locks=tool.locks or (lock_of(tool, access),),
    )


class _GuardedCreation:
    """The functions of a ``compensable`` tool with ``read=``."""

    def __init__(self, tool: ToolSpec, access: ObjectAccessors, results: ResultSerializer) -> None:
        self._reader = ObjectReader(tool, access, {CALL_KEY, "result", *results.fields})
        # What ``read`` takes from the call's result: ``result`` itself, or fields of it such as ``issue_id``.
        self._from_result = self._reader.callback.needs - {*self._reader.arguments, *OF_CALL, CALL_KEY}
        self._undo = cast("_Undo", tool.undo)
        self._undoes_by_key = tool.undoes_by_key
        self._results = results

    @property
    def can_read_first(self) -> bool:
        """Whether the call's arguments alone name the object."""
        needs = self._reader.callback.needs
        return not needs.isdisjoint(self._reader.arguments) and needs <= {*self._reader.arguments, "principal"}

    async def before(self, call: StepContext, args: BaseModel) -> ObjectSnapshot:
        """Read what exists before the call."""
        fields = (await self._reader.read(values_for(args, call))).fields
        # A search finds an empty list where a lookup finds None.
        is_empty = fields in ({}, {WHOLE: []}, {WHOLE: ""}, {WHOLE: False})
        return ObjectSnapshot(before=None if is_empty else fields)

    async def after(self, call: StepContext, args: BaseModel, result: BaseModel) -> ObjectSnapshot | None:
        """Read the new object. Returns None unless ``read`` finds one that fits the call."""
        created = (await self._reader.read(self._values(call, args, result))).fields
        if created is None or (call.snapshot is None and not self._fits(created, args, result)):
            return None
        return ObjectSnapshot(before=_existing(call), after=created, has_after=True)

    def _fits(self, found: JsonObject, args: BaseModel, result: BaseModel) -> bool:
        """Whether an object is the call's. With the wrong id from the result, ``read`` finds somebody else's.

        It fits if an argument equals the field of the same name, such as ``title``. One match is enough, and its case
        does not matter, because a provider may normalize values. So does a match with the value in the result. If no
        argument is named after a field, any object fits.
        """
        given = as_fields({name: value for name, value in arguments_of(args).items() if name in found})
        returned = self._results.restore(result) if self._from_result else None
        for name, value in given.items():
            if _is_alike(found[name], value) or _is_alike(found[name], _echo_in(returned, name, value)):
                return True
        return not given

    async def undo(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoResult:
        """Run the user's undo if nobody has changed the new object, and check that this undo has had an effect."""
        # Say the call got no response. A ``read`` that takes the id from the result can't run then. And if the undo
        # works by key, only that key says which object is the call's own. In both cases nothing is compared.
        cannot_read = recorded is None and (self._undoes_by_key or bool(self._from_result))
        # An undo that has returned ``Pending`` has passed the check, and may itself have changed the object since.
        is_under_way = call.undo_reference is not None
        if cannot_read or is_under_way:
            return await self._undo(call, args, recorded)

        values = self._values(call, args, recorded)
        current = (await self._reader.read(values)).fields
        if (existing := _existing(call)) is not None:
            if _has_changed_nothing(call, current):
                return UndoResult(effective=False)
            _check_overwrite_of_existing(call, existing, current)
        if current is None:
            if recorded is not None and _fields_after_call(call) is None:
                # The call has succeeded, but ``read`` has never found its object. So "not found" proves nothing.
                raise ToolRefused(for_developer("the new object can't be found", "check the id that read takes"))
            return UndoResult(effective=False)

        if existing is None:
            self._reader.check_untouched(call, _fields_after_call(call), current)
        undo_result = await self._undo(call, args, recorded)

        # Any change counts: an undo may close or archive the object instead of deleting it.
        last = await self._reader.read_until(values, lambda observed: observed.fields != current)
        if last.fields == current:
            raise ToolRefused(for_developer("the undo has not changed the object", "check the id that the undo takes"))
        return undo_result

    async def preview(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoPreview:
        """Show what the undo of a committed call would find. This only reads."""
        if recorded is None:
            return UndoPreview(has_looked=False)
        values = self._values(call, args, recorded)
        current = (await self._reader.read(values)).fields
        # Any value in the result may be the new object's id. A revocation looks for steps that use these values.
        made = (self._reader.identity(call, values), *references_in(recorded.model_dump(mode="json")))
        if _existing(call) is not None:
            return UndoPreview(is_gone=True) if _has_changed_nothing(call, current) else UndoPreview(obstacle=_EXISTED)
        if current is None:
            # As in ``undo``, "not found" counts only if ``read`` has found the object before.
            was_found = _fields_after_call(call) is not None
            return UndoPreview(is_gone=was_found, has_looked=was_found, changes=made)

        own_values = value_digests(_fields_after_call(call))
        try:
            self._reader.check_untouched(call, _fields_after_call(call), current)
        except UndoConflict as error:
            obstacle = self._reader.changed_by_others(error.conflict, self._reader.arguments)
            differences = error.conflict.differences
            new_values = [value_digest(each.current) for each in differences]
            return UndoPreview(
                obstacle=obstacle, differences=differences, changes=(*made, *new_values), uses=own_values
            )
        return UndoPreview(changes=made, uses=own_values)

    def _values(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> dict[str, object]:
        """The values that ``read`` can ask for. The result is restored only if needed, since restoring can fail."""
        result = None
        if recorded is not None and self._from_result:
            result = self._results.restore(recorded)
        fields = {name: field_of(result, name) for name in self._from_result - {"result"}}
        return {**values_for(args, call), **fields, "result": result}


def _fields_after_call(call: StepContext) -> JsonObject | None:
    """The fields of the new object right after its call; None if it was not read then."""
    return call.snapshot.after if call.snapshot else None


def _existing(call: StepContext) -> JsonObject | None:
    """The fields that the object had before its call; None if it did not exist, or was not read then."""
    return call.snapshot.before if call.snapshot else None


def _has_changed_nothing(call: StepContext, current: JsonObject | None) -> bool:
    """Whether a call has left an existing object as it was, or its change is gone."""
    return is_same(_existing(call), _fields_after_call(call)) or is_same(_existing(call), current)


def _check_overwrite_of_existing(call: StepContext, existing: JsonObject, current: JsonObject | None) -> None:
    """Raise ``UndoConflict`` unless an operator has chosen to run the undo on an object that the call has updated."""
    conflict = Conflict.of([FieldDifference(name=WHOLE, old=existing, ours=_fields_after_call(call), current=current)])
    if not is_overwrite_chosen(call, conflict):
        raise UndoConflict(_EXISTED, conflict)


def _echo_in(result: object, name: str, given: object) -> object:
    """The value that a call's result has for one of its arguments; the given one if it has none."""
    if isinstance(result, Mapping):
        return cast("Mapping[str, object]", result).get(name, given)
    return getattr(result, name, given)


def _is_alike(found: JsonValue, given: object) -> bool:
    if isinstance(found, str) and isinstance(given, str):
        return found.strip().casefold() == given.strip().casefold()
    return found == given
