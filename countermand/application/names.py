"""The name of an application, and the ids that its code passes in."""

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
    """Name an application after its file, whether that is run or imported. A notebook passes its folder."""
    path = Path(file).resolve()
    return f"{path.stem}-{hashlib.sha256(bytes(path)).hexdigest()[:8]}"
