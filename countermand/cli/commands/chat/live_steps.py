"""Live display of a saga's steps while they run and while they are undone."""

from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from countermand.cli.terminal.escaping import visible
from countermand.saga.model.reports import Compensation, SagaReport
from countermand.saga.model.types import Outcome

_OUTCOMES = {
    None: ("running …", "yellow"),
    Outcome.DONE: ("done", "green"),
    Outcome.REFUSED: ("refused", "red"),
    Outcome.UNKNOWN: ("unknown", "magenta"),
}
_UNDOS = {
    Compensation.NONE: ("", ""),
    Compensation.PENDING: ("to be undone", "yellow"),
    Compensation.DONE: ("undone", "cyan"),
    Compensation.NOOP: ("nothing to undo", "cyan"),
    Compensation.FAILED: ("UNDO FAILED", "bold red"),
}


class LiveSteps:
    """Shows a saga's steps on a terminal. Prints nothing in a pipe.

    Args:
        console: The console to write to.
        quiet: Show nothing.
    """

    def __init__(self, console: Console, *, quiet: bool) -> None:
        self._live = Live(console=console, refresh_per_second=8) if console.is_terminal and not quiet else None
        self._busy = Spinner("dots", style="yellow")
        self._table = Table.grid()
        self._text = Text()

    def __enter__(self) -> Self:
        if self._live:
            self._live.start()
            self._refresh()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live:
            # Remove the streamed text: the complete answer is printed afterwards.
            self._live.update(self._table)
            self._live.stop()

    def show(self, report: SagaReport) -> None:
        """Update the steps."""
        self._table = _table(report)
        self._refresh()

    def say(self, piece: str) -> None:
        """Add a piece of the model's streamed text."""
        self._text.append(visible(piece))
        self._refresh()

    def _refresh(self) -> None:
        if self._live:
            self._live.update(Group(self._table, self._text or self._busy))


def _table(report: SagaReport) -> Table:
    table = Table.grid(padding=(0, 2))
    for step in report.steps:
        outcome, colour = _OUTCOMES[step.outcome]
        if step.outcome is None and (step.queued or any(wait.step_no == step.no for wait in report.pending)):
            outcome = "queued" if step.queued else "waiting …"
        undo, undo_colour = _UNDOS[step.compensation]
        order = f" ({step.undo_no})" if step.undo_no and undo else ""
        gone = step.compensation in {Compensation.DONE, Compensation.NOOP}
        table.add_row(
            f"  {step.no:>2}",
            Text().append(step.tool, "dim strike" if gone else ""),  # a span, so that the padding is not struck through
            Text(outcome, style="dim" if gone else colour),
            Text(f"{undo}{order}", style=undo_colour),
        )
    return table
