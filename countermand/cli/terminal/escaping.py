"""Escaping of untrusted text, so that it can't control a terminal, a browser, a spreadsheet or a log.

Such text comes from models, providers, batches and other processes. The consoles in ``console`` escape
everything that they print.
"""

import re

_ACTIVE = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f"  # C0 except newline and tab, DEL, C1: escape sequences start with these
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # bidirectional controls reorder the text around them
    r"\u2028\u2029"  # line and paragraph separators
    r"\ud800-\udfff]"  # lone surrogates can't be encoded
)

_FORMULA = ("=", "+", "-", "@", "\t", "\r", "＝", "＋", "－", "＠")  # noqa: RUF001 - spreadsheets also accept full-width characters

MAX_LINE = 800
"""The maximum length of a one-line message in characters."""


def visible(text: str) -> str:
    r"""The text with control characters as escapes (``\x1b``, ``\u202e``), except newlines and tabs."""
    return _ACTIVE.sub(_escape, text.replace("\r\n", "\n"))


def one_line(text: str) -> str:
    """The escaped text in one line of at most ``MAX_LINE`` characters."""
    line = visible(" ".join(text.split()))
    return line if len(line) <= MAX_LINE else f"{line[: MAX_LINE - 2]} …"


def in_json(document: str) -> str:
    """JSON text with the control characters that JSON allows in strings replaced by JSON escapes."""
    return _ACTIVE.sub(lambda match: f"\\u{ord(match[0]):04x}", document)


def csv_cell(text: str) -> str:
    """The text as a CSV cell. An apostrophe in front prevents spreadsheets from evaluating a formula."""
    return f"'{visible(text)}" if text.startswith(_FORMULA) else visible(text)


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return f"\\x{code:02x}" if code <= 0xFF else f"\\u{code:04x}"  # noqa: PLR2004 - two hexadecimal digits
