"""What a swarm shows: its progress while it runs, and its report as CSV and HTML."""

import csv
import html
import io
from collections.abc import Iterable, Sequence
from time import monotonic
from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from countermand.agents.swarm.lines import Amounts
from countermand.agents.swarm.report import Failures, ReportLine, Sums, SwarmReport
from countermand.agents.swarm.state import SwarmStatus
from countermand.agents.turn.ending import Ending
from countermand.cli.terminal.console import csv_cell, one_line, visible
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.wording import counted

BINS = 20
"""The number of bars in the histogram."""

_COLOURS = {
    Ending.COMMITTED: "#2a7f4f",
    Ending.KEPT: "#8a6d3b",
    Ending.NO_EFFECT: "#6b6b9a",
    Ending.COMPENSATING: "#c2571a",
    Ending.COMPENSATED: "#b7791f",
    Ending.NEEDS_ATTENTION: "#b3261e",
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

_COLUMNS = (
    "number", "id", "saga", "attempt", "state", "seconds", "taken", "returned", "currency", "tool", "cause",
    "message", "residuals", "text", "said",
)  # fmt: skip

BAR_WIDTH = 24
"""The width of the progress bar in characters."""

_BETWEEN_LINES = 5.0
"""Seconds between two lines of progress in a pipe."""

_STATES = (
    (Ending.COMMITTED, "committed", "green"),
    (Ending.KEPT, "failed and kept", "yellow"),
    (Ending.NO_EFFECT, "no effect", "yellow"),
    (Ending.COMPENSATED, "compensated", "yellow"),
    (Ending.COMPENSATING, "left rolling back", "yellow"),
    (Ending.NEEDS_ATTENTION, "need attention", "red"),
)


# A swarm's report as CSV and as a self-contained HTML page without scripts.


def as_csv(report: SwarmReport) -> str:
    """One row per line; amounts in minor units."""
    out = io.StringIO()
    rows = csv.writer(out, lineterminator="\n")
    rows.writerow(_COLUMNS)
    for line in report.lines:
        currency = next(iter(line.taken), "")
        row = [
            line.number, line.id, line.saga, line.attempt, line.state, line.seconds, line.taken.get(currency, 0),
            line.returned.get(currency, 0), currency, line.tool, line.cause.kind if line.cause else "",
            line.cause.message if line.cause else "", "; ".join(left.message for left in line.residuals), line.text,
            line.said,
        ]  # fmt: skip
        # Text is untrusted; numbers remain numbers.
        rows.writerow([csv_cell(value) if isinstance(value, str) else value for value in row])
    return out.getvalue()


def as_html(report: SwarmReport) -> str:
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
        _table(
            ("line", "saga", "state", "reason"),
            [
                (line.number, Code(line.saga), line.state, line.cause.message if line.cause else line.said)
                for line in report.lines
                if line.state is not Ending.COMMITTED
            ],
        ),
    ]
    head = f'<meta charset="utf-8"><title>{title}</title><meta name="viewport" content="width=device-width">'
    body = "\n".join(parts)
    return f'<!doctype html>\n<html lang="en">{head}<style>\n{_STYLE}</style>\n{body}\n</html>\n'


def _outcomes(report: SwarmReport) -> str:
    total = report.total.lines + report.waiting
    when = ""
    if report.began and report.ended:
        took = str(report.ended - report.began).partition(".")[0]
        when = f", {report.began:%Y-%m-%d %H:%M:%S} to {report.ended:%Y-%m-%d %H:%M:%S} UTC ({took})"
    present = {state: report.states[state] for state in _COLOURS if state in report.states}
    bars = "".join(
        f'<div style="background:{_COLOURS[state]};flex:{sums.lines}"></div>' for state, sums in present.items()
    )
    bars += f'<div style="background:#8884;flex:{report.waiting}"></div>' if report.waiting else ""
    rows = [(state, *_row(sums, total)) for state, sums in present.items()]
    waiting = (
        [("unfinished", f"{report.waiting:,}", _share(report.waiting, total), "", "", "")] if report.waiting else []
    )
    # Only tools that declare their amounts are counted.
    header = ("outcome", "lines", "share")
    header += ("charged", "refunded", "net") if report.total.taken or report.total.returned else ()
    totals = ("all", f"{total:,}", "", *_row(report.total, total)[2:])
    table = _table(header, [row[: len(header)] for row in (*rows, *waiting, totals)])
    return f'<p>{total:,} lines{when}</p><div class="bar">{bars}</div>{table}'


def _row(sums: Sums, total: int) -> tuple[str, ...]:
    amounts = (sums.taken, sums.returned, sums.net_taken)
    return f"{sums.lines:,}", _share(sums.lines, total), *(money(amount) for amount in amounts)


def _share(lines: int, total: int) -> str:
    return f"{lines / total:.1%}"


def _histogram(seconds: Sequence[float]) -> str:
    """The sagas' durations in bars of equal width, from zero to the longest."""
    if not seconds:
        return "<p>No line has finished.</p>"
    top = max(seconds) or 1.0
    counts = [0] * BINS
    for second in seconds:
        counts[min(int(second / top * BINS), BINS - 1)] += 1
    most = max(counts)
    bars = "".join(
        f'<rect x="{10 + n * 39}" y="{170 - count / most * 150:.1f}" width="35" height="{count / most * 150:.1f}" '
        f'fill="#3b6ea8"><title>{n * top / BINS:.2f} to {(n + 1) * top / BINS:.2f} s: {count:,}</title></rect>'
        for n, count in enumerate(counts)
        if count
    )
    middle = sorted(seconds)[len(seconds) // 2]
    return (
        f'<svg viewBox="0 0 800 200" role="img" aria-label="Durations of sagas">{bars}'
        f'<line x1="10" y1="170" x2="790" y2="170" stroke="currentColor"/><text x="10" y="188">0 s</text>'
        f'<text x="790" y="188" text-anchor="end">{top:.2f} s</text>'
        f'<text x="400" y="188" text-anchor="middle">median {middle:.2f} s; tallest bar {most:,} lines</text></svg>'
    )


def _residuals(lines: Iterable[ReportLine]) -> str:
    rows = [
        (line.number, left.message, Code(f"countermand saga resolve {line.saga} {left.step_no} --retry"))
        for line in lines
        for left in line.residuals
    ]
    return _table(("line", "effect", "undo it with"), rows)


class Code(str):
    """Text that is shown as code."""

    __slots__ = ()


def _table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    if not rows:
        return "<p>None.</p>"
    classes = [' class="n"' if title in _NUMERIC_COLUMNS else "" for title in head]
    titles = "".join(f"<th{kind}>{title}</th>" for title, kind in zip(head, classes, strict=True))
    body = "".join(
        "<tr>"
        + "".join(f"<td{kind}>{_cell_of(value)}</td>" for value, kind in zip(row, classes, strict=True))
        + "</tr>"
        for row in rows
    )
    return f'<div class="wide"><table><tr>{titles}</tr>{body}</table></div>'


def _escaped(text: str) -> str:
    return html.escape(visible(text))


def _cell_of(value: object) -> str:
    match value:
        case Ending():
            return f'<span class="dot" style="background:{_COLOURS[value]}"></span>{value}'.replace("_", " ")
        case Code():
            return f"<code>{_escaped(value)}</code>"
        case int():
            return f"{value:,}"
        case _:
            return _escaped(str(value))


# A swarm's progress: live on a terminal; in a pipe a line every few seconds, at a pause, and at the end.


class SwarmProgress:
    """Shows a swarm's progress.

    Args:
        console: The console to write to.
        batch: The batch's id.
        quiet: Show nothing.
    """

    def __init__(self, console: Console, batch: str, *, quiet: bool) -> None:
        self._console = console
        self._batch = batch
        self._quiet = quiet
        self._last: SwarmStatus | None = None
        self._printed = monotonic()
        self._printed_ended = 0
        self._began: tuple[float, int] | None = None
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

    def show(self, now: SwarmStatus) -> None:
        """Update the progress."""
        pauses = now.paused and now.paused != (self._last.paused if self._last else "")
        waits = now.pending and not (self._last and self._last.pending)
        is_due = monotonic() - self._printed >= _BETWEEN_LINES and now.ended != self._printed_ended
        self._last = now
        if self._live.is_started:
            self._live.update(Group(self._bar(now), _counts(now)), refresh=True)
        elif (pauses or waits or is_due) and not self._quiet:
            self._printed = monotonic()
            self._printed_ended = now.ended
            self._console.print(status_line(now), soft_wrap=True)

    def _bar(self, now: SwarmStatus) -> Table:
        bar = ProgressBar(total=now.lines, completed=now.ended, width=BAR_WIDTH)
        row = Table.grid(padding=(0, 2))
        row.add_row(bar, f"{now.ended:,} of {now.lines:,}", Text(_running(now)), self._pace(now))
        return row

    def _pace(self, now: SwarmStatus) -> str:
        """Lines per second since this command started watching, and the remaining time at that rate."""
        if self._began is None:
            self._began = monotonic(), now.ended
        since, before = self._began
        done = now.ended - before
        if now.paused:
            return "paused"
        if not done:
            return ""
        rate = done / (monotonic() - since)
        left = round((now.lines - now.ended) / rate)
        hours, minutes = divmod(left // 60, 60)
        return f"{rate:.1f} per second, {f'{hours}:{minutes:02}' if hours else minutes}:{left % 60:02} left"


def _running(now: SwarmStatus) -> str:
    if not now.pending:
        return f"{now.running} running"
    saga, wait = next(iter(now.pending.items()))
    active = max(0, now.running - len(now.pending))
    return f"{active} running, {len(now.pending)} waiting ({saga}: {one_line(wait.message)})"


def _shown_states(now: SwarmStatus) -> list[tuple[Ending, str, str]]:
    return [row for row in _STATES if row[0] is Ending.COMMITTED or now.states.get(row[0])]


def _counts(now: SwarmStatus) -> Text:
    shown = Text()
    for state, name, colour in _shown_states(now):
        count = now.states.get(state, 0)
        shown.append(f"{count:,} {name}", style=colour if count else "dim").append("  ")
    return shown.append(", ".join(_totals(now)))


def _totals(now: SwarmStatus) -> list[str]:
    """Describe the money that was charged and refunded.

    Zero is left out: only tools that declare their amounts are counted, so "nothing charged" could be untrue.
    """
    return [f"{money(now.taken)} charged", f"{money(now.returned)} refunded"] if now.taken or now.returned else []


def status_line(now: SwarmStatus) -> str:
    """A swarm's status in one line."""
    parts = [
        f"{now.ended:,} of {now.lines:,} ended",
        _running(now),
        *(f"{now.states.get(state, 0):,} {name}" for state, name, _ in _shown_states(now)),
        *_totals(now),
    ]
    why = "cancelled" if now.cancelled else now.paused and f"paused: {now.paused}"
    if now.states.get(Ending.NO_EFFECT):
        parts.append(f"see the agent's answers with 'countermand swarm report {now.batch.id}'")
    if why:
        retry = " --retry-failed" if now.stopped else ""
        parts.append(f"{why}; resume with 'countermand swarm resume {now.batch.id}{retry}'")
    return ", ".join(parts)


def failure_line(failures: Failures) -> str:
    """How many lines failed for one kind of cause, and the message of the first."""
    place = f" at {failures.tool}" if failures.tool else ""
    reason = one_line(failures.message.removeprefix(f"{failures.tool}: "))
    return f"  {counted(failures.lines, 'line')} failed{place}: {reason}"


def money(amounts: Amounts) -> str:
    """Amounts in major units, such as 185.00 USD."""
    return " + ".join(in_major_units(amount, currency) for currency, amount in amounts.items()) or "nothing"
