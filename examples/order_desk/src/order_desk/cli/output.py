"""The output of the commands. Texts of models and providers are escaped, so that they can't control a terminal."""

import json
from collections.abc import Iterable
from typing import Annotated

from cyclopts import CycloptsError, Parameter
from pydantic import JsonValue
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

Json = Annotated[bool, Parameter(name="--json", help="Print JSON.")]

_UNWRAPPED = 10_000
"""The width of a table in a pipe, where each row should be one line."""


def usage_error(message: str) -> CycloptsError:
    """An error that Countermand reports in one line, with the exit code 2."""
    return CycloptsError(msg=message)


def print_line(text: str) -> None:
    """Print one line."""
    print(_escaped(text), flush=True)


def print_json(value: JsonValue) -> None:
    """Print one JSON value on one line."""
    print(json.dumps(value), flush=True)


def print_table(title: str, headers: Iterable[str], rows: list[tuple[str, ...]]) -> None:
    """Print a table. Long ids are folded, since a truncated one can't be copied."""
    columns = (Column(header, overflow="fold") for header in headers)
    table = Table(*columns, title=f"{title} ({len(rows)})", title_justify="left")
    for row in rows:
        table.add_row(*(Text(_escaped(cell)) for cell in row))
    console = Console()
    if not console.is_terminal:
        console.width = _UNWRAPPED
    console.print(table)


def _escaped(text: str) -> str:
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
