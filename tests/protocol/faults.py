"""Faults, and what people do to a saga from outside. Each uses up one of the state's ``faults``."""

from tests.protocol import executor, providers
from tests.protocol.histories import all_runs, merge
from tests.protocol.rules import Rule, Rules
from tests.protocol.state import RUNNING, SENT, Ledger, Run, State, Step
from tests.protocol.workflows import (
    ROLES,
    Role,
    Successors,
    abandon,
    needs_recovery,
    record,
    revoke,
    wait_for_attempts,
)


def faults(state: State, rules: Rules) -> Successors:
    """Every fault that may happen now."""
    if not state.faults:
        return
    state = state._replace(faults=state.faults - 1)
    for role, run in zip(ROLES, state.runs, strict=True):
        if run.state in RUNNING:
            yield from lost_answers(state, role, run, rules)
            yield f"the {role} is terminated", terminate(state, role)
    yield from cancel(state, rules)
    yield from reset(state, rules)
    yield from interventions(state)


def lost_answers(state: State, role: Role, run: Run, rules: Rules) -> Successors:
    """An answer is lost, or an attempt times out before its request arrives. It is made again, or was the last one."""
    for no, step in enumerate(run.steps):
        if step.call in SENT:
            landed, _ = providers.call(state, no, rules)
            again = executor.change(run, no, call="sent" if step.call == "sent" else "sent again")
            yield f"the answer to {no + 1} is lost", record(landed, role, again)
            yield from _last_attempt(landed, role, run, no, rules, late=False)
            late = state._replace(late=state.late | {(no, "call")})
            yield f"{no + 1} times out", record(late, role, executor.change(run, no, call="sent again"))
            yield from _last_attempt(late, role, run, no, rules, late=True)
        is_refused = role == "saga" and state.has_committed and Rule.RESET_KEEPS in rules
        if step.undo in SENT and not is_refused:
            again = executor.change(run, no, undo="alone" if step.undo == "alone" else "sent")
            undone, _ = providers.undo(state, no, rules)
            yield f"the answer to the undo of {no + 1} is lost", record(undone, role, again)
            late = state._replace(late=state.late | {(no, "undo")})
            yield f"the undo of {no + 1} times out", record(late, role, again)
            if state.effects[no].in_effect:
                after = again if Rule.VERIFIED in rules else executor.undone(run, no, success=True, rules=rules)
                yield f"the undo of {no + 1} returns without effect", record(state, role, after)


def _last_attempt(state: State, role: Role, run: Run, no: int, rules: Rules, *, late: bool) -> Successors:
    """The outcome of a call whose attempts are spent: ``ForwardRecovery._conclude``."""
    name = f"the last attempt at {no + 1} {'times out' if late else 'loses its answer'}"
    tools = state.tools
    unknown = executor.answered(run, tools, no, "unknown" if Rule.UNKNOWN in rules else "refused")
    yield f"{name}, and so does its probe", record(state, role, unknown)
    if state.effects[no].in_effect:
        yield f"{name}; it landed", record(state, role, executor.answered(run, tools, no, "done"))
        return
    if late and Rule.NOT_LANDED in rules:
        if tools[no] != "irreversible":
            return
        state = wait_for_attempts(state, no, rules)
    yield f"{name}; it did not land", record(state, role, executor.answered(run, tools, no, "refused"))


def terminate(state: State, role: Role) -> State:
    """A workflow is terminated, or times out: it runs no more code."""
    run = state.runs[ROLES.index(role)]
    kept = state.history if role == "saga" else run
    after = "lost residuals" if kept.state == "needs attention" else "lost"
    return record(abandon(state, run), role, kept._replace(state=after))


def cancel(state: State, rules: Rules) -> Successors:
    """Somebody cancels the saga's workflow."""
    run = state.saga
    if run.state == "open" and not run.cancelled:
        after = state._replace(saga=run._replace(cancelled=True), history=state.history._replace(cancelled=True))
        yield "cancel", after
    if run.state == "compensating" and Rule.UNINTERRUPTED not in rules:
        for no, step in enumerate(run.steps):
            if step.undo == "sent":
                interrupted = executor.undone(run, no, success=False, rules=rules)
                yield f"cancel during the undo of {no + 1}", record(abandon(state, run), "saga", interrupted)


def reset(state: State, rules: Rules) -> Successors:
    """An operator resets the saga's workflow to an earlier point; a run that is active is terminated."""
    run = state.history
    if state.revocation.state or (run.reset and run.state != "open"):
        # Left out: resets of a revoked saga, and of a reset one that has taken over steps.
        return
    earlier = merge(state.earlier, run.steps)
    after = abandon(state, state.saga) if state.saga.state in RUNNING else state
    after = after._replace(earlier=earlier, recovery=state.recovery._replace(reset=state.recovery.state != ""))
    after = after._replace(has_committed=state.has_committed or run.state == "committed")
    if Rule.SAME_RUN in rules:
        # The recovery that a slow janitor starts finds another run than the janitor read.
        after = after._replace(stalled=())
    for kept in range(len(state.tools) + 1):
        steps = run.steps[:kept]
        if kept and (not steps[-1].call or any(step.call in SENT or step.call == "unknown" for step in steps)):
            continue
        begun = Run("open", _as_it_was(steps) + (Step(),) * (len(state.tools) - kept), reset=True)
        yield f"reset to step {kept}", record(after, "saga", begun)


def _as_it_was(steps: Ledger) -> Ledger:
    """These steps when the last one was called: only what was undone before a later call is undone by then."""
    return tuple(
        Step(step.call, "done" if step.undo == "done" and any(not later.undo for later in steps[no + 1 :]) else "")
        for no, step in enumerate(steps)
    )


def interventions(state: State) -> Successors:
    """A provider can't undo, a janitor is slow, or a committed saga is revoked."""
    run = state.saga
    for no, effect in enumerate(state.effects):
        if not effect.outage and state.tools[no] != "irreversible":
            yield f"an outage prevents the undo of {no + 1}", providers.change(state, no, effect._replace(outage="now"))
    if needs_recovery(state) and not state.stalled:
        yield "a slow janitor reads the histories", state._replace(stalled=all_runs(state))
    effects = any(t != "irreversible" and step.may_be_in_effect for t, step in zip(state.tools, run.steps, strict=True))
    if run.state == "committed" and effects and not state.revocation.state and state.recovery.state not in RUNNING:
        yield "revoke", revoke(state)
