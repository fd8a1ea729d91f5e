"""Rejection of input that is not UTF-8: arguments, environment variables, ``.env`` and standard input."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from countermand.cli.terminal.console import USAGE, CommandError

_UNDECODED = re.compile(r"[\udc80-\udcff]")
"""How Python represents bytes that it could not decode (PEP 383)."""


def check_arguments(arguments: Sequence[str]) -> None:
    """Reject an argument that is not UTF-8.

    Raises:
        CommandError: The message names the option, or the argument's number.
    """
    option = ""
    for number, argument in enumerate(arguments, start=1):
        named, sign, value = argument.partition("=") if argument.startswith("--") else ("", "", argument)
        check_text(named, f"argument {number}")
        check_text(value, named or option or f"argument {number}")
        option = (named or argument if argument.startswith("-") else "") if not sign else ""


def check_environment(environment: Mapping[str, str]) -> None:
    """Reject a ``COUNTERMAND_*`` variable or a ``.env`` file that is not UTF-8.

    Raises:
        CommandError: The message names the variable or the file.
    """
    with suppress(OSError):
        check_text(Path(".env").read_text("utf-8", "surrogateescape"), ".env")
    for name, value in environment.items():
        if name.startswith("COUNTERMAND_"):
            check_text(value, name)


def check_text(text: str, source: str) -> None:
    """Reject text that contains bytes that are not UTF-8.

    Raises:
        CommandError: The message names ``source`` and the byte.
    """
    match = _UNDECODED.search(text)
    if match is not None:
        byte = ord(match[0]) - 0xDC00
        raise CommandError(
            f"{source}: not UTF-8 (byte 0x{byte:02x} after {match.start()} characters): convert it to UTF-8", USAGE
        )
