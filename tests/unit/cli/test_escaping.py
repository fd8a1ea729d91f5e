"""Untrusted text can't control a terminal, a browser, a spreadsheet or a log."""

import csv
import io
import json
import logging
import sys
import unicodedata
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import ConsoleDimensions
from rich.table import Table
from rich.text import Text

from countermand.agents.batch.failures import FailureGroup
from countermand.agents.batch.report import BatchReport, BatchReportLine, OutcomeTotals
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.cli.commands.batch.report import as_html
from countermand.cli.commands.chat.display import show_answer
from countermand.cli.terminal.console import MAX_LINE, in_json, one_line, print_json, stderr, stdout, visible
from countermand.cli.terminal.streams import log_to_stderr
from countermand.saga.model.csv_escaping import with_formulas, without_formulas
from countermand.saga.model.reports import CauseKind, Residual, RollbackCause

HOSTILE = "\x1b]0;owned\x07\x9b31m\u202eevil\u2066\ud800 [red]x[/red] :smile: \u2028\x7f"
SHOWN = r"\x1b]0;owned\x07\x9b31m\u202eevil\u2066\ud800 [red]x[/red] :smile: \u2028\x7f"


def control_characters(text: str) -> str:
    """The characters of a text that a terminal interprets."""
    return "".join(c for c in text if unicodedata.category(c) in {"Cc", "Cs"} or c in BIDI).replace("\n", "")


BIDI = "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069\u2028\u2029"


class Screen(io.StringIO):
    """A terminal, as a program sees one."""

    def isatty(self) -> bool:
        return True


@given(st.text())
def test_control_characters_are_escaped_and_other_text_is_unchanged(text: str) -> None:
    assert control_characters(visible(text)).replace("\t", "") == ""
    assert visible(visible(text)) == visible(text)
    if not control_characters(text):
        assert visible(text) == text


@given(st.dictionaries(st.text(), st.text()))
def test_escaped_json_has_the_same_value(value: dict[str, str]) -> None:
    printed = in_json(json.dumps(value, ensure_ascii=False))

    assert control_characters(printed) == ""
    assert json.loads(printed) == value


@given(st.text(alphabet='a1=+-@,;|"\t\r\n '))
def test_no_cell_is_a_formula_at_whichever_separator_a_row_is_split(text: str) -> None:
    csv.writer(report := io.StringIO()).writerow([1, without_formulas(text)])

    for separator in ",;\t|":
        rows = csv.reader(io.StringIO(report.getvalue(), newline=""), delimiter=separator)
        assert [cell for row in rows for cell in row if cell.lstrip().startswith(("=", "+", "-", "@"))] == []


@given(st.text(alphabet="a'=-,;\" \n"))
def test_an_escaped_cell_is_read_back_as_it_was(text: str) -> None:
    assert with_formulas(without_formulas(text)) == text


def test_a_cell_without_a_formula_is_unchanged() -> None:
    assert without_formulas("ada@example.com; eu-west, a=1") == "ada@example.com; eu-west, a=1"


def test_a_long_message_becomes_one_line_of_limited_length() -> None:
    line = one_line("first\r\nsecond\n" + "x" * 10_000 + HOSTILE)

    assert line.startswith("first second x")
    assert len(line) == MAX_LINE
    assert line.endswith(" …")


@pytest.mark.parametrize("screen", [Screen, io.StringIO])
@pytest.mark.parametrize("name", ["stdout", "stderr"])
def test_consoles_escape_everything_they_print(
    monkeypatch: pytest.MonkeyPatch, name: str, screen: type[io.StringIO]
) -> None:
    monkeypatch.setenv("TERM", "dumb")
    written = screen()
    monkeypatch.setattr(sys, name, written)
    console = stdout() if name == "stdout" else stderr()
    console.size = ConsoleDimensions(200, 50)
    table = Table(HOSTILE, title=HOSTILE)
    table.add_row(HOSTILE)
    table.add_row(Text(HOSTILE))

    console.print(HOSTILE, soft_wrap=True)
    console.print(table)
    console.print(Text(HOSTILE), soft_wrap=True)

    assert control_characters(written.getvalue()) == ""
    assert written.getvalue().count(SHOWN) == 4
    lines = [line for line in written.getvalue().splitlines() if line.startswith(("┃", "│"))]
    assert len({len(line) for line in lines}) == 1, "column widths include the escapes"


def test_json_on_standard_output_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    print_json({HOSTILE: "ü"})

    out = capsys.readouterr().out
    assert control_characters(out) == ""
    assert json.loads(out) == {HOSTILE: "ü"}
    assert "ü" in out


NOTHING = OutcomeTotals(lines=1, taken={}, returned={})
REPORT = BatchReport(
    batch="b",
    began=datetime(2026, 1, 1, tzinfo=UTC),
    ended=datetime(2026, 1, 2, tzinfo=UTC),
    states={TurnOutcome.COMPENSATED: NOTHING},
    total=NOTHING,
    waiting=0,
    failures=(FailureGroup(tool=HOSTILE, kind=CauseKind.BUG, lines=1, message=HOSTILE),),
    lines=(
        BatchReportLine(
            number=1,
            id=HOSTILE,
            saga="b/1",
            attempt=1,
            state=TurnOutcome.COMPENSATED,
            seconds=1.0,
            tool=HOSTILE,
            cause=RollbackCause(kind=CauseKind.BUG, message=HOSTILE),
            residuals=(Residual(step_no=1, key="k", tool="t", message="=2+5" + HOSTILE),),
            said=HOSTILE,
            text="\t=cmd|' /C calc'!A0",
            taken={},
            returned={},
        ),
    ),
)


def test_a_report_is_safe_for_browsers() -> None:
    page = as_html(REPORT)
    assert control_characters(page) == ""
    assert "\\u202eevil" in page


@pytest.mark.parametrize("screen", [Screen, io.StringIO])
def test_logs_are_escaped(monkeypatch: pytest.MonkeyPatch, screen: type[io.StringIO]) -> None:
    written = screen()
    monkeypatch.setattr(sys, "stderr", written)
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.WARNING))
    monkeypatch.setenv("NO_COLOR", "1")
    log_to_stderr()

    logging.root.warning(HOSTILE, extra={"field": HOSTILE})
    logging.root.warning("with arguments: %s", HOSTILE)
    logging.root.warning("failed", exc_info=ValueError(HOSTILE))

    printed = written.getvalue()
    assert printed.count("evil") >= 3
    for raw in ("\x1b]", "\x07", "\x9b", "\u202e", "\u2066", "\ud800"):
        assert raw not in printed


SAGA_ROW = ("travel-0123456789abcdef", "compensated", "2026-12-30 11:46:08", "a flight to Oslo and a hotel in Bergen")


def table_of_a_saga() -> Table:
    table = Table("saga", "state", "started (UTC)", "what it did")
    table.add_row(*SAGA_ROW)
    return table


@pytest.mark.parametrize("columns", [60, 80, 100])
def test_a_table_fits_a_terminal_without_splitting_an_id_a_state_or_a_time(
    monkeypatch: pytest.MonkeyPatch, columns: int
) -> None:
    screen = Screen()
    monkeypatch.setattr(sys, "stdout", screen)
    console = stdout()
    console.size = ConsoleDimensions(columns, 25)

    console.print(table_of_a_saga())

    shown = Text.from_ansi(screen.getvalue()).plain
    assert [whole for whole in (*SAGA_ROW[:3], "Bergen") if whole not in shown] == []
    assert max(len(line) for line in shown.splitlines()) <= columns


def test_a_table_in_a_pipe_has_each_row_on_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "40")

    stdout().print(table_of_a_saga())

    assert " │ ".join(SAGA_ROW) in capsys.readouterr().out


def test_an_answer_is_formatted_on_a_terminal_and_hides_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    written = Screen()
    monkeypatch.setattr(sys, "stdout", written)
    answer = "**Booked**\nSee [the bill](https://evil.example) <b>now</b> ![x](y) &#x202e;\x1b]0;owned\x07"

    show_answer(stdout(), answer)

    shown = Text.from_ansi(written.getvalue()).plain
    assert shown.splitlines()[0].strip() == "Booked"
    assert all(part in shown for part in ("(https://evil.example)", "<b>now</b>", r"\u202e\x1b]0;owned"))
