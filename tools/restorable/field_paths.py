"""Compares and restores nested objects by path, so that an undo leaves the other keys of an object alone.

Say a call adds the label ``tier``, and a person then adds ``team``::

    before     {"labels": {"app": "web"}}
    after      {"labels": {"app": "web", "tier": "1"}}                    one change, at the path labels.tier
    current    {"labels": {"app": "web", "tier": "1", "team": "shop"}}
    restored   {"labels": {"app": "web", "team": "shop"}}

A list is one value, since nothing identifies its items.
"""

from collections.abc import Iterable, Iterator
from copy import deepcopy
from typing import NamedTuple

from pydantic import JsonValue

from countermand.saga.model.conflicts import NOT_KNOWN, FieldDifference
from countermand.saga.model.types import JsonObject
from countermand.tools.restorable.objects import ABSENT, is_same, value_of

FieldPath = tuple[str, ...]


class FieldChange(NamedTuple):
    """A value that a call has changed.

    Attributes:
        path: The name of its field, followed by the keys of the nested objects.
        old: Its value before the call, which may be ``ABSENT``.
        ours: The value that the call has given it, which may be ``ABSENT``.
        is_known: False if nothing shows which value the call has given it. ``ours`` is then None.
    """

    path: FieldPath
    old: JsonValue
    ours: JsonValue
    is_known: bool = True

    def is_restored_in(self, fields: JsonObject | None) -> bool:
        """Whether an object has the value from before the call."""
        return is_same(self.old, value_at(fields, self.path))

    def is_intact_in(self, fields: JsonObject | None) -> bool:
        """Whether an object has the call's value."""
        return self.is_known and is_same(self.ours, value_at(fields, self.path))

    def compared_with(self, fields: JsonObject | None) -> FieldDifference:
        """The change, with the value that an object has now."""
        ours = self.ours if self.is_known else NOT_KNOWN
        return FieldDifference(name=".".join(self.path), old=self.old, ours=ours, current=value_at(fields, self.path))


def changes_between(old: JsonValue, new: JsonValue, path: FieldPath = ()) -> Iterator[FieldChange]:
    """Yield the innermost values that differ."""
    if is_same(old, new):
        return
    old_fields = {} if old == ABSENT else old
    new_fields = {} if new == ABSENT else new
    if not (isinstance(old_fields, dict) and isinstance(new_fields, dict) and (old_fields or new_fields)):
        yield FieldChange(path, old, new)
        return
    for name in old_fields | new_fields:
        yield from changes_between(value_of(old_fields, name), value_of(new_fields, name), (*path, name))


def value_at(fields: JsonObject | None, path: FieldPath) -> JsonValue:
    """The value at a path, or ``ABSENT``. If another value has replaced an object on the way, it is that value."""
    value: JsonValue = fields or {}
    for name in path:
        if not isinstance(value, dict):
            return value
        value = value_of(value, name)
    return value


def restored_fields(changes: Iterable[FieldChange], before: JsonObject, current: JsonObject) -> JsonObject:
    """Return the fields that have these changes, each with the changes undone and the rest as it is now."""
    fields: JsonObject = {}
    for change in changes:
        name = change.path[0]
        value = fields.get(name, value_of(current, name))
        fields[name] = _restored(value, value_of(before, name), change.path[1:])
    return fields


def _restored(current: JsonValue, before: JsonValue, path: FieldPath) -> JsonValue:
    """A copy of ``current`` that has the value of ``before`` at this path."""
    if not path:
        return deepcopy(before)
    name = path[0]
    copy = dict(current) if isinstance(current, dict) else {}
    inner_before = value_of(before, name) if isinstance(before, dict) else ABSENT
    copy[name] = _restored(value_of(copy, name), inner_before, path[1:])
    if copy[name] == ABSENT:
        del copy[name]
    # An object that only the call's keys have brought about goes with the last of them.
    return ABSENT if not copy and before == ABSENT else copy


def as_merge_patch(wanted: JsonValue, current: JsonValue) -> JsonValue:
    """Return ``wanted`` with null for each key of ``current`` that it lacks, as in RFC 7386."""
    if not (isinstance(wanted, dict) and isinstance(current, dict)):
        return wanted
    kept = {name: as_merge_patch(value, current.get(name)) for name, value in wanted.items()}
    return dict.fromkeys(current) | kept
