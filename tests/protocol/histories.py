"""What a reader of Temporal's histories knows of a saga: ``saga.history``."""

from tests.protocol.state import RUNNING, Call, Ledger, State, Step, Undo

_CALLS: dict[Call, tuple[int, Call]] = {
    "": (0, ""),
    "refused": (1, "refused"),
    **dict.fromkeys(("sent", "sent again", "unknown"), (2, "unknown")),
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


def all_runs(state: State) -> Ledger:
    """The steps of all runs of all workflows: ``all_steps``, and ``steps_of_all_runs`` after a reset."""
    known = merge(state.earlier, state.history.steps, state.recovery.steps, state.revocation.steps)
    if state.recovery.state in RUNNING:
        # It is about to undo all of them.
        known = tuple(step._replace(undo=step.undo or "sent") for step in known)
    return known


def merge(*ledgers: Ledger) -> Ledger:
    """The union of several ledgers, in which the more certain outcome and undo win: ``merge_runs``."""
    return tuple(
        Step(
            max(_CALLS[step.call] for step in steps)[1],
            max(_UNDOS[step.undo] for step in steps)[1],
        )
        for steps in zip(*filter(None, ledgers), strict=True)
    )
