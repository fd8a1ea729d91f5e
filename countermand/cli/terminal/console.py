"""Exit codes, errors and output that all commands share.

Much of what a command prints comes from models and providers. An escape sequence in such text could clear the screen,
or overwrite the amount in a request for approval. So the consoles here print control characters as visible escapes.
"""

import asyncio
import json
import re
import sys
from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, override

from cyclopts import Parameter
from rich.cells import cell_len
from rich.console import Console
from rich.segment import Segment

from countermand.cli.terminal.interruption import read_answer

if TYPE_CHECKING:  # keeps --help fast
    from collections.abc import Iterable, Mapping, Sequence

    from pydantic import BaseModel, JsonValue
    from rich.console import ConsoleOptions, RenderableType
    from rich.table import Column, Table
    from rich.text import Text

    from countermand.agents.chat.turn_outcome import TurnOutcome
    from countermand.saga.model.reports import SagaState

type JsonOutput = JsonValue | BaseModel | Sequence[JsonOutput] | Mapping[str, JsonOutput]

Json = Annotated[bool, Parameter(name="--json", help="Print JSON.")]

COMMITTED = 0
"""Also the exit code of a command that runs no saga, and has succeeded."""

ERROR = 1
USAGE = 2
COMPENSATED = 3
NEEDS_ATTENTION = 4
NO_EFFECT = 5
COMPENSATING = 6
OPEN = 7
PARTLY_COMPENSATED = 8
KEPT = 9
BROKEN_PIPE = 141

EXIT_CODES = (
    "Exit codes: 0 committed or done, 1 error, 2 usage, 3 compensated, 4 needs attention, 5 no effect, 6 still "
    "rolling back, 7 still open, 8 partly compensated, 9 failed and kept, 128 + N stopped by signal N."
)

_CODES = {
    "committed": COMMITTED,
    "kept": KEPT,
    "no_effect": NO_EFFECT,
    "undeclared": NO_EFFECT,
    "compensating": COMPENSATING,
    "compensated": COMPENSATED,
    "revoked": COMPENSATED,
    "partly_compensated": PARTLY_COMPENSATED,
    "needs_attention": NEEDS_ATTENTION,
}

_BEST_TO_WORST = (
    COMMITTED,
    NO_EFFECT,
    OPEN,
    USAGE,
    COMPENSATED,
    PARTLY_COMPENSATED,
    KEPT,
    COMPENSATING,
    NEEDS_ATTENTION,
    ERROR,
)

_CONTROL_CHARACTERS = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f"  # C0 except newline and tab, DEL, C1: escape sequences start with these
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # bidirectional controls reorder the text around them
    r"\u2028\u2029"  # line and paragraph separators
    r"\ud800-\udfff]"  # lone surrogates can't be encoded
)

_TIME_OR_WORD = re.compile(r"\d{4}-\d\d-\d\d \d\d:\S+(?: UTC)?|\S+")

MAX_LINE = 800
"""The maximum length of a one-line message in characters."""

HINT_AFTER = 5.0
"""Seconds for which a command waits before it says what it may be waiting for."""


class CommandError(Exception):
    """A command failed. ``message`` is one line that says how to fix it; ``code`` is the exit code."""

    def __init__(self, message: str, code: int = ERROR) -> None:
        super().__init__(message)
        self.code = code


@contextmanager
def as_usage_error(kind: type[Exception], source: str = "") -> Generator[None]:
    """Report an error of this kind as a mistake in the command. ``source`` says where that is, such as an option."""
    try:
        yield
    except kind as error:
        raise CommandError(f"{source}: {error}" if source else str(error), USAGE) from None


def exit_code_of(state: SagaState | TurnOutcome) -> int:
    """The exit code for a saga's state or a turn's outcome; an open saga needs attention."""
    return _CODES.get(state, NEEDS_ATTENTION)


def worst(codes: list[int]) -> int:
    """Return the worst of several exit codes, for a command that has run several sagas."""
    return max(codes, key=_BEST_TO_WORST.index, default=COMMITTED)


def print_json(value: JsonOutput) -> None:
    """Print a value as one line of JSON on standard output, with control characters as JSON escapes."""
    document = json.dumps(value, ensure_ascii=False, default=lambda model: model.model_dump(mode="json"))
    sys.stdout.write(in_json(document) + "\n")
    sys.stdout.flush()


def print_result(value: JsonOutput, for_people: str | Table, *, as_json: bool) -> None:
    """Print a result on standard output, in the form that ``--json`` has chosen."""
    if as_json:
        print_json(value)
    else:
        stdout().print(for_people, soft_wrap=True)


def print_progress(line: str) -> None:
    """Show progress on a terminal; print nothing in a pipe."""
    console = stderr()
    if console.is_terminal:
        console.print(line, style="dim")


class PlainConsole(Console):
    """Prints untrusted text literally: without markup and emoji codes, and with control characters as escapes."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401 - rich's own options
        super().__init__(highlight=False, markup=False, emoji=False, **options)

    @override
    def render_str(self, text: str, **options: Any) -> Text:
        # Escape before tables are laid out, so that column widths include the escapes.
        return super().render_str(visible(text), **options)

    @override
    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        # Rich's ``Text`` objects don't pass through ``render_str``, so escape them here.
        for segment in super().render(renderable, options):
            # A control segment is rich's own, and moves the cursor for a live display.
            yield segment if segment.control else Segment(visible(segment.text), segment.style)

    @override
    def print(self, *objects: Any, **options: Any) -> None:
        from rich.table import Table  # noqa: PLC0415 - keeps --help fast

        match objects:
            case [Table() as table]:
                self._print_table(table)
            case _:
                super().print(*objects, **options)

    def _print_table(self, table: Table) -> None:
        """Print a table without splitting a word, an id or a time: a split one can't be copied or searched for."""
        # Each column has a space on both sides and a line on its left, and the last one has a line on its right.
        frame = 3 * len(table.columns) + 1
        if self.is_terminal:
            widths = _widths_within(self.width - frame, table.columns)
        else:
            widths = [_full_width(column) for column in table.columns]
        if widths is None:
            self._print_rows_as_lists(table)
            return

        for column, width in zip(table.columns, widths, strict=True):
            column.width = width
            # Rich's default would truncate a cell that is wider than measured, as one with a tab is.
            column.overflow = "fold"
        table.width = sum(widths) + frame
        super().print(table, crop=False)

    def _print_rows_as_lists(self, table: Table) -> None:
        """Print a line for each cell, for a terminal that is too narrow for the table."""
        for row in zip(*(column.cells for column in table.columns), strict=True):
            for column, cell in zip(table.columns, row, strict=True):
                # A line break in a cell could pose as another cell.
                text = " ".join(str(cell).split())
                if text:
                    super().print(f"{column.header}: {text}", soft_wrap=True)
            super().print()


def _widths_within(room: int, columns: list[Column]) -> list[int] | None:
    """Share the room among columns, which may wrap only between words. Return None if it is too small for that."""
    widths = [_longest_word(column) for column in columns]
    if sum(widths) > room:
        return None

    full_widths = [_full_width(column) for column in columns]
    # The narrow columns come first, so that only long texts are wrapped.
    for index in sorted(range(len(columns)), key=full_widths.__getitem__):
        spare = room - sum(widths)
        widths[index] = min(full_widths[index], widths[index] + spare)
    return widths


def _text_of(column: Column) -> str:
    return visible("\n".join(str(cell) for cell in (column.header, *column.cells)))


def _full_width(column: Column) -> int:
    return max(map(cell_len, _text_of(column).splitlines()), default=0)


def _longest_word(column: Column) -> int:
    return max(map(cell_len, _TIME_OR_WORD.findall(_text_of(column))), default=0)


def stdout() -> Console:
    """The console for results."""
    return PlainConsole()


def stderr() -> Console:
    """The console for progress and errors."""
    return PlainConsole(stderr=True)


def remarks(*, as_json: bool) -> Console:
    """The console for what only a person reads. It is standard error, and with ``--json`` it shows nothing."""
    # A live display would capture standard output, unless its console is no terminal.
    return PlainConsole(quiet=True, force_terminal=False) if as_json else stderr()


# Escaping of untrusted text, so that it can't control a terminal, a browser, a spreadsheet or a log.
#
# Such text comes from models, providers, batches and other processes. ``PlainConsole`` escapes all that it prints.


def visible(text: str) -> str:
    r"""The text with control characters as escapes (``\x1b``, ``\u202e``), except newlines and tabs."""
    return _CONTROL_CHARACTERS.sub(_escape, text.replace("\r\n", "\n"))


def one_line(text: str) -> str:
    """The escaped text in one line of at most ``MAX_LINE`` characters."""
    line = visible(" ".join(text.split()))
    return line if len(line) <= MAX_LINE else f"{line[: MAX_LINE - 2]} …"


def in_json(document: str) -> str:
    """JSON text with the control characters that JSON allows in strings replaced by JSON escapes."""
    return _CONTROL_CHARACTERS.sub(lambda match: f"\\u{ord(match[0]):04x}", document)


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return f"\\x{code:02x}" if code <= 0xFF else f"\\u{code:04x}"  # noqa: PLR2004 - two hexadecimal digits


# Hints for a command that waits, most likely because no worker is running.


async def with_hint[ResultT](console: Console, hint: str, work: Awaitable[ResultT]) -> ResultT:
    """Await the work; show the hint if it takes long."""
    show_hint = partial(console.print, hint, style="yellow", soft_wrap=True)
    timer = asyncio.get_running_loop().call_later(HINT_AFTER, show_hint)
    try:
        return await work
    finally:
        timer.cancel()


# Questions to the user.


def confirm(console: Console, question: str) -> bool:
    """Ask a question, and read the answer from standard input. Anything but yes means no."""
    console.print(f"{question} [y/N] ", end="", soft_wrap=True)
    return read_answer().lower() in {"y", "yes"}
