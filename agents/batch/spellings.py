"""Spells the cells of a file alike, whether or not a spreadsheet has saved it since.

Say a user opens ``orders.csv`` to correct one row. The spreadsheet then rewrites all the others too::

    00417,12.50,2027-01-05,true    becomes    417,12.5,1/5/2027,TRUE

These spellings only serve to recognize a row that has run. An agent gets each cell as it is written.
"""

import re
from collections.abc import Callable
from decimal import Decimal
from functools import partial

from countermand.agents.batch.sheets import Row, Sheet

_NUMBER = re.compile(r"[+-]?\d{1,28}([.,]\d{1,28})?")
_LOCAL_DATE = re.compile(r"^(\d\d?)[./-](\d\d?)[./-](\d{4}|\d\d)\b")
_TIME = re.compile(r"(^| )(\d\d?):(\d\d)(:\d\d)?$")


def plainly_spelled(sheet: Sheet) -> Sheet:
    """A sheet without what a spreadsheet drops: needless zeros, the seconds of a time, and the case of a boolean."""
    return _respelled(sheet, _plain)


def with_iso_dates(sheet: Sheet) -> list[Sheet]:
    """Both readings of a sheet's dates: with the day first, and with the month first."""
    orders = ("{year}-{second}-{first}", "{year}-{first}-{second}")
    return [_respelled(sheet, partial(_with_date, order)) for order in orders]


def _plain(cell: str) -> str:
    if _NUMBER.fullmatch(cell):
        return f"{Decimal(cell.replace(',', '.')).normalize():f}"
    if cell.lower() in {"true", "false"}:
        return cell.lower()
    # The order of day and month stays, or the file of 1 February would pass for that of 2 January.
    cell = _with_date("{first}/{second}/{year}", cell)
    return _TIME.sub(lambda time: f"{time[1]}{time[2]:0>2}:{time[3]}", cell)


def _with_date(form: str, cell: str) -> str:
    def spelled(date: re.Match[str]) -> str:
        return form.format(first=date[1].zfill(2), second=date[2].zfill(2), year=f"20{date[3]}"[-4:])

    return _LOCAL_DATE.sub(spelled, cell)


def _respelled(sheet: Sheet, respell: Callable[[str], str]) -> Sheet:
    rows = [
        Row(row.number, [respell(cell.strip()) if isinstance(cell, str) else cell for cell in row.cells])
        for row in sheet.rows
    ]
    return Sheet(sheet.header, rows)
