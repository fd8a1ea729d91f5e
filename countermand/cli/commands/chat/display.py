"""What a chat shows of its saga: running steps, requests for approval, and revocations."""

from collections.abc import Iterable
from typing import Self

from markdown_it import MarkdownIt
from pydantic import JsonValue
from rich.console import Console, Group
from rich.live import Live
from rich.markdown import Markdown
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from countermand.agents.chat.workflows.graph_turn import INTERRUPT
from countermand.cli.terminal.console import confirm, one_line, visible
from countermand.cli.terminal.interruption import read_answer
from countermand.saga.model.exception_formatting import as_time, as_title
from countermand.saga.model.ids import short_reference
from countermand.saga.model.masking import why_never_stored
from countermand.saga.model.reports import (
    KEEP_THE_REST,
    NOTHING_LEFT,
    UNDONE,
    ApprovalRequest,
    CompensationStatus,
    ResidualStatus,
    SagaReport,
    SagaState,
)
from countermand.saga.model.types import CallOutcome, JsonObject
from countermand.saga.policy.approvals import MAX_REASON
from countermand.saga.revocation.preview import ExpectedOutcome, SagaPreview

_OUTCOMES = {
    None: ("running …", "yellow"),
    CallOutcome.DONE: ("done", "green"),
    CallOutcome.REFUSED: ("refused", "red"),
    CallOutcome.UNKNOWN: ("unknown", "magenta"),
}
_UNDOS = {
    CompensationStatus.NONE: ("", ""),
    CompensationStatus.PENDING: ("to be undone", "yellow"),
    CompensationStatus.DONE: ("undone", "cyan"),
    CompensationStatus.NOOP: ("nothing to undo", "cyan"),
    CompensationStatus.UNCLEAR: ("undo unclear", "bold red"),
    CompensationStatus.FAILED: ("UNDO FAILED", "bold red"),
}
_WATCHING = ("watching for a late request", "yellow")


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


class LiveStepDisplay:
    """Shows a saga's steps on a terminal. Prints nothing in a pipe."""

    def __init__(self, console: Console) -> None:
        self._live = Live(console=console, refresh_per_second=8)
        self._busy = Spinner("dots", style="yellow")
        self._table = Table.grid()
        self._text = Text()

    def __enter__(self) -> Self:
        # Rich prints nothing for a live display that was not started.
        if self._live.console.is_terminal:
            self._live.start()
            self._refresh()
        return self

    def __exit__(self, *_: object) -> None:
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
        self._live.update(Group(self._table, self._text or self._busy))


def _table(report: SagaReport) -> Table:
    """Lay out a saga's steps: number, tool, outcome, and the undo with its position in the rollback."""
    waiting = {pending.step_no: "waiting …" for pending in report.pending}
    watched_steps = {left.step_no for left in report.residuals if left.status is ResidualStatus.WATCHING}
    table = Table.grid(padding=(0, 2))
    for step in report.steps:
        outcome, colour = _OUTCOMES[step.outcome]
        if step.outcome is None:
            # A queued call is in the outbox until the commit. A waiting one is accepted, but not finished yet.
            outcome = "queued" if step.queued else waiting.get(step.no, outcome)

        undo, undo_colour = _UNDOS[step.compensation]
        if undo and step.undo_no:
            undo += f" ({step.undo_no})"

        is_gone = step.compensation in NOTHING_LEFT
        if step.no in watched_steps:
            is_gone = False
            undo, undo_colour = _WATCHING

        # The style is on a span, so that the cell's padding is not struck through.
        tool = Text().append(step.tool, "dim strike" if is_gone else "")
        table.add_row(
            f"  {step.no:>2}", tool, Text(outcome, style="dim" if is_gone else colour), Text(undo, style=undo_colour)
        )
    return table


# Approvals in a conversation: show the user a call with its cost and its undo, and ask for a decision.


def ask(console: Console, request: ApprovalRequest) -> tuple[bool, str]:
    """Ask the user about a waiting call, and return whether it is granted, with the reason to record.

    Anything but yes means no. If the request is a graph's interrupt, any answer grants it, and becomes the reason.
    """
    describe(console, request)
    if _is_interrupt(request):
        answer = _read_storable_answer(console)
        return bool(answer), answer
    return confirm(console, "Keep the rest?" if request.rule == KEEP_THE_REST else "Approve?"), ""


def _read_storable_answer(console: Console) -> str:
    """Ask until the answer can be sent as it is."""
    while True:
        answer = read_answer("Your answer (leave it empty to stop): ")
        why = f"it has over {MAX_REASON:,} characters" if len(answer) > MAX_REASON else why_never_stored(answer)
        if not why:
            return answer
        console.print(one_line(f"The answer was not sent, because {why}."), style="yellow", soft_wrap=True)


def _is_interrupt(request: ApprovalRequest) -> bool:
    """Whether a request stands for a graph's ``interrupt()``, and not for a tool call."""
    return request.tool == INTERRUPT and request.rule == INTERRUPT


def describe(console: Console, request: ApprovalRequest) -> None:
    """Show what waits for the user's decision. ``approvals list`` has the details for operators."""
    if request.rule == KEEP_THE_REST:
        console.print(one_line(str(request.args.get("question"))), style="bold", markup=False, soft_wrap=True)
    elif _is_interrupt(request):
        _describe_interrupt(console, request.args.get("question"))
    else:
        _describe_call(console, request)

    # Each origin says where an untrusted value in the arguments has come from.
    for origin in request.origins:
        console.print(f"  {one_line(origin)}", style="yellow", markup=False, soft_wrap=True)
    if request.requester:
        console.print(f"Requested by {request.requester}, so another person must approve it.")
    console.print(f"This waits for an answer until {as_time(request.expires)}.", style="dim")


def _describe_interrupt(console: Console, question: JsonValue) -> None:
    if isinstance(question, dict):
        console.print("The agent asks:", style="bold")
        _print_fields(console, question)
    else:
        console.print(f"The agent asks: {one_line(str(question))}", style="bold", markup=False, soft_wrap=True)


def _describe_call(console: Console, request: ApprovalRequest) -> None:
    """Show a tool call with its arguments, the values that it would change, its cost and its undo."""
    console.print(f"Approval needed: {one_line(as_title(request.tool))}", style="bold")
    _print_fields(console, request.args)
    # These values may be another customer's, so only the approver reads them.
    if request.current and not request.requester:
        console.print("The current values are:")
        _print_fields(console, request.current)
    if request.cost:
        console.print(f"It costs {request.cost}.")
    console.print(f"Undo: {one_line(request.undo)}", soft_wrap=True)


def _print_fields(console: Console, fields: JsonObject) -> None:
    for name, value in fields.items():
        for line in _field_lines(as_title(name), value):
            console.print(f"  {line}", markup=False, soft_wrap=True)


def _field_lines(label: str, value: JsonValue) -> list[str]:
    """Write a value without JSON's punctuation, and leave nothing out. Its parts are indented below its label."""
    match value:
        case dict() if value:
            parts = [line for name, item in value.items() for line in _field_lines(as_title(name), item)]
        case list() if value:
            parts = [line for number, item in enumerate(value, start=1) for line in _field_lines(str(number), item)]
        case str() if "\n" in value:
            # A text with several lines, such as a script, must be readable.
            parts = visible(value).split("\n")
        case bool():
            return [one_line(f"{label}: {'yes' if value else 'no'}")]
        case None | "" | [] | {}:
            return [one_line(f"{label}: (none)")]
        case _:
            return [one_line(f"{label}: {value}")]
    return [one_line(f"{label}:"), *(f"  {part}" for part in parts)]


# ``/undo``: the revocation of one request, for its customer. ``saga revoke`` shows operators the calls and values.


def show_undo_preview(console: Console, request: SagaPreview) -> None:
    """Show what revoking a request would do. It may only have changed an order, which then stays."""
    if request.why_left_whole:
        console.print(one_line(request.why_left_whole), soft_wrap=True)
        return
    can_be_undone = request.prospect is ExpectedOutcome.UNDO
    heading = "This undoes your last request, and none before it" if can_be_undone else "Your last request has no undo"
    show_lines(console, f"{heading}:", [step.for_customer for step in request.steps])
    if can_be_undone and request.amounts:
        console.print(f"You get {' and '.join(request.amounts)} back.")


def show_lines(console: Console, heading: str, lines: Iterable[str]) -> None:
    """Show a list of what is undone."""
    console.print(heading, style="bold")
    for line in lines:
        console.print(f"  {one_line(line)}", markup=False, soft_wrap=True)


def show_undo_result(console: Console, request: SagaPreview) -> None:
    """Show the result of revoking a request."""
    contact = f"Please contact us with the reference {short_reference(request.id)}."
    if request.state is None:
        console.print(one_line(request.why_left_whole or f"Nothing was undone. {contact}"), soft_wrap=True)
        return
    if request.state not in UNDONE:
        console.print(f"Your last request is not fully undone yet. {contact}", soft_wrap=True)
        return
    kept = [step.title for step in request.steps if step.prospect is ExpectedOutcome.IRREVERSIBLE]
    if request.state is SagaState.COMPENSATED:
        outcome = "Your last request is undone."
    elif kept:
        outcome = f"Your last request is undone, except for what can't be: {', '.join(kept)}."
    else:
        outcome = "Your last request is partly undone."
    money = f" You get {' and '.join(request.amounts)} back." if request.amounts else ""
    console.print(one_line(outcome + money), soft_wrap=True)
