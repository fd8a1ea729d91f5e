"""Derives an application's default name, and validates the ids that its code passes in."""

import hashlib
import re
from pathlib import Path

from countermand.saga.model.types import ID_PATTERN


def checked_id(argument: str, value: str) -> str:
    """Return the value if it is a valid id; otherwise raise a ``ValueError`` that names the argument."""
    if not re.fullmatch(ID_PATTERN, value):
        raise ValueError(f"{argument} is {value!r}: use up to 64 letters, digits, '.', '_' and '-'")
    return value


def name_after(file: str) -> str:
    """Return an application's default name: the stem of its file (a notebook's folder) and a hash of the path."""
    path = Path(file).resolve()
    return f"{path.stem}-{hashlib.sha256(bytes(path)).hexdigest()[:8]}"
