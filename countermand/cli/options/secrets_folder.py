"""Secrets from files, as Docker and Kubernetes mount them: each file in a folder is an environment variable."""

import re
from collections.abc import MutableMapping
from pathlib import Path

from countermand.cli.terminal.console import USAGE, CommandError

SECRETS_FOLDER = "COUNTERMAND_SECRETS_FOLDER"

_VARIABLE = re.compile(r"[A-Z][A-Z0-9_]*")


def load_secrets(environment: MutableMapping[str, str]) -> None:
    """Set a variable from each file in the folder that is named like one, unless the variable is already set.

    Raises:
        CommandError: The folder or a file in it can't be read.
    """
    folder = environment.get(SECRETS_FOLDER)
    if not folder:
        return
    try:
        for file in Path(folder).iterdir():
            if _VARIABLE.fullmatch(file.name) and not environment.get(file.name):
                environment[file.name] = file.read_text("utf-8", "surrogateescape").strip()
    except OSError as error:
        raise CommandError(f"{SECRETS_FOLDER}: can't read {error.filename}: {error.strerror}", USAGE) from error
