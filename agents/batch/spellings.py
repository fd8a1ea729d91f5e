"""Spells the cells of a file alike, whether or not a spreadsheet has saved it since.

Say a user opens ``orders.csv`` to correct one row. The spreadsheet then rewrites all the others too::

    00417,12.50,2027-01-05,5 January 2027,true    becomes    417,12.5,1/5/2027,5-Jan-27,TRUE

These spellings only serve to recognize a row that another batch has run. Within a batch, the operator is asked instead.
"""

import re
from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache, partial

from countermand.agents.batch.sheets import Row, Sheet

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")

THOUSANDS_OR_THOUSANDTHS = re.compile(r"[+-]?[1-9]\d{0,2}([.,])\d{3}")

_NUMBER = re.compile(r"[+-]?\d{1,28}([.,]\d{1,28})?")
_BOOLEAN = re.compile(r"(?ai:true|false)")
_LOCAL_DATE = re.compile(r"^(\d\d?)[./-](\d\d?)[./-](\d{4}|\d\d)\b")
_WORDED_DATE = re.compile(
    rf"^(?ai:(?:(\d\d?)[ .-]{{1,2}})?({'|'.join(_MONTHS)})[a-z]{{0,6}}[ .-]{{1,2}}(?:(\d\d?),? )?(\d{{4}}|\d\d)\b)"
)
_TIME = re.compile(r"^(|(?s:.*) )(\d\d?):(\d\d)(:\d\d)?$")
_PADDED = re.compile(r"\s|(?s:.*+)(?<=\s)")

_MAY_CHANGE = re.compile(
    "|".join(each.pattern for each in (_NUMBER, _BOOLEAN, _LOCAL_DATE, _WORDED_DATE, _TIME, _PADDED))
)
"""Most cells fit none of the patterns, and one match shows that."""

_WORD = re.compile(r"\d+(?:[.,]\d+)?|\w+")


def without_grouping(sheet: Sheet, mark: str) -> Sheet:
    """A sheet in which a number such as 1,000 has lost its mark, if that is this one. Any other is a decimal mark."""

    def ungrouped(cell: str) -> str:
        number = THOUSANDS_OR_THOUSANDTHS.fullmatch(cell)
        return cell.replace(mark, "") if number and number[1] == mark else cell

    return _respelled(sheet, ungrouped)


def plainly_spelled(sheet: Sheet) -> Sheet:
    """A sheet without what a spreadsheet drops: needless zeros, seconds, a month's name, and the case of a boolean."""
    return _respelled(sheet, _plain)


def plain_words(text: str) -> tuple[str, ...]:
    """The words and numbers of a request that was made from cells, each in its plain spelling."""
    return tuple(map(_plain, _WORD.findall(text)))


def with_other_dates(sheet: Sheet) -> list[Sheet]:
    """The plain spellings of a sheet as it may have been before, with either the day or the month first."""
    return [_respelled(sheet, partial(_before_saving, is_day_first=is_day_first)) for is_day_first in (True, False)]


@lru_cache(maxsize=4096)
def _plain(cell: str) -> str:
    if _NUMBER.fullmatch(cell):
        return f"{Decimal(cell.replace(',', '.')).normalize():f}"
    if _BOOLEAN.fullmatch(cell):
        return cell.lower()
    # The order of day and month stays, or the file of 1 February would pass for that of 2 January.
    cell = _with_local_date("{first}/{second}/{year}", cell)
    cell = _with_worded_date("{year}-{month}-{day}", cell)
    return _TIME.sub(lambda time: f"{time[1]}{time[2]:0>2}:{time[3]}", cell)


def _before_saving(cell: str, *, is_day_first: bool) -> str:
    """A date in digits may have been an ISO date, and one with a month's name may have been in digits."""
    iso = "{year}-{second}-{first}" if is_day_first else "{year}-{first}-{second}"
    local = "{day}/{month}/{year}" if is_day_first else "{month}/{day}/{year}"
    return _plain(_with_worded_date(local, _with_local_date(iso, cell)))


def _with_local_date(form: str, cell: str) -> str:
    def spelled(date: re.Match[str]) -> str:
        return form.format(first=date[1].zfill(2), second=date[2].zfill(2), year=_year(date[3]))

    return _LOCAL_DATE.sub(spelled, cell)


def _with_worded_date(form: str, cell: str) -> str:
    def spelled(date: re.Match[str]) -> str:
        day = date[1] or date[3]
        month = f"{_MONTHS.index(date[2].lower()) + 1:02}"
        year = _year(date[4])
        return form.format(day=day.zfill(2), month=month, year=year) if day else f"{year}-{month}"

    return _WORDED_DATE.sub(spelled, cell)


def _year(digits: str) -> str:
    return f"20{digits}"[-4:]


def _respelled(sheet: Sheet, respell: Callable[[str], str]) -> Sheet:
    """A file is respelled many times. So each distinct cell is read once, and an unchanged sheet is not copied."""
    cells = {cell for row in sheet.rows for cell in row.cells if isinstance(cell, str) and _MAY_CHANGE.match(cell)}
    changed = {cell: new for cell in cells if (new := respell(cell.strip())) != cell}
    if not changed:
        return sheet
    rows = [
        Row(row.number, [changed.get(cell, cell) if isinstance(cell, str) else cell for cell in row.cells])
        for row in sheet.rows
    ]
    return Sheet(sheet.header, rows)
