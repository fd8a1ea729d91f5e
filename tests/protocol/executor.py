"""What the saga executor decides from its ledger alone.

The model's workflows and the check of real histories share these functions.
"""

from collections.abc import Collection

from tests.protocol.rules import Rule, Rules
from tests.protocol.state import IN_ORDER, SENT, Call, Ledger, Run, Step, Tool, Undo


def change(run: Run, no: int, *, call: Call | None = None, undo: Undo | None = None) -> Run:
    """The run with another state of one step."""
    old = run.steps[no]
    new = Step(old.call if call is None else call, old.undo if undo is None else undo)
    return run._replace(steps=(*run.steps[:no], new, *run.steps[no + 1 :]))


def pivoted(run: Run, tools: tuple[Tool, ...]) -> bool:
    """Whether an irreversible step has run, or is running."""
    return any(tool == "irreversible" and step.may_be_in_effect for tool, step in zip(tools, run.steps, strict=True))


def may_call(run: Run, tools: tuple[Tool, ...], no: int, rules: Rules) -> bool:
    """Whether a step may be called now: ``WorkflowSaga.register`` and ``StepRunner``."""
    if run.steps[no].call or not _is_open(run, tools, rules):
        return False
    return tools[no] != "irreversible" or Rule.SIBLINGS not in rules or not is_busy(run)


def _is_open(run: Run, tools: tuple[Tool, ...], rules: Rules) -> bool:
    """Whether the saga takes steps. After its pivot, a cancel comes too late: ``WorkflowSaga._check_open``."""
    cancelled = run.cancelled and Rule.CANCEL in rules and not pivoted(run, tools)
    return run.state == "open" and not cancelled


def is_busy(run: Run) -> bool:
    """Whether a call or an undo of the workflow has not ended."""
    return any(step.call in SENT or step.undo in IN_ORDER | SENT for step in run.steps)


def may_commit(run: Run, tools: tuple[Tool, ...], rules: Rules) -> bool:
    """Whether the saga may be committed: ``WorkflowSaga.commit``."""
    return _is_open(run, tools, rules) and not is_busy(run)


def answered(run: Run, tools: tuple[Tool, ...], no: int, outcome: Call) -> Run:
    """The run after a call has ended: ``StepRunner._apply_failure_policy``."""
    if outcome == "unknown" and tools[no] == "optional":
        return change(run, no, call=outcome, undo="alone")
    run = change(run, no, call=outcome)
    return run._replace(state="failed") if outcome == "unknown" and run.state == "open" else run


def stopped(run: Run) -> Run:
    """The run without the calls and undos that were running: ``_stop``."""
    stopped = tuple(
        Step("unknown" if step.call in SENT else step.call, "failed" if step.undo in SENT else step.undo)
        for step in run.steps
    )
    return _not_due(run._replace(steps=stopped))


def with_orphans(run: Run, earlier: Ledger) -> Run:
    """The run with the steps of earlier runs that it lacks and that may be in effect: ``orphaned_steps``."""
    return run._replace(
        steps=tuple(
            other if not step.call and other.unsettled else step for step, other in zip(run.steps, earlier, strict=True)
        )
    )


def roll_back(run: Run, tools: tuple[Tool, ...], rules: Rules, *, orphans: bool) -> Run:
    """The run as it begins its rollback, or settles a saga past its pivot: ``roll_back``."""
    if not pivoted(run, tools) or Rule.PIVOT not in rules:
        return revoke(run, tools)
    if not orphans and all(step.call != "unknown" or step.undo == "done" for step in run.steps):
        return run._replace(state="committed")
    residuals = tuple(step._replace(undo="residual") if step.may_be_in_effect else step for step in run.steps)
    return run._replace(state="needs attention", steps=residuals)


def revoke(run: Run, tools: tuple[Tool, ...]) -> Run:
    """The run as it begins to undo everything that can be undone: ``undo_all_steps``."""
    return _to_undo(run, tools)._replace(state="compensating")


def _not_due(run: Run) -> Run:
    """The run without the undos that it has not begun."""
    back: dict[Undo, Undo] = {"due": "", "due again": "failed"}
    return run._replace(steps=tuple(step._replace(undo=back.get(step.undo, step.undo)) for step in run.steps))


def _to_undo(run: Run, tools: tuple[Tool, ...]) -> Run:
    """Mark what has to be undone."""
    return run._replace(
        steps=tuple(
            step._replace(undo="due again" if step.undo else "due")
            if step.may_be_in_effect and tool != "irreversible" and step.call not in SENT
            else step
            for step, tool in zip(run.steps, tools, strict=True)
        )
    )


def may_undo(run: Run, no: int, rules: Rules) -> bool:
    """Whether a step may be undone now: ``undo_in_reverse``."""
    due = [other for other, step in enumerate(run.steps) if step.undo in {"due", "due again"}]
    busy = any(step.undo == "sent" for step in run.steps)
    return no in due and not busy and no == (max(due) if Rule.REVERSE in rules else min(due))


def undone(run: Run, no: int, *, success: bool, rules: Rules, unordered: Collection[int] = ()) -> Run:
    """The run after an undo has ended; ``unordered`` steps neither wait nor make others wait: ``waiting_undos``."""
    if success:
        return change(run, no, undo="done")
    if run.state == "compensating":
        for other, step in enumerate(run.steps):
            waits = Rule.STRICT_ORDER in rules and no not in unordered and other not in unordered
            if waits and step.undo in {"due", "due again"}:
                run = change(run, other, undo="residual")
        return change(run, no, undo="residual")
    run = change(run, no, undo="failed")
    return _not_due(run)._replace(state="failed")


def closed(run: Run) -> Run:
    """The run after its last undo."""
    left = any(step.undo == "residual" for step in run.steps)
    return run._replace(state="needs attention" if left else "compensated")
