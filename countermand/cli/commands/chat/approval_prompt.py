"""Approvals in a conversation: show the user a call with its cost and its undo, and ask for a decision."""

from textwrap import indent

from rich.console import Console

from countermand.agents.turn.workflow import INTERRUPT
from countermand.cli.commands.chat.dry_run import plan_table
from countermand.cli.terminal.escaping import one_line
from countermand.cli.terminal.interruption import exit_requested
from countermand.saga.model.reports import ApprovalRequest, PlanLine
from countermand.saga.model.scripts import PlanScript
from countermand.tools.builtin.plan_script import run_plan_script


def ask(console: Console, request: ApprovalRequest) -> tuple[bool, str]:
    """Whether a call may run, where everything except yes means no; for a graph's question, also the answer."""
    describe(console, request)
    if request.tool == request.rule == INTERRUPT:
        answer = _read("Answer (text or JSON; nothing stops the turn): ")[:1000]
        return bool(answer), answer
    return _read("Approve? [y/N] ").lower() in {"y", "yes"}, ""


def _read(prompt: str) -> str:
    try:
        return input(prompt).strip()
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
