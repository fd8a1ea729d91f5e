"""How to install optional dependencies, whether Countermand came from a clone or from a wheel."""

import re
import shlex
import sys
from importlib.metadata import requires


def install_command(extra: str) -> str:
    """The command that installs an extra's packages into this environment.

    It names the packages, not ``countermand[extra]``, which pip might look for on an index.
    """
    marker = re.compile(rf"""extra == ['"]{extra}['"]""")
    packages = [line.partition(";")[0].strip() for line in requires("countermand") or () if marker.search(line)]
    return shlex.join([sys.executable, "-m", "pip", "install", *packages])
