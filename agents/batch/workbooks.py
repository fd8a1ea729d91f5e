"""Reads the cells of an XLSX workbook as the text that a spreadsheet shows."""

import io
import re
import warnings
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any
from zipfile import ZipFile

from openpyxl import load_workbook
from openpyxl.styles.numbers import FORMAT_DATE_XLSX14, FORMAT_DATE_XLSX22
from xlfmt import format_value

from countermand.agents.batch.lines import BatchInvalid

MAX_UNPACKED_BYTES = 128_000_000

_DIGITS = 15
"""A spreadsheet keeps this many digits of a number, and replaces the others with zeros."""

_LOCAL_FORMATS = {FORMAT_DATE_XLSX14: "yyyy-mm-dd", FORMAT_DATE_XLSX22: "yyyy-mm-dd hh:mm"}
"""Each country shows these two in its own order of day and month, which the file does not record."""

_DOT_IN_DATE = re.compile(r"(?<=[dmyh])\.", re.IGNORECASE)


def is_workbook(content: bytes) -> bool:
    """Whether a file is a ZIP archive like XLSX, or a compound file like XLS, whatever its name."""
    return content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0"))


def visible_sheets(content: bytes) -> list[tuple[str, Iterator[list[str]]]]:
    """Each sheet's title, and its rows. This, and reading the rows, may raise ``BatchInvalid``."""
    with _reading():
        size = sum(part.file_size for part in ZipFile(io.BytesIO(content)).infolist())
    if size > MAX_UNPACKED_BYTES:
        raise BatchInvalid(f"it unpacks to {size:,} bytes, but the limit is {MAX_UNPACKED_BYTES:,}: split it")
    with _reading():
        # openpyxl gives either the values or the formulas. Only both show that a formula was never calculated.
        load = partial(load_workbook, read_only=True, keep_links=False)
        values, formulas = load(io.BytesIO(content), data_only=True), load(io.BytesIO(content))
        return [(each.title, _rows(each, formulas[each.title])) for each in values if each.sheet_state == "visible"]


@contextmanager
def _reading() -> Generator[None]:
    try:
        # openpyxl warns of what it would drop if it saved the workbook, and has no error of its own for a damaged one.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            yield
    except Exception as error:
        advice = "save it as XLSX or CSV, without a password"
        raise BatchInvalid(f"it can't be read as an Excel workbook ({str(error)[:80]}): {advice}") from error


def _rows(values: Any, formulas: Any) -> Iterator[list[str]]:  # noqa: ANN401 - openpyxl's read-only classes are untyped
    # Some programs state too small a size, which would cut the table off.
    values.reset_dimensions()
    formulas.reset_dimensions()
    rows = zip(values.iter_rows(), formulas.iter_rows(values_only=True), strict=True)
    while True:
        with _reading():
            if (row := next(rows, None)) is None:
                return
            cells = [*map(_text_of, *row)]
        yield cells


def _text_of(cell: Any, formula: object) -> str:  # noqa: ANN401 - as above
    if cell.value is not None:
        return _shown(cell.value, cell.number_format)
    # The result of a formula has a type, also if it is an empty text.
    return str(getattr(formula, "text", formula)) if formula and cell.data_type == "n" else ""


@lru_cache(maxsize=4096, typed=True)
def _shown(value: str | float | datetime | time | timedelta, number_format: str) -> str:
    if isinstance(value, timedelta):
        value /= timedelta(days=1)
    if isinstance(value, str):
        return value
    if isinstance(value, bool) or not isinstance(value, int | float):
        # xlfmt would drop the dots of dd.mm.yyyy.
        return format_value(value, _DOT_IN_DATE.sub(r"\\.", _LOCAL_FORMATS.get(number_format, number_format)))
    if abs(value) >= 10**_DIGITS:
        return f"{value:E}"
    if number_format in {"General", "@"}:
        # A narrow column would show fewer digits.
        return f"{Decimal(f'{value:.{_DIGITS}g}'):f}"
    shown = format_value(value, number_format).strip()
    # Some formats show a negative amount only by its colour.
    return f"-{shown}" if value < 0 and not {"-", "("} & {*shown} else shown
