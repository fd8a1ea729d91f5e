"""``countermand batch report``, and its format HTML: a self-contained page without scripts."""

import html
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Literal, get_args

from cyclopts import Parameter

from countermand.agents.batch import client as batches
from countermand.agents.batch.outcomes import money
from countermand.agents.batch.report import BatchReport, BatchReportLine, OutcomeTotals, read_report
from countermand.agents.batch.result_sheet import as_csv, as_xlsx, read_result_sheet
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.cli.commands.batch.options import BatchId
from countermand.cli.commands.batch.progress import exit_code_of_batch
from countermand.cli.options.sagas import reading_client
from countermand.cli.terminal.console import USAGE, CommandError, in_json, visible

ReportFormat = Literal["json", "csv", "xlsx", "html"]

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


async def report(
    batch: BatchId,
    /,
    *,
    form: Annotated[
        ReportFormat | None, Parameter(name="--format", help="Default: by the extension of --output, or else json.")
    ] = None,
    output: Annotated[Path | None, Parameter(help="The file to write. Default: standard output.")] = None,
) -> int:
    """Write a batch's report, and return the exit code of its worst line."""
    by_suffix = output.suffix.lower().removeprefix(".") if output else ""
    chosen = form or (by_suffix if by_suffix in get_args(ReportFormat) else "json")
    if chosen == "xlsx" and output is None:
        raise CommandError("a workbook needs a file: add --output result.xlsx", USAGE)

    async with reading_client() as (client, _):
        # This comes first, so that the exit code is never better than the report.
        now = await batches.status(client, batch)
        match chosen:
            case "csv":
                written = as_csv(await read_result_sheet(client, batch))
            case "xlsx":
                written = as_xlsx(await read_result_sheet(client, batch))
            case "html":
                written = as_html(await read_report(client, batch)).encode()
            case _:
                written = (in_json((await read_report(client, batch)).model_dump_json(indent=2)) + "\n").encode()

    if output is None:
        sys.stdout.write(visible(written.decode("utf-8-sig")))
    else:
        output.write_bytes(written)
    return exit_code_of_batch(now)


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
