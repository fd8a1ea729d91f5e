"""What a tool sees when it looks at the effect of a committed call, before anything is undone.

The preview of a revocation uses this. Say a call changed a ticket's status from "open" to "closed", and a person has
since set it to "archived". The call's ``Cell`` has a digest of each of the three values. ``current`` differs from
``ours``, so the preview can show that the undo would meet a conflict.
"""

import hashlib
import json
from collections.abc import Iterator
from typing import Self

from pydantic import JsonValue

from countermand.saga.model.conflicts import Difference
from countermand.saga.model.types import Frozen, Text

_LONGEST_REFERENCE = 100


class Cell(Frozen):
    """A field, column or file that a call has changed. Its values may be large or secret, so digests stand for them.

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
    shown: Difference

    @classmethod
    def of(cls, owner: JsonValue, values: Difference) -> Self:
        """Build the cell of an object from its whole values. ``owner`` identifies that object."""
        return cls(
            id=mark([owner, values.name]),
            old=mark(values.old),
            ours=mark(values.ours),
            current=mark(values.current),
            shown=values.for_display(),
        )


class Outlook(Frozen):
    """What the undo of one call would find.

    Attributes:
        has_looked: False if the tool has no way to look.
        is_gone: Whether its probe no longer finds the effect.
        cells: What the undo would restore.
        obstacle: Why the undo would stop, if its cells don't show that.
        differences: The values of that obstacle.
        changes: Marks of the objects that the undo would change.
        uses: Marks of the objects that the call's effect refers to.
    """

    has_looked: bool = True
    is_gone: bool = False
    cells: tuple[Cell, ...] = ()
    obstacle: Text = ""
    differences: tuple[Difference, ...] = ()
    changes: tuple[str, ...] = ()
    uses: tuple[str, ...] = ()


def mark(value: JsonValue) -> str:
    """A short digest, by which values and objects are compared."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def value_mark(shown: JsonValue) -> str:
    """The mark of a field's value, as a ``Difference`` shows it.

    Two tools may name one object and its fields differently, so that only a value links them. An update *uses* the
    values that it has set, and the undo of a creation *changes* those that its object has got since.
    """
    return mark(["value", shown])


def references_in(value: JsonValue) -> Iterator[str]:
    """Marks of the numbers and short texts in a value. Any of them may be the id of an object."""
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
            yield mark(["id", str(value)])
        case _:
            pass
