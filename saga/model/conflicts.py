"""A conflict: somebody else has changed what an undo would overwrite or delete. It is left alone, and reported."""

import hashlib
import json
from collections.abc import Sequence
from typing import Self

from pydantic import JsonValue

from countermand.saga.model.masking import masked_json
from countermand.saga.model.types import FrozenModel, JsonObject

NOT_KNOWN = "<not known>"
"""Stands for a value that was never read, which is not the same as null."""

RELIED_ON = "a later saga relies on it"
"""Why a step is not revoked, although nobody has changed its object."""

_LONGEST_VALUE = 200
_MOST_SHOWN = 10


class FieldDifference(FrozenModel):
    """One field in a conflict. Its values are masked, and long ones are cut.

    Attributes:
        name: Its name; empty for an object as a whole.
        old: Its value before the call.
        ours: The value that the call gave it; ``"<not known>"`` if that could not be read.
        current: The value that the undo has found.
    """

    name: str
    old: JsonValue = None
    ours: JsonValue = None
    current: JsonValue = None

    def __str__(self) -> str:
        old = json.dumps(self.old, ensure_ascii=False)
        ours = json.dumps(self.ours, ensure_ascii=False)
        current = json.dumps(self.current, ensure_ascii=False)
        return f"{self.name or 'the value'} was {old} before the call and {ours} after it, and is {current} now"

    def for_display(self) -> FieldDifference:
        """A copy whose values are masked and cut."""
        return FieldDifference(
            name=self.name[:_LONGEST_VALUE],
            old=for_display(self.old, self.name),
            ours=for_display(self.ours, self.name),
            current=for_display(self.current, self.name),
        )


class Conflict(FrozenModel):
    """What an undo has left alone.

    Attributes:
        differences: The first ten fields.
        fingerprint: Identifies the current values of all its fields, so that an operator who overwrites them overwrites
            no later change. It is empty if the undo can't overwrite them.
    """

    differences: tuple[FieldDifference, ...] = ()
    fingerprint: str = ""

    @classmethod
    def of(cls, differences: Sequence[FieldDifference], *, can_be_overwritten: bool = True) -> Self:
        """Build a conflict from differences with their whole values."""
        current_values = json.dumps([[each.name, each.current] for each in differences], sort_keys=True)
        fingerprint = hashlib.sha256(current_values.encode()).hexdigest()[:32] if can_be_overwritten else ""
        shown = tuple(each.for_display() for each in differences[:_MOST_SHOWN])
        return cls(differences=shown, fingerprint=fingerprint)

    @property
    def names(self) -> str:
        """The names of the fields in conflict, for use in a sentence."""
        return ", ".join(difference.name or "the value" for difference in self.differences)


NOT_UNDOABLE = Conflict(fingerprint="not_undoable")
"""The conflict of a step whose ``undoable`` has not said yes. It holds up the undos of later steps too."""


def for_display(value: JsonValue, name: str = "") -> JsonValue:
    """A value for a person: masked, and as the beginning of its text if it is long."""
    value = masked_json(value, name)
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return value if len(text) <= _LONGEST_VALUE else f"{text[:_LONGEST_VALUE]}…"


def shown_fields(fields: JsonObject) -> JsonObject:
    """The fields of an object, for a person who approves a change to it."""
    return {name or "value": for_display(value, name) for name, value in fields.items()}


def in_words(fields: JsonObject) -> str:
    """Fields or arguments in one line."""
    return ", ".join(f"{name}={value!r}" for name, value in fields.items())
