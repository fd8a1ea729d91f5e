"""Undoes an update by restoring old values, and reports somebody else's change as a conflict.

The obvious undo of an update writes the old value back, and so erases whatever a person has changed since. So a saga
reads the object before and after the call, and its undo compares these two values with the current one::

    field     before    after     current     the undo
    title     "a"       "b"       "b"         writes "a"
    labels    []        ["bug"]   ["urgent"]  leaves it alone, and reports a conflict
    body      "x"       "x"       "y"         ignores it: the call has not changed it

Nested objects are compared by path; see ``field_paths.py``.

If the call got no response, there is no value after it. The values that the call was to set then take its place. Any
other difference may be the call's work or a person's, so it is left alone and reported.

``read``, ``write``, ``delete`` and ``sets`` are the user's functions; see ``restorable``. ``ours`` holds the values
that the call has written. ``call.snapshot`` is what ``before`` has returned, or later ``after``. It is None if the saga
has no snapshot from before the call, as when it makes a call again after a reset of its workflow.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import cast

from pydantic import BaseModel

from countermand.saga.model.activity_inputs import UndoOutput
from countermand.saga.model.changed_values import ChangedValue, UndoPreview, short_digest, value_digest
from countermand.saga.model.conflicts import Conflict, FieldDifference
from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.tool_spec import SnapshotReaders, ToolSpec
from countermand.saga.model.types import JsonObject, ObjectSnapshot, ProbeAnswer, ProbeResult, StepContext, UndoResult
from countermand.tools.callbacks import Function, ToolCallback, arguments_of, values_for
from countermand.tools.restorable.field_paths import FieldChange, as_merge_patch, changes_between, restored_fields
from countermand.tools.restorable.objects import (
    ABSENT,
    LEAVE_OUT,
    NO_SUCH_OBJECT,
    OF_CALL,
    WHOLE,
    ObjectAccessors,
    ObjectReader,
    ObjectReadResult,
    as_fields,
    check_returned,
    differing_fields,
    is_json,
    is_number,
    is_overwrite_chosen,
    is_same,
    pick,
    value_digests,
)
from countermand.tools.results import ResultSerializer

_NULL_OR_ABSENT = "write must clear a field for None; if null and absent mean the same, let read drop null fields"
_DECLARE_SETS = "declare sets=, with the values that the call sets as read shows them"


def with_restore(tool: ToolSpec, access: ObjectAccessors, results: ResultSerializer) -> ToolSpec:
    """Give a tool the undo and the probe of ``restorable``. Raises ``ToolDeclarationError``."""
    restorer = _UpdateRestorer(tool, access, results)
    return replace(
        tool,
        undo=restorer.undo,
        undo_name=f"{tool.name}.restore",
        probe=restorer.probe,
        preview=restorer.preview,
        # The saga runs ``before`` ahead of each call, and can then undo the call without its result.
        reads_first=True,
        is_restorable=True,
        tracking=SnapshotReaders(
            before=restorer.before,
            after=restorer.after,
            write_stale=restorer.write_stale if access.version else None,
        ),
    )


class _UpdateRestorer:
    """The functions of one ``restorable`` tool."""

    def __init__(self, tool: ToolSpec, access: ObjectAccessors, results: ResultSerializer) -> None:
        self._results = results
        self._reader = ObjectReader(tool, access)
        self._access = access
        offered = {*self._reader.arguments, *OF_CALL}
        offered_to_write = {*offered, "version"} if access.version else offered

        def callback(role: str, function: Function | None, names: Collection[str]) -> ToolCallback | None:
            if function is None:
                return None
            return ToolCallback.of(function, names, tool.args, role=f"tool {tool.name!r}: {role}")

        write = callback("write", access.write, {*offered_to_write, "value"})
        self._delete = callback("delete", access.delete, offered_to_write)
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

    async def before(self, call: StepContext, args: BaseModel) -> ObjectSnapshot:
        """Read the object before the call. Raises ``ToolRefused`` if no undo could restore it."""
        observed = await self._reader.read(values_for(args, call))
        if observed.fields is None:
            if self._delete is None:
                advice = "if the call may create it, declare delete="
                raise ToolRefused(for_developer(NO_SUCH_OBJECT, advice))
        elif problem := self._why_not_restorable(observed, args):
            raise ToolRefused(for_developer("it could not be undone", problem))
        return ObjectSnapshot(before=observed.fields, version=observed.version)

    def _why_not_restorable(self, observed: ObjectReadResult, args: BaseModel) -> str:
        """What keeps ``write`` from putting an object back exactly as it was read; empty if nothing does."""
        compared = observed.fields or {}
        writable = self._access.writable
        for name in compared:
            value = observed.returned.get(name)
            if not is_json(value):
                kind = type(value).__name__
                return f"{name or 'the value'} ({kind}) is not plain JSON: convert it in read and write"
            if writable is not None and name not in writable:
                return f"the tool write= has no argument for {name or 'a text'}: pass fields=, or a function as write="

        # The undo would not notice a change to a field that ``fields=`` leaves out.
        settable = self._new_values_in(args).keys() & observed.returned.keys()
        if uncompared := settable - {*compared, self._access.version}:
            return f"the call may set {min(uncompared)}: add that to fields="
        return ""

    def _new_values_in(self, args: BaseModel) -> dict[str, object]:
        """The arguments that have a value, without those that only identify the object, which ``read`` takes."""
        identifying = self._reader.callback.needs
        arguments = arguments_of(args)
        return {name: value for name, value in arguments.items() if name not in identifying and value is not None}

    async def after(self, call: StepContext, args: BaseModel, _result: BaseModel) -> ObjectSnapshot | None:
        """Read the object after the call, and keep only what the call has changed.

        In the returned snapshot, ``before`` has the old value of each changed field. ``after`` has the new value only
        where that is the call's own, so the undo reports any other changed field as a conflict.

        If no change shows, the read may lag behind the call. The snapshot then stays whole, and only records that.
        """
        if call.snapshot is None:
            return None
        before = call.snapshot.before
        after = await self._current_fields(call, args)
        was_created_or_deleted = (before is None) != (after is None)
        if was_created_or_deleted:
            return ObjectSnapshot(before=before, after=after, has_after=True)

        intended = await self._intended(call, args, before)
        changed = differing_fields(before, after)
        if self._sets is not None:
            # ``sets`` names all that the call changes. Any other difference is somebody else's, and is ignored.
            changed = [name for name in changed if name in intended]
        # Say the call closes an issue that was closed already. Then no change is to be expected, and the read is
        # believed. In any other case without a change, the read may have returned the value from before the call.
        was_set_already = bool(intended) and not differing_fields(pick(before, intended), intended)
        if not (changed or was_set_already):
            return call.snapshot.model_copy(update={"showed_no_change": True})

        if self._sets is not None:
            # Not the intended values: a provider may normalize them, as Kubernetes stores "0.5" as "500m".
            ours = pick(after, changed)
        else:
            # Say the tool takes ``title`` and ``body``, and the call passes only a title. A new body is then probably
            # a person's work, so it is left out of ``ours``. But a body that is empty now counts as ours: the tool may
            # have written its None there.
            given = arguments_of(args)
            not_given = [name for name in self._reader.arguments if given.get(name) is None]
            maybe_of_others = [name for name in not_given if (after or {}).get(name)]
            ours = pick(after, [name for name in changed if name not in maybe_of_others])
        return ObjectSnapshot(before=pick(before, changed), after=ours, has_after=True)

    async def probe(self, call: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
        """Tell by the object's current value whether a call has landed. That value is then the call's result."""
        if call.snapshot is None:
            return ProbeResult(ProbeAnswer.UNKNOWN)
        current = await self._current_fields(call, args)
        change = await self._change(call, args, call.snapshot, current)
        if change.is_gone(current):
            # Also if the object had the intended value before: the request may still arrive, and revert a later change.
            return ProbeResult(ProbeAnswer.NOT_LANDED)

        if call.snapshot.has_after:
            answer = ProbeAnswer.LANDED if change.is_intact(current) else ProbeAnswer.UNKNOWN
        else:
            answer = await self._compare_with_intent(call, args, call.snapshot.before, current)
        if answer is not ProbeAnswer.LANDED:
            return ProbeResult(answer)
        return ProbeResult(answer, self._results.record_found(current and current.get(WHOLE, current)))

    async def _compare_with_intent(
        self, call: StepContext, args: BaseModel, before: JsonObject | None, current: JsonObject | None
    ) -> ProbeAnswer:
        """Judge an object that has changed since an unanswered call began.

        Say the call was to change the title from "a" to "b", and the body from "x" to "y"::

            title    body
            "b"      "y"     landed
            "b"      "x"     incomplete: the same call would set the rest
            "c"      "y"     unknown: a person has set the title, before the call or after it
        """
        if current is None:
            return ProbeAnswer.LANDED if self._access.deletes else ProbeAnswer.UNKNOWN
        intended = await self._intended(call, args, before or current)
        to_change = differing_fields(pick(before, intended), intended)
        missing = differing_fields(pick(current, intended), intended)
        if not to_change:
            return ProbeAnswer.UNKNOWN
        if not missing:
            return ProbeAnswer.LANDED
        are_missing_untouched = not differing_fields(pick(before, missing), pick(current, missing))
        has_landed_in_part = before is not None and are_missing_untouched and len(missing) < len(to_change)
        return ProbeAnswer.INCOMPLETE if has_landed_in_part else ProbeAnswer.UNKNOWN

    async def undo(self, call: StepContext, args: BaseModel, _result: BaseModel | None) -> UndoResult:
        """Restore the fields that the call has changed, unless somebody else has changed them since."""
        if call.snapshot is None:
            raise ToolRefused("the value before the call is not known: restore it at the provider")
        values = values_for(args, call)
        observed = await self._reader.read(values)
        change = await self._change(call, args, call.snapshot, observed.fields)
        counters = self._counters_in(args, change)
        if change.is_gone(observed.fields) and not counters:
            self._check_fields_exist(call.snapshot, observed)
            return UndoResult(effective=False)

        # With this version, the provider rejects our write if somebody changes the object after our read.
        values["version"] = observed.version
        if change.old is None:
            await self._undo_creation(call, values, change, observed.fields or {})
        elif observed.fields is None or change.deletes:
            # The object is gone now, or it was gone after the call and somebody has created it again.
            await self._undo_deletion(call, values, change, observed.fields)
        else:
            await self._undo_update(call, args, values, change, observed.fields)
        # Reading a counter back does not show whether the write has erased an increment.
        return UndoOutput(effective=True, evidence="returned") if counters else UndoResult(effective=True)

    def _check_fields_exist(self, snapshot: ObjectSnapshot, observed: ObjectReadResult) -> None:
        """Raise ``ToolRefused`` if a call seems to have changed nothing only because ``fields=`` has wrong names."""
        if snapshot.showed_no_change and observed.fields == {} and self._access.fields:
            advice = f"read returns {[*observed.returned]}"
            raise ToolRefused(for_developer("its object has none of the fields in fields=", advice))

    def _counters_in(self, args: BaseModel, change: "_ObjectChange") -> list[FieldChange]:
        """The numbers to which a call has probably added an amount, as ``reserve(quantity=1)`` does to the stock.

        That is assumed if a numeric argument matches no new value, and a field's new number matches no argument.
        """
        if self._sets is not None:
            return []
        given = self._numbers_in(args)
        new_values = [each.ours for each in change.fields]
        has_amount = any(number not in new_values for number in given)
        return [each for each in change.fields if has_amount and each.is_numeric and each.ours not in given]

    def _numbers_in(self, args: BaseModel) -> list[float]:
        return [value for value in self._new_values_in(args).values() if is_number(value)]

    def _why_unsafe(
        self, call: StepContext, args: BaseModel, change: "_ObjectChange", current: JsonObject | None
    ) -> str:
        """Why the old values must not be written even where the object has the call's; empty if they may."""
        if doubt := _why_in_doubt(call):
            return doubt
        amounts = [abs(number) for number in self._numbers_in(args)]
        for counter in self._counters_in(args, change):
            step = abs(cast("float", counter.ours) - cast("float", counter.old))
            # Say the call takes 1 from a stock of 10. If it was 8 afterwards, or is 10 now, others have changed it too.
            if counter.is_restored_in(current) or not any(math.isclose(step, amount) for amount in amounts):
                advice = "declare a counter as compensable, with its inverse; for any other number, pass sets="
                return for_developer(f"{'.'.join(counter.path)} looks like a counter that others have changed", advice)
        return ""

    async def preview(self, call: StepContext, args: BaseModel, _result: BaseModel | None) -> UndoPreview:
        """Show what the undo of a committed call would find. This only reads."""
        if call.snapshot is None:
            raise ToolRefused("the value before the call is not known")
        values = values_for(args, call)
        observed = await self._reader.read(values)
        current = observed.fields
        change = await self._change(call, args, call.snapshot, current)
        identity = self._reader.identity(call, values)
        # By these digests, a revocation orders the undos of the sagas that may have changed this object.
        digests = (identity, *(short_digest(["lock", name]) for name in call.locks))

        fields = change.fields if change.old is not None else change.fields_to_delete(current)
        if not fields:
            self._check_fields_exist(call.snapshot, observed)
            # Without a snapshot after the call, a newer saga may only have hidden its change.
            return UndoPreview(is_gone=True, changes=() if call.snapshot.has_after else digests)

        # ``change.deletes`` is what the saga has seen, and ``access.deletes`` is what the tool declares.
        can_create_again = change.deletes and self._access.deletes
        is_deleted = current is None and bool(change.old) and not can_create_again
        # An order and a ticket may have the same id. If their values differ now, they are certainly two objects.
        differences = [each.compared_with(current) for each in fields]
        cells = tuple(ChangedValue.of([identity, each.current], each) for each in differences)
        return UndoPreview(
            cells=cells,
            obstacle="its object was deleted" if is_deleted else self._why_unsafe(call, args, change, current),
            changes=digests,
            uses=(*value_digests(change.ours), *(value_digest(cell.shown.ours) for cell in cells)),
        )

    async def write_stale(self, call: StepContext, args: BaseModel) -> bool:
        """For ``countermand check``: write the current value with the version from before the call, which is stale.

        Returns False if the provider accepts that write, since ``version=`` then protects nothing. Returns True if the
        provider rejects it, or if there is nothing to try.
        """
        values = values_for(args, call)
        observed = await self._reader.read(values)
        if call.snapshot is None or observed.fields is None:
            return True
        old_version = call.snapshot.version
        if old_version in (None, observed.version):
            # There is no stale version to try.
            return True

        with suppress(Exception):
            await self._set({**values, "version": old_version}, observed.fields)
            return False
        return True

    async def _current_fields(self, call: StepContext, args: BaseModel) -> JsonObject | None:
        observed = await self._reader.read(values_for(args, call))
        return observed.fields

    async def _intended(self, call: StepContext, args: BaseModel, fields: JsonObject | None) -> JsonObject:
        """The values that a call is to set: as ``sets`` says, or else its arguments that are named after ``fields``."""
        if self._sets is not None:
            return as_fields(await self._sets(values_for(args, call)))
        given = self._new_values_in(args)
        names = {*(fields or ()), *(self._access.fields or ())}
        return as_fields({name: value for name, value in given.items() if name in names})

    async def _change(
        self, call: StepContext, args: BaseModel, snapshot: ObjectSnapshot, current: JsonObject | None
    ) -> "_ObjectChange":
        """What a call has changed. Without a value from right after the call, infer that from the ``current`` one."""
        before = snapshot.before
        if snapshot.has_after:
            return _ObjectChange(old=before, ours=snapshot.after, deletes=snapshot.after is None)
        if current is None:
            # Nothing shows whether the call or a person has deleted the object, if there was one.
            return _ObjectChange(old=before, ours=None)

        intended = await self._intended(call, args, before or current)
        if before is None:
            # The object is new. It counts as the call's only as far as it has the values that the call was to set.
            return _ObjectChange(old=None, ours=intended)

        # At first, every field that differs now may be the call's work.
        suspects = differing_fields(before, current)
        meant_to_change = differing_fields(pick(before, intended), intended)
        has_not_landed = bool(meant_to_change) and set(meant_to_change).isdisjoint(suspects)
        if self._sets is not None:
            suspects = [name for name in suspects if name in meant_to_change]
        elif has_not_landed:
            # Say the call was to set the title, which is unchanged, and the body is new. A call that had landed would
            # have changed the title, so a person has set the body. An empty field stays a suspect, as in ``after``.
            of_others = [name for name in self._reader.arguments if current.get(name)]
            suspects = [name for name in suspects if name not in of_others]
        ours = {name: intended[name] for name in suspects if name in intended}
        return _ObjectChange(old=pick(before, suspects), ours=ours)

    async def _undo_update(
        self,
        call: StepContext,
        args: BaseModel,
        values: Mapping[str, object],
        change: "_ObjectChange",
        current: JsonObject,
    ) -> None:
        """Restore each value that is still the call's. Then raise ``UndoConflict`` for the others."""
        if why_unsafe := self._why_unsafe(call, args, change, current):
            conflict = Conflict.of([each.compared_with(current) for each in change.fields])
            if not is_overwrite_chosen(call, conflict):
                raise UndoConflict(why_unsafe, conflict)
            await self._restore(values, change, change.fields, current)
            return

        not_restored = [each for each in change.fields if not each.is_restored_in(current)]
        still_ours = [each for each in not_restored if each.is_intact_in(current)]
        of_others = [each for each in not_restored if not each.is_intact_in(current)]
        if call.snapshot is not None and not call.snapshot.has_after:
            # Without a snapshot after the call, a value that its provider has normalized looks like a person's.
            of_others = [each._replace(ours=None, is_known=False) for each in of_others]
        conflict = Conflict.of([each.compared_with(current) for each in of_others])
        may_overwrite = is_overwrite_chosen(call, conflict)

        await self._restore(values, change, not_restored if may_overwrite else still_ours, current)

        if not of_others or may_overwrite:
            return
        if all(each.is_known for each in of_others):
            intended = await self._intended(call, args, current)
            raise UndoConflict(self._reader.changed_by_others(conflict, intended), conflict)
        message = f"somebody else may have changed {conflict.names}"
        raise UndoConflict(message if self._sets else for_developer(message, _DECLARE_SETS), conflict)

    async def _restore(
        self, values: Mapping[str, object], change: "_ObjectChange", fields: Sequence[FieldChange], current: JsonObject
    ) -> None:
        """Write the old values of these fields, and read them back."""
        if not fields:
            return
        await self._set(values, restored_fields(fields, change.old or {}, current))

        # A provider that replaces a nested object has now dropped the keys that the call has added to it. One that
        # merges it still has them, and removes them only for null.
        if added_keys := [each for each in fields if len(each.path) > 1 and each.old == ABSENT]:
            observed = await self._reader.read(values)
            merged = observed.fields or {}
            if remaining := [each for each in added_keys if each.is_intact_in(merged)]:
                wanted = restored_fields(remaining, change.old or {}, merged)
                patch = {name: as_merge_patch(value, merged[name]) for name, value in wanted.items()}
                await self._set({**values, "version": observed.version}, patch)
        await self._verify(values, fields)

    async def _undo_creation(
        self, call: StepContext, values: Mapping[str, object], change: "_ObjectChange", current: JsonObject
    ) -> None:
        """Delete the object that the call has created, unless somebody has changed it since."""
        is_known = bool(change.ours) and not _why_in_doubt(call)
        self._reader.check_untouched(call, change.ours if is_known else None, current)
        if self._delete is None:
            raise ToolRefused("the call has created its object, and the tool no longer declares delete=")

        check_returned("delete", await self._delete(values))
        last = await self._reader.read_until(values, lambda observed: observed.fields is None)
        if last.fields is not None:
            raise ToolRefused("the provider has accepted the deletion, but the object still exists")

    async def _undo_deletion(
        self, call: StepContext, values: Mapping[str, object], change: "_ObjectChange", current: JsonObject | None
    ) -> None:
        """Create the object again, if the call was meant to delete it and has done so. Otherwise it is a conflict."""
        old = change.old or {}
        # ``ours`` is None if the object was not read after the call. Either the call or a person has then deleted it.
        may_be_deleted_by_call = change.deletes or change.ours is None
        if not (self._access.deletes and may_be_deleted_by_call):
            # The call may have renamed the object, so that writing it again would make a second one. Without a
            # fingerprint, no operator can choose to overwrite.
            conflict = _existence(old, change.ours, current).model_copy(update={"fingerprint": ""})
            if change.deletes:
                raise UndoConflict("the object has been gone since the call, whose tool lacks deletes=True", conflict)
            raise UndoConflict("the object has been deleted", conflict)

        is_as_call_left_it = change.deletes and current is None and not call.may_be_redone
        conflict = _existence(old, None, current)
        if not is_as_call_left_it and not is_overwrite_chosen(call, conflict):
            raise UndoConflict(f"somebody else {'has created' if current else 'may have deleted'} the object", conflict)
        await self._set(values, old)
        await self._verify(values, change.fields)

    async def _set(self, values: Mapping[str, object], fields: JsonObject) -> None:
        """Call the user's ``write``. It gets None for a field to remove, and a value without fields as it is."""
        written = {name: None if value == ABSENT else value for name, value in fields.items()}
        value = written.get(WHOLE, written)
        check_returned("write", await self._write({**values, "value": value}))

    async def _verify(self, values: Mapping[str, object], fields: Sequence[FieldChange]) -> None:
        """Raise ``UndoConflict`` unless the old values show. The provider may have ignored or replaced them."""

        def wrong(observed: ObjectReadResult) -> list[FieldChange]:
            return [each for each in fields if not each.is_restored_in(observed.fields)]

        observed = await self._reader.read_until(values, lambda observed: not wrong(observed))
        if not_shown := wrong(observed):
            conflict = Conflict.of(
                [each.compared_with(observed.fields) for each in not_shown], can_be_overwritten=False
            )
            message = f"the provider has accepted the old value of {conflict.names}, but does not show it"
            was_empty = all(each.old in (ABSENT, None) for each in not_shown)
            advice = _NULL_OR_ABSENT if was_empty else LEAVE_OUT
            raise UndoConflict(for_developer(message, advice), conflict)


def _why_in_doubt(call: StepContext) -> str:
    """Why the values that a saga has read do not say what to undo; empty if they do."""
    if call.may_be_redone:
        return "the call got no answer, and somebody may have made the same change since the rollback"
    if call.snapshot is not None and call.snapshot.showed_no_change:
        # Say a run sets a price from 10 to 20, and the next one sets 30. If ``read`` lags, that would restore 10.
        why = "its change did not show after the call, so it may be somebody else's, or the old value may be outdated"
        return for_developer(why, "read must not use a cache or a replica")
    return ""


@dataclass(frozen=True)
class _ObjectChange:
    """What a call has done to its object.

    Attributes:
        old: The earlier values of the fields that it has changed, or may have; None if it has created the object.
        ours: The values that it has given them, as far as they are known.
        deletes: Whether it is known to have deleted the object.
    """

    old: JsonObject | None
    ours: JsonObject | None
    deletes: bool = False

    @property
    def fields(self) -> list[FieldChange]:
        """Each value that it has changed."""
        if self.old is None:
            return [*changes_between({}, self.ours or {})]
        ours = pick(None, self.old) if self.deletes else self.ours or {}
        fields: list[FieldChange] = []
        for name, old in self.old.items():
            if name in ours:
                fields += changes_between(old, ours[name], (name,))
            else:
                fields.append(FieldChange((name,), old, None, is_known=False))
        return fields

    def fields_to_delete(self, current: JsonObject | None) -> list[FieldChange]:
        """Each value that goes with a new object, including those added since the call."""
        since = changes_between(self.ours or {}, current or self.ours or {})
        added = [FieldChange(each.path, ABSENT, ABSENT) for each in since if each.old == ABSENT]
        # An empty object that gained keys is represented by those.
        parents = {each.path[:length] for each in added for length in range(len(each.path))}
        return [*(each for each in self.fields if each.path not in parents), *added]

    def is_gone(self, current: JsonObject | None) -> bool:
        """Whether nothing of the call remains in the object. ``current`` is None if the object does not exist."""
        if self.old is None:
            return current is None
        if current is None:
            # If the call has changed nothing, it does not matter that somebody has deleted the object.
            return not self.old and not self.deletes
        return all(each.is_restored_in(current) for each in self.fields)

    def is_intact(self, current: JsonObject | None) -> bool:
        """Whether the object is as the call has left it."""
        if current is None or self.ours is None:
            return self.deletes and current is None
        if self.old is None:
            # All fields of a new object are the call's.
            return is_same(self.ours, current)
        return all(each.is_intact_in(current) for each in self.fields)


def _existence(old: JsonObject | None, ours: JsonObject | None, current: JsonObject | None) -> Conflict:
    """The conflict about a whole object that was created or deleted."""
    return Conflict.of([FieldDifference(name=WHOLE, old=old, ours=ours, current=current)])
