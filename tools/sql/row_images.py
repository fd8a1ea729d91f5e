"""Row images: the exact contents of a row before and after a change.

An undo has to write back exactly what was there, also in a column whose type SQLAlchemy does not know. So an image has
the values as the driver returns them, without SQLAlchemy's conversions, and in a form that the journal stores as JSON::

    before = {"id": 17, "price": "9.90", "logo": {"hex": "89504e"}}
    after = {"id": 17, "price": "7.50", "logo": {"hex": "89504e"}}
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from decimal import MAX_PREC, Context, Decimal
from typing import Any

from pydantic import ConfigDict, JsonValue
from sqlalchemy import BindParameter, ColumnElement, FromClause, and_, literal, type_coerce
from sqlalchemy.types import UserDefinedType
from typing_extensions import override

from countermand.saga.model.types import FrozenModel

RowImage = dict[str, JsonValue]
"""Stored values by column."""

_EXACT = Context(prec=MAX_PREC, traps=[])
"""Adds and subtracts without rounding. Text that is not a number becomes NaN, and raises no error."""


class RowChange(FrozenModel):
    """One write to one row.

    Attributes:
        table: The table's name, with its schema if it needs one.
        key: The primary key.
        before: The whole row; None for an insert.
        after: The whole row; None for a delete.
        written: The columns that were set or that changed.
        kinds: The kind of value that each written column held, such as ``int``.
        counted: Whether the written columns are counters, to which the call added amounts. The undo subtracts the
            amounts, whatever others have added since.
        cascaded: The changes that ``ON UPDATE CASCADE`` made, and reverses with the undo.
    """

    model_config = ConfigDict(ser_json_inf_nan="constants")

    table: str
    key: RowImage
    before: RowImage | None
    after: RowImage | None
    written: tuple[str, ...]
    kinds: dict[str, str]
    counted: bool = False
    cascaded: tuple["RowChange", ...] = ()

    @property
    def name(self) -> str:
        """The row in a message: ``orders 17``."""
        return row_name(self.table, self.key.values())

    @property
    def old_values(self) -> RowImage:
        """The row before the change; empty for an insert."""
        return self.before or {}

    @property
    def new_values(self) -> RowImage:
        """The row after the change; empty for a delete."""
        return self.after or {}

    @property
    def amounts(self) -> dict[str, Decimal]:
        """The amount that was added to each counter; empty for any other kind of change."""
        if not (self.counted and self.before and self.after):
            return {}
        return {
            name: _EXACT.subtract(as_number(self.after[name]), as_number(self.before[name])) for name in self.written
        }

    def affects(self, columns: Sequence[str]) -> bool:
        """Whether a value of these columns appears, changes or disappears."""
        return only_columns(self.old_values, columns) != only_columns(self.new_values, columns)

    def inverse(self) -> "RowChange":
        """The change that the undo makes."""
        return self.model_copy(update={"before": self.after, "after": self.before})


class RawColumnType(UserDefinedType[object]):
    """A column type that turns off SQLAlchemy's conversions, so that a value is read as the driver returns it."""

    cache_ok = True

    @override
    def bind_processor(self, dialect: object) -> Any:
        return _to_primitive


def row_name(table: str, key: Iterable[object]) -> str:
    """Name a row by its table and key, for messages."""
    return f"{table} {', '.join(map(str, key))}"


def only_columns(image: RowImage, columns: Iterable[str]) -> RowImage:
    """Return an image restricted to ``columns``. After a migration the image may lack some, which are skipped."""
    return {name: image[name] for name in columns if name in image}


def differing_columns(expected: RowImage, actual: RowImage) -> list[str]:
    """Return the columns that both images have, but with different values."""
    return [name for name, value in expected.items() if name in actual and actual[name] != value]


def as_number(value: object) -> Decimal:
    """Convert a stored value to a number. The result is NaN for NULL, and for any other value that is not a number."""
    return _EXACT.create_decimal(str(value))


def plus(value: JsonValue, amount: Decimal) -> JsonValue:
    """Add an amount to a stored number, and return the sum in the number's form: text, integer or float.

    The arithmetic is decimal, so that an undo restores a float too. In binary, 0.1 + 0.2 - 0.2 is not 0.1.
    """
    total = _EXACT.add(as_number(value), amount)
    if isinstance(value, str):
        return f"{total:f}"
    if isinstance(value, int) and total == total.to_integral_value():
        return int(total)
    return float(total)


def to_image_value(value: object) -> JsonValue:
    """Convert a value from the driver to the JSON form that an image stores."""
    primitive = _to_primitive(value)
    if isinstance(primitive, bytes):
        return {"hex": primitive.hex()}
    return primitive


def as_parameters(image: RowImage) -> dict[str, BindParameter[object]]:
    """Convert an image's values to bind parameters, with which a statement writes them back unchanged."""
    return {name: literal(_from_image_value(value), RawColumnType()) for name, value in image.items()}


def matches(table: FromClause, image: RowImage) -> ColumnElement[bool]:
    """Build the ``WHERE`` condition for the rows that have the values of an image, usually of a primary key."""
    parameters = as_parameters(image)
    return and_(*(type_coerce(table.c[name], RawColumnType()) == value for name, value in parameters.items()))


def _from_image_value(value: JsonValue) -> object:
    """Reverse ``to_image_value``. The only dict in an image is the form of bytes."""
    if isinstance(value, dict):
        return bytes.fromhex(str(value["hex"]))
    return value


def _to_primitive(value: object) -> int | float | str | bytes | None:
    """Convert a value to a type that every driver accepts; dates and decimals become text."""
    if value is None or isinstance(value, int | float | str | bytes):
        return value
    if isinstance(value, timedelta):
        # MySQL returns a time of day as an interval, and takes it back as "hours:minutes:seconds".
        seconds = value // timedelta(seconds=1)
        return f"{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}.{value.microseconds:06}"
    return str(value)
