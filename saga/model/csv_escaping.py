"""Escapes untrusted text for a CSV cell, to prevent formula injection."""

import re

_START_OF_CELL = r'(?:^|[,;|"\t\r\n])[^\S\t\r\n]*+'
# Spreadsheets also accept the full-width characters. The text's own apostrophes get one more, to be told from ours.
_FORMULA = r"(?='*+[=+\-@\uff1d\uff0b\uff0d\uff20])"

_BEFORE_FORMULA = re.compile(_START_OF_CELL + _FORMULA)
_OUR_APOSTROPHE = re.compile(f"({_START_OF_CELL})'{_FORMULA}")


def without_formulas(text: str) -> str:
    """Put an apostrophe before whatever a spreadsheet could run as a formula.

    A spreadsheet may split rows at another separator than ours, and then does not see our quotes. So a cell may begin
    after any separator in the text.
    """
    text = _BEFORE_FORMULA.sub(r"\g<0>'", text)
    # A spreadsheet may also take a cell that begins with a tab or a carriage return for a formula.
    return f"'{text}" if text.startswith(("\t", "\r")) else text


def with_formulas(text: str) -> str:
    """Reverse ``without_formulas``, for a text that begins with neither a tab nor a carriage return."""
    return _OUR_APOSTROPHE.sub(r"\1", text)
