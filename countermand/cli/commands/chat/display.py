"""What a chat shows of its saga: running steps, requests for approval, and the plan of a dry run."""

from collections.abc import Iterable
from textwrap import indent
from typing import Self

from markdown_it import MarkdownIt
from rich.console import Console, Group
from rich.live import Live
from rich.markdown import Markdown
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from countermand.agents.turn.messages import TurnResult
from countermand.agents.turn.workflow import INTERRUPT
from countermand.cli.terminal.console import one_line, visible
from countermand.cli.terminal.interruption import exit_requested, read_input
from countermand.saga.model.activity_inputs import PlanScript
from countermand.saga.model.conflicts import in_words
from countermand.saga.model.reports import ApprovalRequest, Compensation, PlanLine, SagaReport
from countermand.saga.model.types import Outcome
from countermand.tools.builtin.plan_script import run_plan_script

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

NOTHING_DONE = "Dry run: nothing was done."


def show_answer(console: Console, text: str) -> None:
    """Show an agent's answer: as formatted Markdown on a terminal, and unchanged in a pipe."""
    if not console.is_terminal:
        console.print(text, soft_wrap=True)
        return
    # The text is untrusted: a link shows its address, and HTML and images stay text, which rich would leave out.
    answer = Markdown("", hyperlinks=False)
    parser = (
        MarkdownIt("commonmark", {"html": False}).enable(["table", "strikethrough"]).disable(["image", "reference"])
    )
    answer.parsed = parser.parse(visible(text))
    for token in (child for block in answer.parsed for child in block.children or ()):
        if token.type == "softbreak":
            # In a chat, a new line is meant as one.
            token.type = "hardbreak"
    console.print(answer)


# Live display of a saga's steps while they run and while they are undone.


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


# Approvals in a conversation: show the user a call with its cost and its undo, and ask for a decision.


def ask(console: Console, request: ApprovalRequest) -> tuple[bool, str]:
    """Whether a call may run, where everything except yes means no; for a graph's question, also the answer."""
    describe(console, request)
    if request.tool == request.rule == INTERRUPT:
        answer = _read("Answer (text or JSON; nothing stops the turn): ")[:1000]
        return bool(answer), answer
    return _read("Approve? [y/N] ").lower() in {"y", "yes"}, ""


def _read(prompt: str) -> str:
    try:
        return read_input(prompt).strip()
    except EOFError:
        return ""
    except KeyboardInterrupt:
        if exit_requested():
            raise
        return ""


def describe(console: Console, request: ApprovalRequest) -> None:
    """Show the call that waits for approval."""
    who = request.agent or "The plan"
    if request.tool == run_plan_script.name:
        args = PlanScript.model_validate(request.args)
        console.print(f"{who} wants to run this script:", style="bold")
        console.print(indent(args.script, "    "), markup=False, soft_wrap=True)
        console.print(plan_table(map(PlanLine.model_validate, args.plan)))
    elif request.tool == request.rule == INTERRUPT:
        console.print(f"{who} asks: {one_line(str(request.args.get('question')))}", style="bold", markup=False)
    else:
        # A script is approved by its lines.
        texts = {name: value for name, value in request.args.items() if isinstance(value, str) and "\n" in value}
        others = {name: value for name, value in request.args.items() if name not in texts}
        named = ", ".join(f"{name}={one_line(str(value))}" for name, value in others.items())
        console.print(f"{who} wants to call {request.tool}({named})", style="bold")
        for name, text in texts.items():
            console.print(f"  {name}:")
            console.print(indent(text, "    "), markup=False, soft_wrap=True)
        if request.current:
            console.print(f"  now: {one_line(in_words(request.current))}")
        console.print(f"  cost: {request.cost or 'unknown'}")
        console.print(f"  undo: {one_line(request.undo)}")
    for origin in request.origins:
        console.print(f"  {one_line(origin)}", style="yellow", markup=False, soft_wrap=True)
    if request.requester:
        console.print(f"  requested by {request.requester}: another person must approve it")
    console.print(f"  rule: {request.rule}, expires {request.expires.isoformat(timespec='seconds')}")


def how_to_grant(request: ApprovalRequest) -> str:
    """The command that grants the approval from another terminal."""
    return f"countermand approvals grant {request.id}"


# ``countermand chat --dry-run``: show the steps that the agents would take, with prices and undos.


def show_plan(console: Console, result: TurnResult) -> None:
    """Show the plan, or the agents' answer if they would do nothing."""
    if not result.plan:
        console.print(result.text)
        return
    console.print(plan_table(result.plan))
    console.print(NOTHING_DONE)


def plan_table(plan: Iterable[PlanLine]) -> Table:
    """The planned steps, with the point after which nothing can be undone."""
    table = Table("step", "agent", "call", "price", "undo", "approval")
    for line in plan:
        if line.point_of_no_return:
            table.add_section()
            table.add_row("", "", "— the steps below can't be undone —", "", "", "")
        args = ", ".join(f"{name}={value}" for name, value in line.args.items())
        price, asks = str(line.price or ""), line.asks or ""
        now = f"\nnow: {in_words(line.current)}" if line.current else ""
        table.add_row(str(line.no), line.agent, f"{line.tool}({args}){now}", price, line.undo, asks)
    return table
