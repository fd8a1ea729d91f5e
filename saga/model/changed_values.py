"""A read-only preview of what the undo of a committed call would find.

The preview of a revocation uses this. Say a call changed a ticket's status from "open" to "closed", and a person has
since set it to "archived". The call's ``ChangedValue`` has a digest of each of the three values. ``current`` differs
from ``ours``, so the preview can show that the undo would conflict.
"""

import hashlib
import json
from collections.abc import Iterator
from operator import not_
from typing import Self

from pydantic import Field, JsonValue

from countermand.saga.model.conflicts import FieldDifference
from countermand.saga.model.types import FrozenModel, StepContext, Text

_LONGEST_REFERENCE = 100

MOST_HARMED = 5
"""How many later sagas a preview names. One is enough for a conflict, but the same job may revoke it first."""


class ChangedValue(FrozenModel):
    """A field that a call has changed. Its values may be large or secret, so digests stand for them.

    Attributes:
        id: The same for each call that changes it.
        old: Its value before the call.
        ours: The value that the call gave it.
        current: Its value now.
        shown: The three values, for a person.
    """

    id: str
    old: str
    ours: str
    current: str
    shown: FieldDifference

    @classmethod
    def of(cls, owner: JsonValue, values: FieldDifference, *, shown: FieldDifference) -> Self:
        """Build an instance from a field's full values. ``owner`` identifies the field's object."""
        return cls(
            id=short_digest([owner, values.name]),
            old=short_digest(values.old),
            ours=short_digest(values.ours),
            current=short_digest(values.current),
            shown=shown.for_display(),
        )


class UndoPreview(FrozenModel):
    """What the undo of one call would find.

    Attributes:
        has_looked: False if the tool can't see a conflict. A probe can't: it finds an order that has shipped, too.
        is_gone: Whether its probe no longer finds the effect.
        may_have_changed: Whether that probe would also miss an effect whose values somebody has changed.
        cells: What the undo would restore.
        obstacle: Why the undo would stop, if its cells don't show that.
        objection: Why the tool's ``undoable`` forbids the undo. No undo of a later step is expected to change that.
        changes: Digests of the objects that the undo would change.
        uses: Digests of the objects that the call's effect refers to.
        harmed: Why the call must stay, by the ``saga_mark`` of each of the first later sagas that rely on it.
        is_no_op: Whether the call is an update that has changed nothing, so that its undo changes nothing either.
    """

    has_looked: bool = True
    is_gone: bool = False
    may_have_changed: bool = False
    cells: tuple[ChangedValue, ...] = ()
    obstacle: Text = ""
    objection: Text = ""
    changes: tuple[str, ...] = ()
    uses: tuple[str, ...] = ()
    harmed: dict[str, Text] = Field(default={}, exclude_if=not_)
    is_no_op: bool = Field(default=False, exclude_if=not_)

    @property
    def is_absent(self) -> bool:
        """Whether the call is an update, and each field that it has changed has its old value now."""
        return bool(self.cells) and all(cell.current == cell.old for cell in self.cells)


def short_digest(value: JsonValue) -> str:
    """A short digest, by which values and objects are compared."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def saga_mark(call: StepContext) -> str:
    """The digest that stands for a call's saga, as if that were an object which each of its calls uses."""
    return short_digest(["saga", call.saga_id, call.execution])


def value_digest(shown: JsonValue) -> str:
    """The digest of a field's value, as a ``FieldDifference`` shows it.

    Two tools may name one object and its fields differently, so that only a value links them. An update lists the
    values that it set in ``uses``.
    """
    return short_digest(["value", shown])


def references_in(value: JsonValue) -> Iterator[str]:
    """Digests of the numbers and short texts in a value. Any of them may be the id of an object."""
    match value:
        case dict():
            for item in value.values():
                yield from references_in(item)
        case list():
            for item in value:
                yield from references_in(item)
        case bool():
            # A bool is no id, but would match ``int()`` below.
            pass
        case int() | str() if len(str(value)) <= _LONGEST_REFERENCE:
            # As a text, so that 17 and "17" refer to the same object.
            yield short_digest(["id", str(value)])
        case _:
            pass
