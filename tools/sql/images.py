"""Row images: the exact contents of rows before and after a change.

The values are the database's own, not Python's: they survive a round trip in any type that the database knows.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from decimal import MAX_PREC, Context, Decimal
from typing import Any

from pydantic import ConfigDict, JsonValue
from sqlalchemy import BindParameter, literal
from sqlalchemy.types import UserDefinedType
from typing_extensions import override

from countermand.saga.model.types import Frozen

Image = dict[str, JsonValue]
"""Stored values by column."""

EXACT = Context(prec=MAX_PREC, traps=[])
"""Adds and subtracts without rounding."""


class Change(Frozen):
    """One write to one row.

    Attributes:
        table: The table's name, with its schema if it needs one.
        key: The primary key.
        before: The whole row; None for an insert.
        after: The whole row; None for a delete.
        written: The columns that were set or that changed.
        kinds: The kind of value that each of them held, such as ``int``.
        counted: Whether amounts were added to these columns. The undo subtracts them, whatever was added since.
        cascaded: The changes that ``ON UPDATE CASCADE`` made, and reverses with the undo.
    """

    model_config = ConfigDict(ser_json_inf_nan="constants")

    table: str
    key: Image
    before: Image | None
    after: Image | None
    written: tuple[str, ...]
    kinds: dict[str, str]
    counted: bool = False
    cascaded: tuple["Change", ...] = ()

    @property
    def name(self) -> str:
        """The row in a message: ``orders 17``."""
        return row_name(self.table, self.key.values())

    @property
    def amounts(self) -> dict[str, Decimal]:
        """What was added to each counter."""
        if not (self.counted and self.before and self.after):
            return {}
        return {name: EXACT.subtract(number(self.after[name]), number(self.before[name])) for name in self.written}

    def affects(self, columns: Sequence[str]) -> bool:
        """Whether a value of these columns appears, changes or disappears."""
        return part(self.before or {}, columns) != part(self.after or {}, columns)

    def inverse(self) -> "Change":
        """The change that the undo makes."""
        return self.model_copy(update={"before": self.after, "after": self.before})


class AsStored(UserDefinedType[object]):
    """A value exactly as the driver returns it."""

    cache_ok = True

    @override
    def bind_processor(self, dialect: object) -> Any:
        return _plain


def row_name(table: str, key: Iterable[object]) -> str:
    """A row in a message."""
    return f"{table} {', '.join(map(str, key))}"


def part(image: Image, columns: Iterable[str]) -> Image:
    """Those of the columns that an image has; a migration may have added or dropped others."""
    return {name: image[name] for name in columns if name in image}


def differing(expected: Image, actual: Image) -> list[str]:
    """The columns of both images that have different values."""
    return [name for name, value in part(expected, actual).items() if actual[name] != value]


def number(value: object) -> Decimal:
    """A stored value as a number; NaN if it is none."""
    return EXACT.create_decimal(str(value))


def plus(value: JsonValue, amount: Decimal) -> JsonValue:
    """A stored number plus an amount. In decimal arithmetic, so that subtracting the amount restores a float too."""
    total = EXACT.add(number(value), amount)
    if isinstance(value, str):
        return f"{total:f}"
    return int(total) if isinstance(value, int) and total == total.to_integral_value() else float(total)


def encoded(value: object) -> JsonValue:
    """A value from the driver, for an image."""
    plain = _plain(value)
    return {"hex": plain.hex()} if isinstance(plain, bytes) else plain


def bound(image: Image) -> dict[str, BindParameter[object]]:
    """An image's values, for a statement."""
    return {
        name: literal(bytes.fromhex(str(value["hex"])) if isinstance(value, dict) else value, AsStored())
        for name, value in image.items()
    }


def _plain(value: object) -> int | float | str | bytes | None:
    """A value that every driver accepts; dates and decimals as text."""
    if value is None or isinstance(value, int | float | str | bytes):
        return value
    if isinstance(value, timedelta):
        # MySQL returns a time of day as an interval.
        seconds = value // timedelta(seconds=1)
        return f"{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}.{value.microseconds:06}"
    return str(value)
