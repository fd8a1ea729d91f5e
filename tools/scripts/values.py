"""Measures a script's values before they are converted.

The interpreter's memory limit counts a value once, however often it is referenced. As JSON or as text, every reference
is a copy: ``x = [x, x]`` in a loop needs almost no memory there, and any amount in the worker.
"""

from collections.abc import Collection, Iterable
from itertools import chain
from typing import cast

from pydantic_monty import MontyClassProxy, MontyClassTypeProxy, MontyNamedTuple

from countermand.saga.model.serialization import MAX_DEPTH

_MAX_BITS = 2_000
"""Python may refuse to write a longer integer (``sys.set_int_max_str_digits``)."""


class ValueTooLarge(Exception):
    """A script's value is too large, or nested too deeply. The message is for the model."""


class ByteBudget:
    """The bytes that some values may have together. ``subject`` names them in errors."""

    def __init__(self, subject: str, limit: int) -> None:
        self._subject = subject
        self._limit = limit
        self._spent = 0

    def spend(self, value: object, depth: int = 0) -> None:
        """Count a value by its approximate size as text. Raises ``ValueTooLarge`` as soon as the limit is exceeded."""
        parts = _parts_of(value)
        if parts is None:
            self._count(self._size_of(value) + len(","))
            return
        if depth == MAX_DEPTH:
            raise ValueTooLarge(f"{self._subject}: nested deeper than {MAX_DEPTH} levels: use a flatter value")

        self._count(len("[]"))
        for part in parts:
            self.spend(part, depth + 1)

    def _size_of(self, value: object) -> int:
        """The bytes that a value without parts has as text."""
        if isinstance(value, int) and value.bit_length() > _MAX_BITS:
            raise ValueTooLarge(f"{self._subject}: an integer has more than {_MAX_BITS:,} bits: use a smaller number")
        if isinstance(value, str | bytes) and len(value) > self._limit:
            # The value is too large in any case, so ``repr`` need not make a copy of it.
            return len(value)
        return len(repr(value).encode())

    def _count(self, size: int) -> None:
        self._spent += size
        if self._spent > self._limit:
            raise ValueTooLarge(f"{self._subject}: larger than {self._limit:,} bytes: use less data")


def _parts_of(value: object) -> Iterable[object] | None:
    """Return all that would appear in a container's text, names included; None for a value that is no container."""
    match value:
        case MontyClassProxy() | MontyClassTypeProxy():
            return value.name, value.attributes
        case MontyNamedTuple():
            return chain([value._type_name], value._fields, value)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        case dict():
            return chain.from_iterable(cast("dict[object, object]", value).items())
        case list() | tuple() | set() | frozenset():
            return cast("Collection[object]", value)
        case _:
            return None
