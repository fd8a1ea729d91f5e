"""A swarm's progress: live on a terminal; in a pipe only the batch id, pauses and the final status."""

from time import monotonic
from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from countermand.agents.swarm.line_results import Amounts
from countermand.agents.swarm.report import Failures
from countermand.agents.swarm.state import SwarmStatus
from countermand.agents.turn.ending import Ending
from countermand.cli.terminal.escaping import one_line
from countermand.saga.model.money import in_major_units
from countermand.saga.model.wording import counted

BAR_WIDTH = 24
"""The width of the progress bar in characters."""

_STATES = (
    (Ending.COMMITTED, "committed", "green"),
    (Ending.NO_EFFECT, "no effect", "yellow"),
    (Ending.COMPENSATED, "compensated", "yellow"),
    (Ending.COMPENSATING, "left rolling back", "yellow"),
    (Ending.NEEDS_ATTENTION, "need attention", "red"),
)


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
        self._last = now
        if self._live.is_started:
            self._live.update(Group(self._bar(now), _counts(now)), refresh=True)
        elif (pauses or waits) and not self._quiet:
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
    """Only tools that declare their amounts are counted, so "nothing charged" could be untrue."""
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
        parts.append(f"{why}; resume with 'countermand swarm resume {now.batch.id}'")
    return ", ".join(parts)


def failure_line(failures: Failures) -> str:
    """How many lines failed for one kind of cause, and the message of the first."""
    place = f" at {failures.tool}" if failures.tool else ""
    reason = one_line(failures.message.removeprefix(f"{failures.tool}: "))
    return f"  {counted(failures.lines, 'line')} failed{place}: {reason}"


def money(amounts: Amounts) -> str:
    """Amounts in major units, such as 185.00 USD."""
    return " + ".join(in_major_units(amount, currency) for currency, amount in amounts.items()) or "nothing"
