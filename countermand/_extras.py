"""Optional dependencies: the error for a missing extra, and the command that installs it."""

import re
import shlex
import sys
from collections.abc import Generator
from contextlib import contextmanager
from importlib.metadata import requires
from importlib.util import find_spec

_CONFLICTS = {"mcp": ", which can't share an environment with langchain-mcp-adapters or Chainlit"}
"""Neither pip nor uv refuses an install that breaks a package which is already there."""


class ExtraMissing(ImportError):
    """A feature needs packages that are not installed. The message has the command that installs them."""

    def __init__(self, extra: str, feature: str) -> None:
        super().__init__(f"{feature} needs the extra {extra!r}{_CONFLICTS.get(extra, '')}: {install_command(extra)}")


@contextmanager
def needs_extra(extra: str, feature: str) -> Generator[None]:
    """Surround the imports of an extra's packages: one that is missing, or too old, raises ``ExtraMissing``."""
    try:
        yield
    except ImportError as error:
        # The command line's parser raises an error of its own from the original one.
        original = error.__cause__ if isinstance(error.__cause__, ImportError) else error
        if (original.name or "countermand").startswith("countermand"):
            raise
        raise ExtraMissing(extra, feature) from error


def install_command(extra: str) -> str:
    """The command that installs an extra's packages into this environment.

    It names the packages, not ``countermand[extra]``, which pip might look for on an index.
    """
    marker = re.compile(rf"""extra == ['"]{extra}['"]""")
    packages = [line.partition(";")[0].strip() for line in requires("countermand") or () if marker.search(line)]
    # The environments that uv creates have no pip.
    pip = (
        [sys.executable, "-m", "pip", "install"] if find_spec("pip") else ["uv", "pip", "install", "-p", sys.executable]
    )
    return shlex.join([*pip, *packages])
