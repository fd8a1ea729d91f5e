"""Strict parsing of a JSONL line: one flat object, no duplicate fields, and no characters that databases reject."""

import json
import math
import re
from collections.abc import Iterable
from typing import NoReturn, cast

Record = dict[str, object]

_INVALID = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff\ufeff\ufffe\uffff]")
"""Control characters except tab and line ends, line separators, lone surrogates, and byte order marks."""

_MAX_DIGITS = 18
"""The most digits of an integer, with its sign; all valid values are much smaller."""


class InvalidJsonLine(ValueError):
    """The line is not a valid JSON object; the message says why, and how to fix it."""


def parse_object(line: str) -> Record:
    """Parse a line.

    Raises:
        InvalidJsonLine: The line is not one flat JSON object.
    """
    if line.startswith("\ufeff"):
        raise InvalidJsonLine("there is a byte order mark within the file, as after joining files: remove it")
    try:
        value = cast(
            "object",
            json.loads(
                line,
                object_pairs_hook=_unique_fields,
                parse_constant=_reject_constant,
                parse_float=_parse_float,
                parse_int=_parse_int,
            ),
        )
    except json.JSONDecodeError as error:
        where = f"not JSON: {error.msg}, at character {error.colno}"
        hint = ": a line holds one object and nothing else" if error.msg == "Extra data" else ""
        raise InvalidJsonLine(where + hint) from error
    except RecursionError as error:
        raise InvalidJsonLine("nested too deeply: a line is one flat object") from error
    if not isinstance(value, dict):
        raise InvalidJsonLine("not a JSON object like {...}")
    return cast("Record", value)


def find_invalid_character(text: str) -> str | None:
    """The first invalid character of a text, and how to fix it; None if all are valid."""
    match = _INVALID.search(text)
    if match is None:
        return None
    return f"the character U+{ord(match[0]):04X} at position {match.start() + 1} is not allowed: remove it"


def _unique_fields(pairs: Iterable[tuple[str, object]]) -> Record:
    record: Record = {}
    for key, value in pairs:
        if key in record:
            raise InvalidJsonLine(f"{key[:80]!r} appears twice: give it once")
        record[key] = value
    return record


def _reject_constant(constant: str) -> NoReturn:
    raise InvalidJsonLine(f"not JSON: {constant} is not a number")


def _parse_float(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        raise InvalidJsonLine(f"{digits[:40]} is too large")
    return number


def _parse_int(digits: str) -> int:
    if len(digits) > _MAX_DIGITS:
        raise InvalidJsonLine(f"a number of {len(digits):,} digits is too large")
    return int(digits)
