"""A swarm's report as CSV and as a self-contained HTML page without scripts."""

import csv
import html
import io
from collections.abc import Iterable, Sequence

from countermand.agents.swarm.report import ReportLine, Sums, SwarmReport
from countermand.agents.turn.ending import Ending
from countermand.cli.commands.swarm.progress import money
from countermand.cli.terminal.escaping import csv_cell, visible

BINS = 20
"""The number of bars in the histogram."""

_COLOURS = {
    Ending.COMMITTED: "#2a7f4f",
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
