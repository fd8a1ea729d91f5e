"""What a batch shows: its progress while it runs, and its report as HTML."""

import html
from collections import Counter
from collections.abc import Iterable, Sequence
from time import monotonic
from typing import NamedTuple, Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from countermand.agents.batch.outcomes import money
from countermand.agents.batch.report import BatchReport, BatchReportLine, FailureGroup, OutcomeTotals
from countermand.agents.batch.state import FAILED, BatchSettings, BatchStatus
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.cli.terminal.console import one_line, visible
from countermand.saga.model.exception_formatting import counted

BINS = 20
"""The number of bars in the histogram."""

_COLOURS = {
    TurnOutcome.COMMITTED: "#2a7f4f",
    TurnOutcome.KEPT: "#8a6d3b",
    TurnOutcome.NO_EFFECT: "#6b6b9a",
    TurnOutcome.UNDECLARED: "#4f7f7f",
    TurnOutcome.COMPENSATING: "#c2571a",
    TurnOutcome.COMPENSATED: "#b7791f",
    TurnOutcome.REVOKED: "#5f7d95",
    TurnOutcome.PARTLY_COMPENSATED: "#8c5a8c",
    TurnOutcome.NEEDS_ATTENTION: "#b3261e",
}

_NUMERIC_COLUMNS = {"lines", "share", "charged", "refunded", "net"}

_STYLE = """\
:root{color-scheme:light dark}
body{font:15px/1.5 system-ui,sans-serif;max-width:64rem;margin:2rem auto;padding:0 1rem}
h1{font-size:1.5rem}h2{font-size:1.1rem;margin-top:2rem}
table{border-collapse:collapse;width:100%}
th,td{text-align:left;padding:.3rem .8rem .3rem 0;border-bottom:1px solid #8884;vertical-align:top}
td.n,th.n{text-align:right;font-variant-numeric:tabular-nums;white-space:nowrap}
.wide{overflow-x:auto}
code{font:13px ui-monospace,monospace;white-space:nowrap}
.bar{display:flex;height:1.2rem;border-radius:4px;overflow:hidden;margin:.5rem 0}
td:has(.dot){white-space:nowrap}
.dot{display:inline-block;width:.7rem;height:.7rem;border-radius:50%;margin-right:.4rem}
svg{width:100%;height:auto}svg text{font:12px system-ui,sans-serif;fill:currentColor}
"""

BAR_WIDTH = 24
"""The width of the progress bar in characters."""

MAX_REASONS = 3
"""The number of reasons for failures in a summary; the report has all."""

_SHOWN_WAITS = 3

_BETWEEN_LINES = 5.0
"""Seconds between two lines of progress in a pipe."""


class _StateLabel(NamedTuple):
    """How the progress names and colours the lines with one outcome."""

    state: TurnOutcome
    name: str
    colour: str


_STATE_LABELS = (
    _StateLabel(TurnOutcome.COMMITTED, "committed", "green"),
    _StateLabel(TurnOutcome.KEPT, "failed and kept", "yellow"),
    _StateLabel(TurnOutcome.NO_EFFECT, "no effect", "yellow"),
    _StateLabel(TurnOutcome.UNDECLARED, "with only undeclared tools", "yellow"),
    _StateLabel(TurnOutcome.COMPENSATED, "compensated", "yellow"),
    _StateLabel(TurnOutcome.REVOKED, "revoked", "yellow"),
    _StateLabel(TurnOutcome.PARTLY_COMPENSATED, "partly undone", "yellow"),
    _StateLabel(TurnOutcome.COMPENSATING, "left rolling back", "yellow"),
    _StateLabel(TurnOutcome.NEEDS_ATTENTION, "need attention", "red"),
)


# A batch's report as a self-contained HTML page without scripts.


def as_html(report: BatchReport) -> str:
    """The HTML page."""
    title = f"Batch {_escaped(report.batch)}"
    parts = [
        f"<h1>{title}</h1>",
        _outcomes(report),
        "<h2>Durations</h2>",
        _histogram([line.seconds for line in report.lines if line.seconds is not None]),
        "<h2>Failures</h2>",
        _table(
            ("tool", "cause", "lines", "first message"),
            [(failure.tool or "none", failure.kind, failure.lines, failure.message) for failure in report.failures],
        ),
        "<h2>Not undone</h2>",
        _residuals(report.lines),
        "<h2>Lines that did not commit</h2>",
        _uncommitted(report.lines),
        "<h2>Invalid lines</h2>",
        _table(("line", "column", "reason"), [(line.number, line.field, line.reason) for line in report.invalid]),
    ]
    head = f'<meta charset="utf-8"><title>{title}</title><meta name="viewport" content="width=device-width">'
    body = "\n".join(parts)
    return f'<!doctype html>\n<html lang="en">{head}<style>\n{_STYLE}</style>\n{body}\n</html>\n'


def _outcomes(report: BatchReport) -> str:
    """Return the HTML for the batch's size and time, and for the shares of its outcomes as a bar and as a table."""
    total = report.total.lines + report.waiting + len(report.invalid)
    when = ""
    if report.began and report.ended:
        took = str(report.ended - report.began).partition(".")[0]  # Without the microseconds.
        when = f", {report.began:%Y-%m-%d %H:%M:%S} to {report.ended:%Y-%m-%d %H:%M:%S} UTC ({took})"

    segments: list[str] = []
    rows: list[tuple[str, ...]] = []
    for state, colour in _COLOURS.items():
        if state in report.states:
            totals = report.states[state]
            segments.append(f'<div style="background:{colour};flex:{totals.lines}"></div>')
            rows.append((state, f"{totals.lines:,}", _share(totals.lines, total), *_money_cells(totals)))
    if report.waiting:
        segments.append(f'<div style="background:#8884;flex:{report.waiting}"></div>')
        rows.append(("unfinished", f"{report.waiting:,}", _share(report.waiting, total), "", "", ""))
    if report.invalid:
        segments.append(f'<div style="background:#b3261e80;flex:{len(report.invalid)}"></div>')
        rows.append(("invalid", f"{len(report.invalid):,}", _share(len(report.invalid), total), "", "", ""))
    rows.append(("all", f"{total:,}", "", *_money_cells(report.total)))

    header = ["outcome", "lines", "share"]
    # Only tools that declare their amounts are counted, so columns that said "nothing" could be untrue.
    if report.total.taken or report.total.returned:
        header += ["charged", "refunded", "net"]
    table = _table(header, [row[: len(header)] for row in rows])
    return f'<p>{total:,} lines{when}</p><div class="bar">{"".join(segments)}</div>{table}'


def _money_cells(totals: OutcomeTotals) -> tuple[str, str, str]:
    return money(totals.taken), money(totals.returned), money(totals.net_taken)


def _share(lines: int, total: int) -> str:
    return f"{lines / total:.1%}"


def _histogram(seconds: Sequence[float]) -> str:
    """The sagas' durations in bars of equal width, from zero to the longest."""
    if not seconds:
        return "<p>No line has finished.</p>"

    top = max(seconds) or 1.0
    counts = [0] * BINS
    for duration in seconds:
        # The longest duration is on the upper edge of the last bin, and belongs to that bin.
        index = min(int(duration / top * BINS), BINS - 1)
        counts[index] += 1
    most = max(counts)

    # In the picture's 800 by 200 units, the axis is at y = 170, the tallest bar is 150 high, and bars are 39 apart.
    bars = ""
    for index, count in enumerate(counts):
        if not count:
            continue
        height = count / most * 150
        label = f"{index * top / BINS:.2f} to {(index + 1) * top / BINS:.2f} s: {count:,}"
        bars += (
            f'<rect x="{10 + index * 39}" y="{170 - height:.1f}" width="35" height="{height:.1f}" fill="#3b6ea8">'
            f"<title>{label}</title></rect>"
        )

    middle = sorted(seconds)[len(seconds) // 2]
    return (
        f'<svg viewBox="0 0 800 200" role="img" aria-label="Durations of sagas">{bars}'
        f'<line x1="10" y1="170" x2="790" y2="170" stroke="currentColor"/><text x="10" y="188">0 s</text>'
        f'<text x="790" y="188" text-anchor="end">{top:.2f} s</text>'
        f'<text x="400" y="188" text-anchor="middle">median {middle:.2f} s; tallest bar {most:,} lines</text></svg>'
    )


def _residuals(lines: Iterable[BatchReportLine]) -> str:
    rows = [
        (line.number, residual.for_operator().message, InlineCode(f"countermand saga show {line.saga}"))
        for line in lines
        for residual in line.residuals
    ]
    return _table(("line", "effect", "next"), rows)


def _uncommitted(lines: Iterable[BatchReportLine]) -> str:
    rows: list[tuple[object, ...]] = []
    for line in lines:
        if line.state is not TurnOutcome.COMMITTED:
            # A line without effect has no cause. The agent's answer then says why.
            reason = line.cause.message if line.cause else line.said
            rows.append((line.number, InlineCode(line.saga), line.state, reason))
    return _table(("line", "saga", "state", "reason"), rows)


class InlineCode(str):
    """Text that is shown as code."""

    __slots__ = ()


def _table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return an HTML table with escaped cells. Columns of numbers get the class ``n``, which aligns them right."""
    if not rows:
        return "<p>None.</p>"

    attributes = [' class="n"' if title in _NUMERIC_COLUMNS else "" for title in head]
    titles = "".join(f"<th{attribute}>{title}</th>" for title, attribute in zip(head, attributes, strict=True))
    body = ""
    for row in rows:
        cells = [f"<td{attribute}>{_cell_of(value)}</td>" for value, attribute in zip(row, attributes, strict=True)]
        body += f"<tr>{''.join(cells)}</tr>"
    return f'<div class="wide"><table><tr>{titles}</tr>{body}</table></div>'


def _escaped(text: str) -> str:
    return html.escape(visible(text))


def _cell_of(value: object) -> str:
    match value:
        case TurnOutcome():
            return f'<span class="dot" style="background:{_COLOURS[value]}"></span>{value}'.replace("_", " ")
        case InlineCode():
            return f"<code>{_escaped(value)}</code>"
        case int():
            return f"{value:,}"
        case _:
            return _escaped(str(value))


# A batch's progress: live on a terminal; in a pipe a line every few seconds, at a pause, and at the end.


class BatchProgressDisplay:
    """Shows a batch's progress.

    Args:
        console: The console to write to.
        batch: The batch's id.
        quiet: Show nothing.
    """

    def __init__(self, console: Console, batch: str, *, quiet: bool) -> None:
        self._console = console
        self._batch = batch
        self._quiet = quiet
        self._last: BatchStatus | None = None
        # When the last line was printed in a pipe, and how many sagas had ended by then.
        self._printed_at = monotonic()
        self._ended_when_printed = 0
        # The same for the first status that was shown, from which the pace is measured.
        self._first_shown_at: float | None = None
        self._ended_at_first = 0
        self._live = Live(console=console, auto_refresh=False, transient=True)

    def __enter__(self) -> Self:
        if not self._quiet:
            self._console.print(f"batch {self._batch}", style="dim")
            if self._console.is_terminal:
                self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()
        if self._last is not None and not self._quiet:
            self._console.print(status_line(self._last), soft_wrap=True)

    def show(self, now: BatchStatus) -> None:
        """Update the bar on a terminal. In a pipe, print a line if there is news."""
        has_news = self._has_news(now)
        self._last = now
        if self._live.is_started:
            self._live.update(Group(self._bar(now), _counts(now)), refresh=True)
        elif has_news and not self._quiet:
            self._printed_at = monotonic()
            self._ended_when_printed = now.ended
            self._console.print(status_line(now), soft_wrap=True)

    def _has_news(self, now: BatchStatus) -> bool:
        """Whether the batch has just paused or begun to wait, or has progressed and the last line is old enough."""
        earlier_pause = self._last.paused if self._last else ""
        # Without running lines, the last line follows at once.
        if now.paused and now.running and now.paused != earlier_pause:
            return True
        was_waiting = self._last is not None and bool(self._last.waits)
        if now.waits and not was_waiting:
            return True
        has_progressed = now.ended != self._ended_when_printed
        return has_progressed and monotonic() - self._printed_at >= _BETWEEN_LINES

    def _bar(self, now: BatchStatus) -> Table:
        bar = ProgressBar(total=now.lines, completed=now.ended, width=BAR_WIDTH)
        row = Table.grid(padding=(0, 2))
        row.add_row(bar, f"{now.ended:,} of {now.lines:,}", Text(_running(now)), self._pace(now))
        return row

    def _pace(self, now: BatchStatus) -> str:
        """Lines per second since this command started watching, and the remaining time at that rate."""
        if self._first_shown_at is None:
            self._first_shown_at = monotonic()
            self._ended_at_first = now.ended
        if now.paused:
            return "paused"
        ended_since = now.ended - self._ended_at_first
        if ended_since <= 0:
            return ""

        rate = ended_since / (monotonic() - self._first_shown_at)
        seconds_left = round((now.lines - now.ended) / rate)
        return f"{rate:.1f} per second, {_as_clock(seconds_left)} left"


def _as_clock(duration: int) -> str:
    """Format a number of seconds as 2:05, or as 1:02:05."""
    minutes, seconds = divmod(duration, 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours}:{minutes:02}:{seconds:02}"
    return f"{minutes}:{seconds:02}"


def _running(now: BatchStatus) -> str:
    """Say how many lines are running. Those that wait are counted apart, by what they wait for."""
    if not now.waits:
        return f"{now.running} running"
    by_message = Counter(one_line(wait.message) for wait in now.waits.values())
    waits = [f"{lines} for {message}" for message, lines in by_message.most_common(_SHOWN_WAITS)]
    if len(by_message) > _SHOWN_WAITS:
        waits.append("…")
    return f"{now.running - len(now.waits)} running, {len(now.waits)} waiting ({', '.join(waits)})"


def _shown_states(now: BatchStatus) -> list[_StateLabel]:
    """Return the outcomes that occur in the batch. "Committed" is shown even if it is zero."""
    return [label for label in _STATE_LABELS if label.state is TurnOutcome.COMMITTED or now.states.get(label.state)]


def _counts(now: BatchStatus) -> Text:
    shown = Text()
    for label in _shown_states(now):
        count = now.states.get(label.state, 0)
        shown.append(f"{count:,} {label.name}", style=label.colour if count else "dim")
        shown.append("  ")
    return shown.append(", ".join(_totals(now)))


def _totals(now: BatchStatus) -> list[str]:
    """Describe the money that was charged and refunded.

    Zero is left out: only tools that declare their amounts are counted, so "nothing charged" could be untrue.
    """
    if not now.taken and not now.returned:
        return []
    return [f"{money(now.taken)} charged", f"{money(now.returned)} refunded"]


def status_line(now: BatchStatus) -> str:
    """A batch's status in one line."""
    parts = [
        f"{now.ended:,} of {now.lines:,} ended",
        _running(now),
        *(f"{now.states.get(label.state, 0):,} {label.name}" for label in _shown_states(now)),
        *([f"{now.invalid:,} invalid"] if now.invalid else []),
        *_totals(now),
    ]
    if now.paused:
        parts.append(now.paused if now.cancelled else f"paused: {now.paused}")
    return ", ".join(parts)


def resume_command(batch_id: str, settings: BatchSettings) -> str:
    """The command that resumes a batch, with its graph."""
    return f"countermand batch resume {batch_id} {settings.graph_option}".rstrip()


def next_steps(now: BatchStatus, settings: BatchSettings) -> list[str]:
    """The commands that an operator may want next."""
    resume = resume_command(now.id, settings)
    steps: list[str] = []
    if any(wait.is_approval for wait in now.waits.values()):
        steps.append(f"To review the approvals: countermand approvals list --batch {now.id}")
    if now.states.keys() & {TurnOutcome.NO_EFFECT, TurnOutcome.UNDECLARED}:
        steps.append(f"To see the agent's answers: countermand batch report {now.id}")
    if now.invalid:
        steps.append(f"To correct the invalid lines: countermand batch report {now.id} --output result.xlsx")
    if now.paused:
        steps.append(f"To continue: {resume}")
    if now.paused and now.states.keys() & FAILED:
        steps.append(f"To also retry the failed lines: {resume} --retry-failed")
    if now.paused and now.states.keys() & {TurnOutcome.COMMITTED, TurnOutcome.KEPT}:
        revoke = f"countermand saga revoke --batch {now.id} {settings.graph_option}"
        steps.append(f"To revoke the finished lines: {revoke}".rstrip())
    if now.states.get(TurnOutcome.REVOKED):
        steps.append(f"To run the revoked lines again: {resume} --retry-revoked")
    return steps


def failure_lines(failures: Sequence[FailureGroup]) -> list[str]:
    """The most frequent reasons for which lines have failed, and how many lines have failed for others."""
    shown = [_failure_line(each) for each in failures[:MAX_REASONS]]
    if others := sum(each.lines for each in failures[MAX_REASONS:]):
        shown.append(f"  {counted(others, 'line')} failed for other reasons")
    return shown


def _failure_line(failures: FailureGroup) -> str:
    """How many lines failed for one reason, and the message of the first."""
    at_tool = f" at {failures.tool}" if failures.tool else ""
    reason = one_line(failures.message.removeprefix(f"{failures.tool}: "))
    return f"  {counted(failures.lines, 'line')} failed{at_tool}: {reason}"
