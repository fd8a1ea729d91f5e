"""Escapes untrusted text for a CSV cell, to prevent formula injection."""

import re

_BEFORE_FORMULA = re.compile(
    r'(?:^|[,;|"\t\r\n])[^\S\t\r\n]*+'
    r"(?=[=+\-@\uff1d\uff0b\uff0d\uff20])"  # Spreadsheets also accept the full-width characters.
)


def without_formulas(text: str) -> str:
    """Put an apostrophe before whatever a spreadsheet could run as a formula.

    A spreadsheet may split rows at another separator than ours, and then does not see our quotes. So a cell may begin
    after any separator in the text.
    """
    text = _BEFORE_FORMULA.sub(r"\g<0>'", text)
    # A spreadsheet may also take a cell that begins with a tab or a carriage return for a formula.
    return f"'{text}" if text.startswith(("\t", "\r")) else text
