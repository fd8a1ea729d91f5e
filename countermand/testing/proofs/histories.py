"""What a reader of Temporal's histories knows of a saga: ``saga.queries``."""

from countermand.testing.proofs.rules import Rule, Rules
from countermand.testing.proofs.state import RUNNING, Call, Ledger, Run, State, Step, Tool, Undo

_CALLS: dict[Call, tuple[int, Call]] = {
    "": (0, ""),
    "refused": (1, "refused"),
    **dict.fromkeys(("local", "sent", "sent again", "unknown"), (2, "unknown")),
    "done": (3, "done"),
}
"""How certain each outcome is, and how a history shows it."""

_UNDOS: dict[Undo, tuple[int, Undo]] = {
    **dict.fromkeys(("", "due"), (0, "")),
    **dict.fromkeys(("sent", "alone"), (1, "sent")),
    **dict.fromkeys(("due again", "failed"), (2, "failed")),
    **dict.fromkeys(("residual", "given up"), (3, "residual")),
    "done": (4, "done"),
}


def all_runs(state: State, rules: Rules) -> Ledger:
    """The steps of all runs of all workflows: ``all_steps``, and ``steps_of_all_runs`` after a reset."""
    known = merge(state.earlier, recorded(state.history, state.tools), state.recovery.steps, state.revocation.steps)
    if Rule.DERIVED in rules and (state.history.state == "lost" or state.history.task_lost or state.history.reset):
        known = _with_derived(known, state.tools)
    if state.recovery.state in RUNNING:
        # It is about to undo all of them.
        known = tuple(step._replace(undo=step.undo or "sent") for step in known)
    return known


def recorded(run: Run, tools: tuple[Tool, ...]) -> Ledger:
    """The saga's ledger as its history shows it. An undo's activity names the next ones, which it may undo too."""
    if run.state not in {"compensating", "lost"}:
        return run.steps
    return tuple(
        step._replace(undo="sent") if step.undo == "due" and tool == "local" else step
        for step, tool in zip(run.steps, tools, strict=True)
    )


def merge(*ledgers: Ledger) -> Ledger:
    """The union of several ledgers, in which the more certain outcome and undo win: ``merge_runs``."""
    return tuple(
        Step(
            max(_CALLS[step.call] for step in steps)[1],
            max(_UNDOS[step.undo] for step in steps)[1],
        )
        for steps in zip(*filter(None, ledgers), strict=True)
    )


def _with_derived(known: Ledger, tools: tuple[Tool, ...]) -> Ledger:
    """Add the calls that a worker may have made in a lost workflow task: ``unrecorded_calls``."""
    steps = list(known)
    for no, tool in enumerate(tools):
        if not steps[no].call:
            if tool != "local":
                break
            steps[no] = Step("unknown")
    return tuple(steps)
