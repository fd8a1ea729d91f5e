"""Protects a new object from its own undo: the option ``read=`` of ``compensable``.

Say an agent opens an issue, a person comments on it, and the saga rolls back. Deleting the issue would delete that
comment too. So the saga reads the issue right after the call, and again before the undo. If the two values differ, the
step has a conflict, and an operator decides whether the user's undo runs. After an unanswered call, nothing is compared
if the undo works by key or ``read`` needs the result.

The saga also reads before the call, unless ``read`` needs the result. Many providers return an existing object instead
of creating another, and no undo may delete that.

``recorded`` is the call's result as the saga has stored it, or None if the call got no response. ``step.snapshot`` is
what ``before`` has returned, or later ``after``.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import cast

from pydantic import BaseModel

from countermand.saga.model.changed_values import UndoPreview, references_in, value_digest
from countermand.saga.model.conflicts import Conflict, FieldDifference
from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.tool_spec import SnapshotReaders, ToolSpec
from countermand.saga.model.types import JsonObject, ObjectSnapshot, StepContext, UndoResult
from countermand.tools.call import ResultNotKnown, call_of
from countermand.tools.restorable.objects import (
    UNNAMED_OBJECT,
    WHOLE,
    ObjectReader,
    changed_by_others,
    check_untouched,
    identity_of,
    is_overwrite_chosen,
    is_same,
    value_digests,
)
from countermand.tools.results import ResultSerializer

_Undo = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[UndoResult]]

_EXISTED = for_developer(
    "its object existed before the call, and has changed", "to undo an upsert, declare it restorable, with delete="
)


def with_guarded_undo(tool: ToolSpec, reader: ObjectReader, results: ResultSerializer) -> ToolSpec:
    """Let a tool's undo run only while the new object is as the call has left it. Raises ``ToolDeclarationError``."""
    creation = _GuardedCreation(tool, reader, results)

    async def undo(step: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoResult:
        return await creation.undo(step, args, recorded)

    # Whoever approves a call reads this docstring, which a bound method could not take.
    undo.__doc__ = tool.undo.__doc__
    tracking = SnapshotReaders(before=creation.before, after=creation.after)
    return replace(tool, undo=undo, preview=creation.preview, tracking=tracking, reads_first=True)


class _GuardedCreation:
    """The functions of a ``compensable`` tool with ``read=``."""

    def __init__(self, tool: ToolSpec, reader: ObjectReader, results: ResultSerializer) -> None:
        self._reader = reader
        self._undo = cast("_Undo", tool.undo)
        self._undoes_by_key = tool.undoes_by_key
        self._results = results

    async def before(self, step: StepContext, args: BaseModel) -> ObjectSnapshot:
        """Read what exists before the call."""
        try:
            fields = (await self._reader.read(call_of(args, step))).fields
        except ResultNotKnown:
            return ObjectSnapshot(before=None)
        if not step.locks and not self._undoes_by_key:
            # Two sagas could both find no object, and the rollback of one would delete the other's.
            raise ToolRefused(UNNAMED_OBJECT)
        # A search finds an empty list where a lookup finds None.
        is_empty = fields in ({}, {WHOLE: []}, {WHOLE: ""}, {WHOLE: False})
        return ObjectSnapshot(before=None if is_empty else fields)

    async def after(self, step: StepContext, args: BaseModel, result: BaseModel) -> ObjectSnapshot | None:
        """Read the new object. Returns None unless ``read`` finds it."""
        created = (await self._reader.read(self._results.add_to(call_of(args, step), result))).fields
        if created is None:
            return None
        return ObjectSnapshot(before=_existing(step), after=created, has_after=True)

    async def undo(self, step: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoResult:
        """Run the user's undo if nobody has changed the new object, and check that this undo has had an effect."""
        # If the call got no response, only its key says which object is its own.
        cannot_read = recorded is None and self._undoes_by_key
        # An undo that has returned ``Pending`` has passed the check, and may itself have changed the object since.
        is_under_way = step.undo_reference is not None
        if cannot_read or is_under_way:
            return await self._undo(step, args, recorded)

        call = self._results.add_to(call_of(args, step), recorded)
        try:
            current = (await self._reader.read(call)).fields
        except ResultNotKnown:
            return await self._undo(step, args, recorded)
        if (existing := _existing(step)) is not None:
            if _has_changed_nothing(step, current):
                return UndoResult(effective=False)
            _check_overwrite_of_existing(step, existing, current)
        if current is None:
            if recorded is not None and _fields_after_call(step) is None:
                # The call has succeeded, but ``read`` has never found its object. So "not found" proves nothing.
                raise ToolRefused(for_developer("the new object can't be found", "check the id that read takes"))
            return UndoResult(effective=False)

        if existing is None:
            check_untouched(step, _fields_after_call(step), current)
        undo_result = await self._undo(step, args, recorded)

        # Any change counts: an undo may close or archive the object instead of deleting it.
        last = await self._reader.read_until(call, lambda observed: observed.fields != current)
        if last.fields == current:
            raise ToolRefused(for_developer("the undo has not changed the object", "check the id that the undo takes"))
        return undo_result

    async def preview(self, step: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoPreview:
        """Show what the undo of a committed call would find. This only reads."""
        if recorded is None:
            return UndoPreview(has_looked=False)
        call = self._results.add_to(call_of(args, step), recorded)
        current = (await self._reader.read(call)).fields
        # Any value in the result may be the new object's id. A revocation looks for steps that use these values.
        made = (identity_of(step), *references_in(recorded.model_dump(mode="json")))
        if _existing(step) is not None:
            return UndoPreview(is_gone=True) if _has_changed_nothing(step, current) else UndoPreview(obstacle=_EXISTED)
        if current is None:
            # As in ``undo``, "not found" counts only if ``read`` has found the object before.
            was_found = _fields_after_call(step) is not None
            return UndoPreview(is_gone=was_found, has_looked=was_found, changes=made)

        own_values = value_digests(_fields_after_call(step))
        try:
            check_untouched(step, _fields_after_call(step), current)
        except UndoConflict as error:
            obstacle = changed_by_others(error.conflict)
            differences = error.conflict.differences
            new_values = [value_digest(each.current) for each in differences]
            return UndoPreview(
                obstacle=obstacle, differences=differences, changes=(*made, *new_values), uses=own_values
            )
        return UndoPreview(changes=made, uses=own_values)


def _fields_after_call(step: StepContext) -> JsonObject | None:
    """The fields of the new object right after its call; None if it was not read then."""
    return step.snapshot.after if step.snapshot else None


def _existing(step: StepContext) -> JsonObject | None:
    """The fields that the object had before its call; None if it did not exist, or was not read then."""
    return step.snapshot.before if step.snapshot else None


def _has_changed_nothing(step: StepContext, current: JsonObject | None) -> bool:
    """Whether a call has left an existing object as it was, or its change is gone."""
    return is_same(_existing(step), _fields_after_call(step)) or is_same(_existing(step), current)


def _check_overwrite_of_existing(step: StepContext, existing: JsonObject, current: JsonObject | None) -> None:
    """Raise ``UndoConflict`` unless an operator has chosen to run the undo on an object that the call has updated."""
    conflict = Conflict.of([FieldDifference(name=WHOLE, old=existing, ours=_fields_after_call(step), current=current)])
    if not is_overwrite_chosen(step, conflict):
        raise UndoConflict(_EXISTED, conflict)
