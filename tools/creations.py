"""Protects a new object from its own undo: the option ``read=`` of ``compensable``.

Say an agent opens an issue, a person comments on it, and the saga rolls back. Deleting the issue would delete that
comment too. So the saga reads the issue right after the call, and again before the undo. The user's undo runs only if
the two values are equal. Otherwise the step has a conflict, and a person decides.

``recorded`` is the call's result as the saga has stored it, or None if the call gave no answer. ``call.snapshot`` is
what ``after`` has returned.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import cast

from pydantic import BaseModel

from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.outlook import Outlook, references_in, value_mark
from countermand.saga.model.tool import ToolSpec, Tracking
from countermand.saga.model.types import JsonObject, Snapshot, StepContext, Undone
from countermand.saga.model.wording import for_developer
from countermand.tools.functions import CALL_KEY, arguments_of, field_of, values_for
from countermand.tools.objects import OF_CALL, Access, Reader, as_fields, check_untouched, differing_fields, pick
from countermand.tools.results import Results

_Undo = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[Undone]]


def with_guarded_undo(tool: ToolSpec, access: Access, results: Results) -> ToolSpec:
    """Let a tool's undo run only while the new object is as the call has left it. Raises ``ToolDeclarationError``."""
    creation = _Creation(tool, access, results)

    async def undo(call: StepContext, args: BaseModel, recorded: BaseModel | None) -> Undone:
        return await creation.undo(call, args, recorded)

    # Whoever approves a call reads this docstring, which a bound method could not take.
    undo.__doc__ = tool.undo.__doc__
    return replace(tool, undo=undo, preview=creation.preview, tracking=Tracking(after=creation.after))


class _Creation:
    """The functions of a ``compensable`` tool with ``read=``."""

    def __init__(self, tool: ToolSpec, access: Access, results: Results) -> None:
        self._reader = Reader(tool, access, {CALL_KEY, "result", *results.fields})
        # What ``read`` takes from the call's result: ``result`` itself, or fields of it such as ``issue_id``.
        self._from_result = self._reader.callback.needs - {*self._reader.arguments, *OF_CALL, CALL_KEY}
        self._undo = cast("_Undo", tool.undo)
        self._undoes_by_key = tool.undoes_by_key
        self._results = results

    async def after(self, call: StepContext, args: BaseModel, result: BaseModel) -> Snapshot | None:
        """Read the new object. Returns None unless ``read`` finds one that fits the call.

        If ``read`` takes the wrong id from the result, it finds somebody else's object, which no undo may delete.
        """
        reading = await self._reader.read(self._values(call, args, result))
        created = reading.fields
        if created is None:
            return None

        # The object fits if an argument equals the field of the same name, such as ``title``. One match is enough,
        # because a provider may adjust the other values. If no argument is named after a field, any object fits.
        given = as_fields({name: value for name, value in arguments_of(args).items() if name in created})
        mismatches = differing_fields(given, pick(created, given))
        if given and len(mismatches) == len(given):
            return None
        return Snapshot(after=created, has_after=True)

    async def undo(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> Undone:
        """Run the user's undo if nobody has changed the new object, and check that this undo has had an effect."""
        # Say the call gave no answer. A ``read`` that takes the id from the result can't run then. And if the undo
        # works by key, only that key says which object is the call's own. In both cases nothing is compared.
        cannot_read = recorded is None and (self._undoes_by_key or bool(self._from_result))
        # An undo that has returned ``Pending`` has passed the check, and may itself have changed the object since.
        is_under_way = call.undo_reference is not None
        if cannot_read or is_under_way:
            return await self._undo(call, args, recorded)

        values = self._values(call, args, recorded)
        current = (await self._reader.read(values)).fields
        if current is None:
            if recorded is not None and call.snapshot is None:
                # The call has succeeded, but ``read`` has never found its object. So "not found" proves nothing.
                raise ToolRefused(for_developer("the new object can't be found", "check the id that read takes"))
            return Undone(effective=False)

        check_untouched(call, _left_by(call), current)
        undone = await self._undo(call, args, recorded)

        # Any change counts: an undo may close or archive the object instead of deleting it.
        last = await self._reader.read_until(values, lambda reading: reading.fields != current)
        if last.fields == current:
            raise ToolRefused(for_developer("the undo has not changed the object", "check the id that the undo takes"))
        return undone

    async def preview(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> Outlook:
        """Show what the undo of a committed call would find. This only reads."""
        if recorded is None:
            return Outlook(has_looked=False)
        current = (await self._reader.read(self._values(call, args, recorded))).fields
        if current is None:
            # As in ``undo``, "not found" counts only if ``read`` has found the object before.
            was_found = call.snapshot is not None
            return Outlook(is_gone=was_found, has_looked=was_found)

        # Any value in the result may be the new object's id. A revocation looks for steps that use these values.
        made = tuple(references_in(recorded.model_dump(mode="json")))
        try:
            check_untouched(call, _left_by(call), current)
        except UndoConflict as error:
            obstacle = f"somebody else has changed {error.conflict.names}"
            differences = error.conflict.differences
            new_values = [value_mark(each.current) for each in differences]
            return Outlook(obstacle=obstacle, differences=differences, changes=(*made, *new_values))
        return Outlook(changes=made)

    def _values(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> dict[str, object]:
        """The values that ``read`` can ask for. The result is restored only if needed, since restoring can fail."""
        result = None
        if recorded is not None and self._from_result:
            result = self._results.restore(recorded)
        fields = {name: field_of(result, name) for name in self._from_result - {"result"}}
        return {**values_for(args, call), **fields, "result": result}


def _left_by(call: StepContext) -> JsonObject | None:
    """The fields of the new object right after its call; None if it was not read then."""
    return call.snapshot.after if call.snapshot else None
