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

from countermand.agents.chat.turn import INTERRUPT
from countermand.agents.chat.turn_messages import TurnResult
from countermand.cli.terminal.console import one_line, visible
from countermand.cli.terminal.interruption import exit_requested, read_input
from countermand.saga.model.conflicts import in_words
from countermand.saga.model.reports import ApprovalRequest, Compensation, PlanLine, SagaReport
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

NOTHING_DONE = "Dry run: nothing was done."


def show_answer(console: Console, text: str) -> None:
    """Show an agent's answer: as formatted Markdown on a terminal, and unchanged in a pipe."""
    if not console.is_terminal:
        console.print(text, soft_wrap=True)
        return

    # The text is untrusted, so nothing in it may be hidden: a link shows its address, and HTML and images, which rich
    # would leave out, remain text. Rich's own parser can't be configured, so its result is replaced.
    parser = MarkdownIt("commonmark", {"html": False})
    parser.enable(["table", "strikethrough"])
    parser.disable(["image", "reference"])
    answer = Markdown("", hyperlinks=False)
    answer.parsed = parser.parse(visible(text))

    for block in answer.parsed:
        for token in block.children or ():
            if token.type == "softbreak":
                # Markdown joins the lines of a paragraph, but in a chat a line break is meant as one.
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
    """Lay out a saga's steps: number, tool, outcome, and the undo with its place in the order of undos."""
    pending_steps = {pending.step_no for pending in report.pending}
    table = Table.grid(padding=(0, 2))
    for step in report.steps:
        outcome, colour = _OUTCOMES[step.outcome]
        if step.outcome is None and step.queued:
            # The call is in the outbox, and is sent only after the commit.
            outcome = "queued"
        elif step.outcome is None and step.no in pending_steps:
            # The provider has accepted the call, and has not finished it yet.
            outcome = "waiting …"

        undo, undo_colour = _UNDOS[step.compensation]
        if undo and step.undo_no:
            undo += f" ({step.undo_no})"

        is_gone = step.compensation in {Compensation.DONE, Compensation.NOOP}
        # The style is on a span, so that the cell's padding is not struck through.
        tool = Text().append(step.tool, "dim strike" if is_gone else "")
        table.add_row(
            f"  {step.no:>2}", tool, Text(outcome, style="dim" if is_gone else colour), Text(undo, style=undo_colour)
        )
    return table


# Approvals in a conversation: show the user a call with its cost and its undo, and ask for a decision.


def ask(console: Console, request: ApprovalRequest) -> tuple[bool, str]:
    """Ask the user about a waiting call, and return whether it is granted, with the reason to record.

    Anything but yes means no. If the request is a graph's question, any answer grants it, and becomes the reason.
    """
    describe(console, request)
    if _is_question(request):
        # The answer is sent as the decision's reason, which may be no longer than this.
        answer = _read("Answer (text or JSON; nothing stops the turn): ")[:1000]
        return bool(answer), answer
    is_granted = _read("Approve? [y/N] ").lower() in {"y", "yes"}
    return is_granted, ""


def _is_question(request: ApprovalRequest) -> bool:
    """Whether a request stands for a graph's ``interrupt()``, and not for a tool call."""
    return request.tool == INTERRUPT and request.rule == INTERRUPT


def _read(prompt: str) -> str:
    """Read an answer. Ctrl-D and Ctrl-C count as an empty answer; other signals end the command."""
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
    if _is_question(request):
        console.print(f"{who} asks: {one_line(str(request.args.get('question')))}", style="bold", markup=False)
    else:
        _describe_call(console, who, request)

    # Each origin says where an untrusted value in the arguments has come from.
    for origin in request.origins:
        console.print(f"  {one_line(origin)}", style="yellow", markup=False, soft_wrap=True)
    if request.requester:
        console.print(f"  requested by {request.requester}: another person must approve it")
    console.print(f"  rule: {request.rule}, expires {request.expires.isoformat(timespec='seconds')}")


def _describe_call(console: Console, who: str, request: ApprovalRequest) -> None:
    """Show a tool call with its arguments, the values that it would change, its cost and its undo."""
    # An argument with several lines, such as a script, gets a block of its own: the user must be able to read it.
    blocks = {name: value for name, value in request.args.items() if isinstance(value, str) and "\n" in value}
    inline = [f"{name}={one_line(str(value))}" for name, value in request.args.items() if name not in blocks]
    console.print(f"{who} wants to call {request.tool}({', '.join(inline)})", style="bold")
    for name, text in blocks.items():
        console.print(f"  {name}:")
        console.print(indent(text, "    "), markup=False, soft_wrap=True)

    if request.current:
        console.print(f"  now: {one_line(in_words(request.current))}")
    console.print(f"  cost: {request.cost or 'unknown'}")
    console.print(f"  undo: {one_line(request.undo)}")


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
        call = f"{line.tool}({args})"
        if line.current:
            call += f"\nnow: {in_words(line.current)}"
        table.add_row(str(line.no), line.agent, call, str(line.price or ""), line.undo, line.asks or "")
    return table
