"""Finds the earlier steps on the object of an unanswered update, whose undos have to wait for that update's watch.

Say step 1 has created issue 3, and step 2, which renames it, got no response. If issue 3 were deleted at once, no
recheck could tell that from a late request that has moved it, and step 2 would stay in doubt.

The update's lock says which arguments name its object. An earlier step concerns that object if

1. it has the same lock;
2. its ``ids=`` declares that name as an id, in its result or its arguments; or
3. without ``ids=`` for its result, its provider has answered with that name, which the call was not given.

Equal values are not enough. Two bookings may have one guest, and "2 seats left" is not booking 2. So in rule 3, a
number in a record counts only in the field by which the lock names the object, or in which ``read`` has shown it.

This can't see a name that the caller has chosen, if only the update has a lock. The earlier undo then runs at once,
and a recheck that misses the object reports the update as in doubt.
"""

from collections.abc import Sequence

from pydantic import JsonValue
from temporalio import workflow

from countermand.saga.execution.step import SagaStep
from countermand.saga.model.lock_names import COMPUTED, arguments_in, lock_text, values_at
from countermand.saga.model.serialization import leaves_in

_Field = tuple[str, str]
"""A field's name, and its value as a lock would have it."""


def steps_on_object_of(update: SagaStep, steps: Sequence[SagaStep]) -> tuple[int, ...]:
    """The numbers of the steps whose undos wait while this update may still land."""
    earlier = [step for step in steps if step.no < update.no and step.tool.undo and not step.tool.independent_undo]
    found = tuple(step.no for step in earlier if _concerns_object_of(update, step))
    guessed = tuple(step.no for step in earlier if _has_equal_value(update, step))
    return found if found == guessed or workflow.patched("only an identity holds an undo up") else guessed


def _concerns_object_of(update: SagaStep, step: SagaStep) -> bool:
    if not set(update.call.locks).isdisjoint(step.call.locks):
        return True

    naming = _naming_arguments(update)
    names = {value for _, value in naming}
    given = _fields_in(step.args)
    # One of several names is not enough: "booking:{args.guest}:{args.number}" is not the guest.
    if names and names <= {value for field, value in given if field in step.tool.argument_ids}:
        return True

    # A result that is no object is recorded in the field "result".
    result = step.record.result or {}
    if step.tool.result_ids:
        forms: JsonValue = [result, result.get("result")]
        return any(names & _texts_at(forms, path) for path in step.tool.result_ids)

    new_names = names - {value for _, value in given}
    snapshot = update.record.snapshot
    looked_up = naming | _fields_in(snapshot.before if snapshot else None)
    return any(
        value in new_names and (not value.isdecimal() or field == "result" or (field, value) in looked_up)
        for field, value in _fields_in(result)
    )


def _naming_arguments(update: SagaStep) -> set[_Field]:
    """The arguments that fill an update's locks. If a function computes those, the ones that show in them."""
    if COMPUTED in update.tool.locks:
        locks = update.call.locks
        return {(field, value) for field, value in _fields_in(update.args) if any(value in lock for lock in locks)}
    paths = [path for template in update.tool.locks for path in arguments_in(template)]
    return {(path.rpartition(".")[2], value) for path in paths for value in _texts_at(update.args, path)}


def _texts_at(value: JsonValue, path: str) -> set[str]:
    found = [*values_at(value, path.split("."))]
    # In a lock, a mapping stands for its keys.
    return {lock_text(each) for item in found for each in (item if isinstance(item, dict) else [item])}


def _fields_in(value: JsonValue) -> set[_Field]:
    return {(field, str(leaf)) for field, leaf in leaves_in(value) if type(leaf) in {str, int} and leaf != ""}


def _has_equal_value(update: SagaStep, step: SagaStep) -> bool:
    """The rule by which the histories of 0.7 have to replay: the step has any value that shows in the update's lock."""
    locks = update.call.locks
    values = {value for _, value in _fields_in(update.args) if any(value in lock for lock in locks)}
    of_step = {value for _, value in _fields_in([step.args, step.record.result])}
    return not {*values, *locks}.isdisjoint({*of_step, *step.call.locks})
