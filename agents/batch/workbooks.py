"""Reads the cells of an XLSX workbook as the text that a spreadsheet shows."""

import io
import re
import warnings
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, NamedTuple
from zipfile import ZipFile

from openpyxl import load_workbook
from openpyxl.styles.numbers import FORMAT_DATE_XLSX14, FORMAT_DATE_XLSX22
from xlfmt import format_value  # pyright: ignore[reportUnknownVariableType]

from countermand.agents.batch.lines import BatchInvalid

MAX_UNPACKED_BYTES = 128_000_000

_DIGITS = 15
"""A spreadsheet keeps this many digits of a number, and replaces the others with zeros."""

_LOCAL_FORMATS = {FORMAT_DATE_XLSX14: "yyyy-mm-dd", FORMAT_DATE_XLSX22: "yyyy-mm-dd hh:mm"}
"""Each country shows these two in its own order of day and month, which the file does not record."""

_DOT_IN_DATE = re.compile(r"(?<=[dmyh])\.", re.IGNORECASE)


_SUM_OF_ROWS = re.compile(r"=(?:SUBTOTAL\(|SUM\([A-Z]+(\d+):[A-Z]+(?!\1\b)\d+)")
"""Matches a spreadsheet's own sums below a column. A row's own cells, and a running total with ``$``, are values."""

_ROW = re.compile(rb"<(?:\w+:)?row\b([^>]*)>")
_ROW_NUMBER = re.compile(rb"""\br=["'](\d+)""")
_HIDDEN = re.compile(rb"""\bhidden=["'](?:1|true)""")


class WorkbookRow(NamedTuple):
    """A row's cells, and why it may not be meant to run; empty if nothing suggests that."""

    cells: list[str]
    doubt: str


def is_workbook(content: bytes) -> bool:
    """Whether a file is a ZIP archive like XLSX, or a compound file like XLS, whatever its name."""
    return content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0"))


def visible_sheets(content: bytes) -> dict[str, Iterator[WorkbookRow]]:
    """The rows of each sheet, by its title. This, and reading them, may raise ``BatchInvalid``."""
    with _as_invalid():
        size = sum(part.file_size for part in ZipFile(io.BytesIO(content)).infolist())
    if size > MAX_UNPACKED_BYTES:
        raise BatchInvalid(f"it unpacks to {size:,} bytes, but the limit is {MAX_UNPACKED_BYTES:,}: split it")
    # openpyxl warns of what it would drop if it saved the workbook.
    warnings.filterwarnings("ignore", module=r"openpyxl\.(worksheet\._reader|reader|styles\.stylesheet)")
    with _as_invalid():
        # It gives either the formulas or their results. Only both show that a formula was never calculated.
        formulas = load_workbook(io.BytesIO(content), read_only=True, keep_links=False)
        values = load_workbook(io.BytesIO(content), read_only=True, keep_links=False, data_only=True)
        return {each.title: _rows(each, values[each.title]) for each in formulas if each.sheet_state == "visible"}


@contextmanager
def _as_invalid() -> Generator[None]:
    try:
        yield
    except Exception as error:
        # openpyxl has no error of its own for a damaged file.
        advice = "save it as XLSX or CSV, without a password"
        raise BatchInvalid(f"it can't be read as an Excel workbook ({str(error)[:80]}): {advice}") from error


def _rows(formulas: Any, values: Any) -> Iterator[WorkbookRow]:  # noqa: ANN401 - openpyxl's read-only classes are untyped
    # Some programs state too small a size, which would cut the table off.
    formulas.reset_dimensions()
    values.reset_dimensions()
    calculated = enumerate(values.iter_rows())
    with _as_invalid():
        hidden = _hidden_rows(formulas)
        for number, row in enumerate(formulas.iter_rows()):
            # A sheet without formulas is parsed only once.
            written = [str(cell.value) for cell in row if cell.data_type == "f"]
            results = next(cells for at, cells in calculated if at == number) if written else row
            doubt = ""
            if number + 1 in hidden:
                doubt = "this row is hidden, or filtered out: show it if it is meant to run, or else delete it"
            elif any(map(_SUM_OF_ROWS.match, written)):
                doubt = "this row adds up other rows, so it may be no request: remove it, or paste its values"
            yield WorkbookRow([*map(_text_of, row, results, strict=False)], doubt)


def _hidden_rows(sheet: Any) -> set[int]:  # noqa: ANN401 - as above
    """The numbers of a sheet's hidden rows. A read-only sheet drops that attribute, so this reads its XML."""
    hidden: set[int] = set()
    number = 0
    with sheet._get_source() as source:  # noqa: SLF001
        for attributes in _ROW.findall(source.read()):
            given = _ROW_NUMBER.search(attributes)
            number = int(given[1]) if given else number + 1
            if _HIDDEN.search(attributes):
                hidden.add(number)
    return hidden


def _text_of(cell: Any, result: Any) -> str:  # noqa: ANN401 - as above
    if result.value is not None:
        return _shown(result.value, result.number_format)
    # The result of a formula has a type, also if it is an empty text. An array formula is an object.
    return str(getattr(cell.value, "text", cell.value)) if cell.value and result.data_type == "n" else ""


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
    return f"-{shown}" if shown and value < 0 and not {"-", "("} & {*shown} else shown
