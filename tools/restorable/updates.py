"""Undoes an update by restoring old values, and reports somebody else's change as a conflict.

The obvious undo of an update writes the old value back, and so erases whatever a person has changed since. So a saga
reads the object before and after the call, and its undo compares these two values with the current one::

    field     before    after     current     the undo
    title     "a"       "b"       "b"         writes "a"
    labels    []        ["bug"]   ["urgent"]  leaves it alone, and reports a conflict
    body      "x"       "x"       "y"         ignores it: the call has not changed it

Nested objects are compared by path; see ``field_paths.py``.

If the call got no response, there is no value after it. The values of ``sets`` then take its place.

``read``, ``write``, ``delete`` and ``sets`` are the user's functions; see ``restorable``. ``ours`` holds the values
that the call has written. ``step.snapshot`` is what ``before`` has returned, or later ``after``. It is None if the saga
has no snapshot from before the call, as when it makes a call again after a reset of its workflow.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from pydantic import BaseModel

from countermand.saga.model.changed_values import ChangedValue, UndoPreview, short_digest, value_digest
from countermand.saga.model.conflicts import Conflict, FieldDifference
from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.tool_options import Evidence
from countermand.saga.model.tool_spec import SnapshotReaders, ToolSpec
from countermand.saga.model.types import JsonObject, ObjectSnapshot, ProbeAnswer, ProbeResult, StepContext, UndoResult
from countermand.tools.call import Call, call_of
from countermand.tools.classifier import OutcomeClassifier
from countermand.tools.options import AllOptions, Callback
from countermand.tools.restorable.field_paths import FieldChange, as_merge_patch, changes_between, restored_fields
from countermand.tools.restorable.objects import (
    ABSENT,
    LEAVE_OUT,
    NO_SUCH_OBJECT,
    UNNAMED_OBJECT,
    WHOLE,
    ObjectReader,
    ObjectReadResult,
    as_fields,
    changed_by_others,
    check_returned,
    check_untouched,
    differing_fields,
    identity_of,
    is_json,
    is_overwrite_chosen,
    is_same,
    pick,
    value_digests,
    value_of,
)

_NULL_OR_ABSENT = "write must clear a field for None; if null and absent mean the same, let read drop null fields"


def with_restore(
    tool: ToolSpec, reader: ObjectReader, write: Callback, options: AllOptions, classifier: OutcomeClassifier
) -> ToolSpec:
    """Give a tool the undo and the probe of ``restorable``. Raises ``ToolDeclarationError``."""
    if not tool.locks:
        raise ToolDeclarationError(f'tool {tool.name!r}: name its object, as in locks="seat:{{args.seat}}"')
    if "sets" not in options:
        raise ToolDeclarationError(
            f"tool {tool.name!r}: name the fields that it sets, so that its undo leaves other people's edits alone, as "
            'in sets=lambda call: {"owner": call.args["owner"]}'
        )
    restorer = _UpdateRestorer(reader, write, options["sets"], options, classifier)
    return replace(
        tool,
        undo=restorer.undo,
        undo_name=f"{tool.name}.restore",
        probe=restorer.probe,
        preview=restorer.preview,
        # The saga runs ``before`` ahead of each call, and can then undo the call without its result.
        is_restorable=True,
        is_versioned=bool(options.get("version")),
        resumes=True,
        tracking=SnapshotReaders(
            before=restorer.before,
            after=restorer.after,
            intended=restorer.intended,
            outcome=restorer.outcome,
            write_stale=restorer.write_stale if options.get("version") else None,
        ),
    )


class _UpdateRestorer:
    """The functions of one ``restorable`` tool."""

    def __init__(
        self, reader: ObjectReader, write: Callback, sets: Callback, options: AllOptions, classifier: OutcomeClassifier
    ) -> None:
        delete = options.get("delete")
        result = options.get("result")
        self._results = classifier.results
        self._is_declared = classifier.evidence is Evidence.BOTH
        self._reader = reader
        self._write = classifier.callback("write", write)
        self._delete = delete and classifier.callback("delete", delete)
        self._sets = classifier.callback("sets", sets)
        self._result = result and classifier.callback("result", result)

    async def before(self, step: StepContext, args: BaseModel) -> ObjectSnapshot:
        """Read the object before the call. Raises ``ToolRefused`` if no undo could restore it."""
        if not step.locks:
            raise ToolRefused(UNNAMED_OBJECT)
        # A mistake in ``sets`` should show before the effect.
        await self.intended(step, args)
        observed = await self._reader.read(call_of(args, step))
        if observed.fields is None:
            if self._delete is None:
                advice = "if the call may create it, declare delete="
                raise ToolRefused(for_developer(NO_SUCH_OBJECT, advice))
        elif problem := _why_not_restorable(observed):
            raise ToolRefused(for_developer("it could not be undone", problem))
        return ObjectSnapshot(before=observed.fields, version=observed.version)

    async def after(self, step: StepContext, args: BaseModel) -> ObjectSnapshot | None:
        """Read the object after the call, and keep only what the call has changed.

        In the returned snapshot, ``before`` and ``after`` have the old and the new value of each changed field.

        If no change shows, the read may lag behind the call. The snapshot then stays whole, and only records that.
        """
        if step.snapshot is None:
            return None
        before = step.snapshot.before
        after = await self._current_fields(step, args)
        was_created_or_deleted = (before is None) != (after is None)
        if was_created_or_deleted:
            return ObjectSnapshot(before=before, after=after, has_after=True)

        intended = await self.intended(step, args)
        changed = differing_fields(before, after)
        # If ``sets`` names a field that ``read`` does not show, the call may have changed it under another name.
        unseen = _unseen_fields(intended, after)
        if intended and not unseen:
            if step.attempt > 1 and differing_fields(pick(after, intended), intended):
                # This read is late, so the value may be a person's. The undo then compares the object with ``sets``.
                return None
            # ``sets`` names all that the call changes. Any other difference is somebody else's, and is ignored.
            changed = [name for name in changed if name in intended]
        # Say the call closes an issue that was closed already. Then no change is to be expected, and the read is
        # believed. In any other case without a change, the read may have returned the value from before the call.
        was_set_already = bool(intended) and not differing_fields(pick(before, intended), intended)
        is_partly_hidden = bool(unseen) and set(changed) <= intended.keys()
        if is_partly_hidden or not (changed or was_set_already):
            return step.snapshot.model_copy(update={"showed_no_change": True})

        # Not the intended values: a provider may normalize them, as Kubernetes stores "0.5" as "500m".
        return ObjectSnapshot(before=pick(before, changed), after=pick(after, changed), has_after=True)

    async def outcome(self, step: StepContext, args: BaseModel, snapshot: ObjectSnapshot) -> ProbeAnswer:
        """Tell whether a call that has answered has worked, by the ``snapshot`` that ``after`` has returned."""
        before = step.snapshot and step.snapshot.before
        intended = await self.intended(step, args)
        if snapshot.showed_no_change:
            deletes = await self._deletes(call_of(args, step))
            if before is None and deletes:
                return ProbeAnswer.LANDED
            # ``read`` may be blind to what the call has set. That is too weak to contradict the tool's author.
            may_be_blind = self._is_declared and (not (intended or deletes) or bool(_unseen_fields(intended, before)))
            return ProbeAnswer.UNKNOWN if may_be_blind else ProbeAnswer.NOT_LANDED

        current = None if snapshot.after is None else {**(before or {}), **snapshot.after}
        cleared = {name for name, value in intended.items() if value is None and value_of(current, name) == ABSENT}
        if current is not None and intended and cleared.issuperset(differing_fields(pick(current, intended), intended)):
            return ProbeAnswer.LANDED
        # A provider may store a value in another form, so the author's word still counts if only some values differ.
        answer = await self._compare_with_intent(step, args, before, current)
        return ProbeAnswer.UNKNOWN if answer is ProbeAnswer.INCOMPLETE and self._is_declared else answer

    async def probe(self, step: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
        """Tell by the object's current value whether a call has landed.

        "Not landed" comes with a result if the object has had the intended values all along.
        """
        if step.snapshot is None:
            return ProbeResult(ProbeAnswer.UNKNOWN)
        current = await self._current_fields(step, args)
        change = await self._change(step, args, step.snapshot, current)
        if change.is_gone(current):
            # Also if the object had the intended value before: the request may still arrive, and revert a later change.
            intended = await self.intended(step, args)
            if not intended or differing_fields(pick(current, intended), intended):
                return ProbeResult(ProbeAnswer.NOT_LANDED)
            return ProbeResult(ProbeAnswer.NOT_LANDED, await self._result_from(step, args, current))

        if step.snapshot.has_after:
            answer = ProbeAnswer.LANDED if change.is_intact(current) else ProbeAnswer.UNKNOWN
        else:
            answer = await self._compare_with_intent(step, args, step.snapshot.before, current)
        if answer is not ProbeAnswer.LANDED:
            return ProbeResult(answer)
        return ProbeResult(answer, await self._result_from(step, args, current))

    async def _result_from(self, step: StepContext, args: BaseModel, current: JsonObject | None) -> BaseModel | None:
        """What stands for the lost response of a call whose object has the intended values."""
        found = current and current.get(WHOLE, current)
        if self._result is None:
            return self._results.record_found(found)
        return self._results.record(await self._result(call_of(args, step).with_value(found)))

    async def _compare_with_intent(
        self, step: StepContext, args: BaseModel, before: JsonObject | None, current: JsonObject | None
    ) -> ProbeAnswer:
        """Judge an object that has changed since an unanswered call began.

        Say the call was to change the title from "a" to "b", and the body from "x" to "y"::

            title    body
            "b"      "y"     landed
            "b"      "x"     incomplete: the same call would set the rest
            "c"      "y"     unknown: a person has set the title, before the call or after it
        """
        if current is None:
            return ProbeAnswer.LANDED if await self._deletes(call_of(args, step)) else ProbeAnswer.UNKNOWN
        intended = await self.intended(step, args)
        to_change = differing_fields(pick(before, intended), intended)
        missing = differing_fields(pick(current, intended), intended)
        if not to_change:
            return ProbeAnswer.UNKNOWN
        if not missing:
            return ProbeAnswer.LANDED
        are_missing_untouched = not differing_fields(pick(before, missing), pick(current, missing))
        has_landed_in_part = before is not None and are_missing_untouched and len(missing) < len(to_change)
        return ProbeAnswer.INCOMPLETE if has_landed_in_part else ProbeAnswer.UNKNOWN

    async def undo(self, step: StepContext, args: BaseModel, _result: BaseModel | None) -> UndoResult:
        """Restore the fields that the call has changed, unless somebody else has changed them since."""
        if step.snapshot is None:
            raise ToolRefused("the value before the call is not known: restore it at the provider")
        call = call_of(args, step)
        observed = await self._reader.read(call)
        await self._check_shows_all_fields(step, args, observed.fields)
        change = await self._change(step, args, step.snapshot, observed.fields)
        if change.is_gone(observed.fields):
            return UndoResult(effective=False)

        # With this version, the provider rejects our write if somebody changes the object after our read.
        call = call.with_value(None, observed.version)
        if change.old is None:
            await self._undo_creation(step, call, change, observed.fields or {})
        elif observed.fields is None or change.deletes:
            # The object is gone now, or it was gone after the call and somebody has created it again.
            await self._undo_deletion(step, call, change, observed.fields)
        else:
            await self._undo_update(step, call, change, observed.fields)
        return UndoResult(effective=True)

    async def preview(self, step: StepContext, args: BaseModel) -> UndoPreview:
        """Show what the undo of a committed call would find. This only reads."""
        if step.snapshot is None:
            raise ToolRefused("the value before the call is not known")
        call = call_of(args, step)
        observed = await self._reader.read(call)
        current = observed.fields
        await self._check_shows_all_fields(step, args, current)
        change = await self._change(step, args, step.snapshot, current)
        identity = identity_of(step)
        # By these digests, a revocation orders the undos of the sagas that may have changed this object.
        digests = (identity, *(short_digest(["lock", name]) for name in step.locks))

        fields = change.fields if change.old is not None else change.fields_to_delete(current)
        if not fields:
            # Without a snapshot after the call, a newer saga may only have hidden its change.
            return UndoPreview(is_gone=True, changes=() if step.snapshot.has_after else digests)

        # ``change.deletes`` is what the saga has seen, and ``_deletes`` is what the tool declares.
        can_create_again = change.deletes and await self._deletes(call)
        is_deleted = current is None and bool(change.old) and not can_create_again
        # An order and a ticket may have the same id. If their values differ now, they are certainly two objects.
        differences = [each.compared_with(current) for each in fields]
        # The digests keep an intended value, since the undo of a newer saga may bring it back.
        cells = tuple(
            ChangedValue.of([identity, values.current], values, shown=change.as_read(field, current))
            for field, values in zip(fields, differences, strict=True)
        )
        return UndoPreview(
            cells=cells,
            obstacle="its object was deleted" if is_deleted else _why_in_doubt(step),
            changes=digests,
            uses=(*value_digests(change.ours), *(value_digest(each.for_display().ours) for each in differences)),
        )

    async def write_stale(self, step: StepContext, args: BaseModel) -> bool:
        """For ``countermand check``: write the current value with the version from before the call, which is stale.

        Returns False if the provider accepts that write, since ``version=`` then protects nothing. Returns True if the
        provider rejects it, or if there is nothing to try.
        """
        call = call_of(args, step)
        observed = await self._reader.read(call)
        if step.snapshot is None or observed.fields is None:
            return True
        old_version = step.snapshot.version
        if old_version in (None, observed.version):
            # There is no stale version to try.
            return True

        with suppress(Exception):
            await self._set(call.with_value(None, old_version), observed.fields)
            return False
        return True

    async def _current_fields(self, step: StepContext, args: BaseModel) -> JsonObject | None:
        observed = await self._reader.read(call_of(args, step))
        return observed.fields

    async def intended(self, step: StepContext, args: BaseModel) -> JsonObject:
        """The values that a call is to set; empty if it deletes its object."""
        intended = await self._sets(call_of(args, step))
        return {} if intended is None else as_fields(intended)

    async def _check_shows_all_fields(self, step: StepContext, args: BaseModel, current: JsonObject | None) -> None:
        """Raise ``ToolRefused`` if ``read`` omits a field that a successful call has set, or its whole object."""
        if step.snapshot is None or not step.snapshot.showed_no_change:
            return
        if current is None:
            if step.snapshot.before is None and not await self._deletes(call_of(args, step)):
                advice = "read must find it by call.args; if the call generates its id, declare it compensable"
                raise ToolRefused(for_developer("the new object can't be found", advice))
        elif unseen := _unseen_fields(await self.intended(step, args), current):
            advice = "let read return every field that sets= names"
            raise ToolRefused(for_developer(f"the old value of {', '.join(unseen)} is not known", advice))

    async def _deletes(self, call: Call) -> bool:
        """Whether a call is declared to delete its object."""
        return await self._sets(call) is None

    async def _change(
        self, step: StepContext, args: BaseModel, snapshot: ObjectSnapshot, current: JsonObject | None
    ) -> _ObjectChange:
        """What a call has changed. Without a value from right after the call, infer that from the ``current`` one."""
        before = snapshot.before
        if snapshot.has_after:
            return _ObjectChange(old=before, ours=snapshot.after, deletes=snapshot.after is None, was_read=True)
        if current is None:
            # Nothing shows whether the call or a person has deleted the object, if there was one.
            return _ObjectChange(old=before, ours=None)

        intended = await self.intended(step, args)
        if before is None:
            # The object is new. It counts as the call's only as far as it has the values that the call was to set.
            return _ObjectChange(old=None, ours=intended)

        # Of the fields that differ now, only those that the call was to change may be its work.
        meant_to_change = differing_fields(pick(before, intended), intended)
        suspects = [name for name in differing_fields(before, current) if name in meant_to_change]
        ours = {name: intended[name] for name in suspects}
        return _ObjectChange(old=pick(before, suspects), ours=ours)

    async def _undo_update(
        self,
        step: StepContext,
        call: Call,
        change: _ObjectChange,
        current: JsonObject,
    ) -> None:
        """Restore each value that is still the call's. Then raise ``UndoConflict`` for the others."""
        if why_unsafe := _why_in_doubt(step):
            conflict = Conflict.of([each.compared_with(current) for each in change.fields])
            if not is_overwrite_chosen(step, conflict):
                raise UndoConflict(why_unsafe, conflict)
            await self._restore(call, change, change.fields, current)
            return

        not_restored = [each for each in change.fields if not each.is_restored_in(current)]
        still_ours = [each for each in not_restored if each.is_intact_in(current)]
        of_others = [each for each in not_restored if not each.is_intact_in(current)]
        conflict = Conflict.of([change.as_read(each, current) for each in of_others])
        may_overwrite = is_overwrite_chosen(step, conflict)

        await self._restore(call, change, not_restored if may_overwrite else still_ours, current)

        if not of_others or may_overwrite:
            return
        if change.was_read:
            raise UndoConflict(changed_by_others(conflict), conflict)
        raise UndoConflict(f"somebody else may have changed {conflict.names}", conflict)

    async def _restore(
        self, call: Call, change: _ObjectChange, fields: Sequence[FieldChange], current: JsonObject
    ) -> None:
        """Write the old values of these fields, and read them back."""
        if not fields:
            return
        await self._set(call, restored_fields(fields, change.old or {}, current))

        # A provider that replaces a nested object has now dropped the keys that the call has added to it. One that
        # merges it still has them, and removes them only for null.
        if added_keys := [each for each in fields if len(each.path) > 1 and each.old == ABSENT]:
            observed = await self._reader.read(call)
            merged = observed.fields or {}
            if remaining := [each for each in added_keys if each.is_intact_in(merged)]:
                wanted = restored_fields(remaining, change.old or {}, merged)
                patch = {name: as_merge_patch(value, merged[name]) for name, value in wanted.items()}
                await self._set(call.with_value(None, observed.version), patch)
        await self._verify(call, fields)

    async def _undo_creation(self, step: StepContext, call: Call, change: _ObjectChange, current: JsonObject) -> None:
        """Delete the object that the call has created, unless somebody has changed it since."""
        is_known = bool(change.ours) and not _why_in_doubt(step)
        check_untouched(step, change.ours if is_known else None, current)
        if self._delete is None:
            raise ToolRefused("the call has created its object, and the tool no longer declares delete=")

        check_returned("delete", await self._delete(call))
        last = await self._reader.read_until(call, lambda observed: observed.fields is None)
        if last.fields is not None:
            raise ToolRefused("the provider has accepted the deletion, but the object still exists")

    async def _undo_deletion(
        self, step: StepContext, call: Call, change: _ObjectChange, current: JsonObject | None
    ) -> None:
        """Create the object again, if the call was meant to delete it and has done so. Otherwise it is a conflict."""
        old = change.old or {}
        # ``ours`` is None if the object was not read after the call. Either the call or a person has then deleted it.
        may_be_deleted_by_call = change.deletes or change.ours is None
        if not (await self._deletes(call) and may_be_deleted_by_call):
            # The call may have renamed the object, so that writing it again would make a second one. Without a
            # fingerprint, no operator can choose to overwrite.
            conflict = _existence(old, change.ours, current).model_copy(update={"fingerprint": ""})
            if change.deletes:
                raise UndoConflict(
                    "the object has been gone since the call, whose sets= does not return None", conflict
                )
            raise UndoConflict("the object has been deleted", conflict)

        is_as_call_left_it = change.deletes and current is None and not step.may_be_redone
        conflict = _existence(old, None, current)
        if not is_as_call_left_it and not is_overwrite_chosen(step, conflict):
            raise UndoConflict(f"somebody else {'has created' if current else 'may have deleted'} the object", conflict)
        await self._set(call, old)
        await self._verify(call, change.fields)

    async def _set(self, call: Call, fields: JsonObject) -> None:
        """Call the user's ``write``. It gets None for a field to remove, and a value without fields as it is."""
        written = {name: None if value == ABSENT else value for name, value in fields.items()}
        value = written.get(WHOLE, written)
        check_returned("write", await self._write(call.with_value(value, call.version)))

    async def _verify(self, call: Call, fields: Sequence[FieldChange]) -> None:
        """Raise ``UndoConflict`` unless the old values show. The provider may have ignored or replaced them."""

        def wrong(observed: ObjectReadResult) -> list[FieldChange]:
            return [each for each in fields if not each.is_restored_in(observed.fields)]

        observed = await self._reader.read_until(call, lambda observed: not wrong(observed))
        if not_shown := wrong(observed):
            conflict = Conflict.of(
                [each.compared_with(observed.fields) for each in not_shown], can_be_overwritten=False
            )
            message = f"the provider has accepted the old value of {conflict.names}, but does not show it"
            was_empty = all(each.old in (ABSENT, None) for each in not_shown)
            advice = _NULL_OR_ABSENT if was_empty else LEAVE_OUT
            raise UndoConflict(for_developer(message, advice), conflict)


def _unseen_fields(intended: JsonObject, fields: JsonObject | None) -> list[str]:
    """The fields to which a call gives a value, and that its object lacks."""
    return [name for name, value in intended.items() if value is not None and name not in (fields or {})]


def _why_not_restorable(observed: ObjectReadResult) -> str:
    """What keeps ``write`` from putting an object back exactly as it was read; empty if nothing does."""
    for name, value in observed.returned.items():
        if not is_json({name: None}):
            return f"the name {name!r} is not a text: convert it in read and write"
        if not is_json(value):
            return f"{name or 'the value'} ({type(value).__name__}) is not plain JSON: convert it in read and write"
    return ""


def _why_in_doubt(step: StepContext) -> str:
    """Why the values that a saga has read do not say what to undo; empty if they do."""
    if step.may_be_redone:
        return "the call got no answer, and somebody may have made the same change since the rollback"
    if step.snapshot is not None and step.snapshot.showed_no_change:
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
        was_read: Whether ``ours`` was read after the call. Otherwise it has only the intended values.
    """

    old: JsonObject | None
    ours: JsonObject | None
    deletes: bool = False
    was_read: bool = False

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

    def as_read(self, field: FieldChange, current: JsonObject | None) -> FieldDifference:
        """A change for a person, without a value that no read has shown: its provider may have normalized that."""
        is_known = self.was_read or field.is_intact_in(current)
        return field._replace(is_known=is_known).compared_with(current)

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
