"""The name of an application, and the ids that its code passes in."""

import hashlib
import re
from pathlib import Path
from types import FrameType

from countermand.saga.model.types import ID_PATTERN


def checked_id(argument: str, value: str) -> str:
    """Return the value if it is a valid id; otherwise raise a ``ValueError`` that names the argument."""
    if not re.fullmatch(ID_PATTERN, value):
        raise ValueError(f"{argument} is {value!r}: use up to 64 letters, digits, '.', '_' and '-'")
    return value


def default_name(constructor: FrameType | None) -> str:
    """Name an application after the file that called its constructor, whether run or imported.

    A notebook has no file, so its folder is used.
    """
    caller = constructor.f_back if constructor else None
    path = Path((caller.f_globals if caller else {}).get("__file__", ".")).resolve()
    return f"{path.stem}-{hashlib.sha256(bytes(path)).hexdigest()[:8]}"
