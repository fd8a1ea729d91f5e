"""The steps of the workflows: the saga's own, its recovery and revocation, the janitor, and an operator."""

from collections.abc import Iterator
from typing import Literal

from tests.protocol import executor, providers
from tests.protocol.histories import all_runs
from tests.protocol.rules import Rule, Rules
from tests.protocol.state import IN_ORDER, RUNNING, SENT, Ledger, Request, Run, State

Successors = Iterator[tuple[str, State]]
"""What may happen next: its name, and the state that follows."""

Role = Literal["saga", "recovery", "revocation"]
ROLES: tuple[Role, ...] = ("saga", "recovery", "revocation")


def record(state: State, role: Role, run: Run) -> State:
    """Change a run, by a command or an event that Temporal records."""
    match role:
        case "saga":
            return state._replace(saga=run, history=run)
        case "recovery":
            return state._replace(recovery=run)
        case "revocation":
            return state._replace(revocation=run)


def abandon(state: State, run: Run) -> State:
    """Nobody waits for the answers to a run's requests any more; they may still arrive."""
    late: set[Request] = {(no, "call") for no, step in enumerate(run.steps) if step.call in SENT}
    for no, step in enumerate(run.steps):
        if step.undo in SENT:
            late.add((no, "undo"))
    return state._replace(late=state.late | late) if late else state


def wait_for_attempts(state: State, no: int, rules: Rules) -> State:
    """Wait for as long as an attempt may run: after that, none is on its way."""
    return state._replace(late=state.late - {(no, "call")}) if Rule.TIME_LIMIT in rules else state


def saga(state: State, rules: Rules) -> Successors:
    """The workflow's own code, which may decide anything, as a language model may."""
    if state.saga.state not in {"open", "failed"}:
        return
    if not executor.pivoted(state.saga, state.tools):
        for no in range(len(state.tools)):
            if executor.may_call(state.saga, state.tools, no, rules):
                yield from _call(state, no, rules)
    yield from _commit(state, rules)
    yield from _roll_back(state, rules)


def _commit(state: State, rules: Rules) -> Successors:
    run = state.saga
    if not executor.may_commit(run, state.tools, rules):
        return
    if run.reset and _conflict(state, len(state.tools), rules):
        yield "the reset run finds a conflict", record(state, "saga", run._replace(state="failed"))
    else:
        yield "commit", record(state, "saga", run._replace(state="committed"))


def _call(state: State, no: int, rules: Rules) -> Successors:
    run = state.saga
    if run.reset and _conflict(state, no, rules):
        yield "the reset run finds a conflict", record(state, "saga", run._replace(state="failed"))
        return
    if run.reset and Rule.RESET_RECALLS in rules:
        outcome = all_runs(state)[no].call
        recalled = executor.answered(run, state.tools, no, outcome) if outcome else run._replace(state="failed")
        yield f"call {no + 1} is recalled", record(state, "saga", recalled)
        return
    sent = executor.change(run, no, call="sent")
    yield f"call {no + 1}", record(state, "saga", sent) if Rule.RECORD_FIRST in rules else state._replace(saga=sent)


def _conflict(state: State, before: int, rules: Rules) -> bool:
    """Whether a reset run can't continue from what its earlier runs did: ``reset_conflict``."""
    earlier = all_runs(state)
    if before < len(earlier) and earlier[before].undo:
        return True
    return any(
        (Rule.RESET_UNDOS in rules and step.call == "done" and step.may_be_in_effect and known.undo != "")
        or (Rule.RESET_CALLS in rules and not step.call and known.unsettled)
        for step, known in zip(state.saga.steps[:before], earlier, strict=False)
    )


def _roll_back(state: State, rules: Rules) -> Successors:
    run = state.saga
    if any(tool == "irreversible" and step.call in SENT for tool, step in zip(state.tools, run.steps, strict=True)):
        # It is left to finish.
        return
    earlier = all_runs(state) if run.reset and Rule.RESET_CALLS in rules else ()
    yield "roll back", begin_rollback(state, "saga", run, earlier, rules)


def begin_rollback(state: State, role: Role, run: Run, earlier: Ledger, rules: Rules) -> State:
    """Stop what runs, find out about irreversible steps, and begin to undo: ``roll_back``."""
    if Rule.STOP_FIRST in rules:
        state, run = abandon(state, run), executor.stopped(run)
    whole = executor.with_orphans(run, earlier) if earlier else run
    orphans = whole != run
    for no, tool in enumerate(state.tools):
        if tool == "irreversible" and whole.steps[no].call == "unknown":
            state = wait_for_attempts(state, no, rules)
            whole = executor.change(whole, no, call="done" if state.effects[no].in_effect else "refused")
    return record(state, role, executor.roll_back(whole, state.tools, rules, orphans=orphans))


def undo(state: State, role: Role, run: Run, rules: Rules) -> Successors:
    """Undo the next step, or close the rollback."""
    for no in range(len(run.steps)):
        if executor.may_undo(run, no, rules):
            yield f"undo {no + 1}", record(state, role, executor.change(run, no, undo="sent"))
    if run.state == "compensating" and not any(step.undo in IN_ORDER for step in run.steps):
        ended = executor.closed(run)
        yield f"the {role} is {ended.state}", record(_checked_again(state, run, rules), role, ended)
    if run.state == "needs attention" and Rule.RESIDUALS in rules:
        yield "its residuals are held", record(state, role, run._replace(state="held"))


def _checked_again(state: State, run: Run, rules: Rules) -> State:
    """The second checks, as one transition that outlasts any outage; ``attempts`` has them request by request."""
    for no, step in enumerate(run.steps):
        if state.tools[no] == "unfenced" and step == ("unknown", "done") and Rule.SECOND_CHECK in rules:
            effect = state.effects[no]
            undone = effect._replace(undone=effect.undone + effect.in_effect)
            state = providers.change(wait_for_attempts(state, no, rules), no, undone)
    return state


def answers(state: State, role: Role, run: Run, rules: Rules) -> Successors:
    """A provider answers a request, and the workflow receives the answer."""
    for no, step in enumerate(run.steps):
        if step.call in SENT:
            yield from _answer_call(state, role, run, no, rules)
        if step.undo in SENT and role == "saga" and state.has_committed and Rule.RESET_KEEPS in rules:
            refused = executor.undone(run, no, success=False, rules=rules)
            yield f"the undo of {no + 1} is refused", record(state, role, refused)
        elif step.undo in SENT:
            after, success = providers.undo(state, no, rules)
            ended = executor.undone(run, no, success=success, rules=rules)
            yield f"{no + 1} is undone" if success else f"{no + 1} can't be undone", record(after, role, ended)


def _answer_call(state: State, role: Role, run: Run, no: int, rules: Rules) -> Successors:
    call = run.steps[no].call
    refused = "unknown" if call == "sent again" and Rule.REFUSED_AGAIN in rules else "refused"
    after, success = providers.call(state, no, rules)
    ended = executor.answered(run, state.tools, no, "done" if success else refused)
    yield f"{no + 1} is {'done' if success else 'refused'}", record(after, role, ended)
    if not state.effects[no].made:
        ended = executor.answered(run, state.tools, no, refused)
        yield f"{no + 1} is declined", record(state, role, ended)


def needs_recovery(state: State) -> bool:
    """Whether the saga's workflow is lost, and no recovery has undone it since: ``needs_recovery``."""
    recovered = state.recovery.state not in {"", "lost"} and not state.recovery.reset
    return state.saga.state == "lost" and not recovered and state.recovery.state not in RUNNING


def janitor(state: State, rules: Rules) -> Successors:
    """The janitor recovers what was lost, from the histories."""
    is_active = state.saga.state in RUNNING and not state.recovery.state
    if (needs_recovery(state) and Rule.JANITOR in rules) or (is_active and Rule.ONE_RUN not in rules):
        yield "the janitor recovers the saga", recover(state, all_runs(state), rules)
    if state.stalled:
        # Temporal starts no second workflow with the id of a running or a completed one.
        free = state.recovery.state in {"", "lost"} or needs_recovery(state)
        after = state._replace(stalled=())
        yield "the slow janitor continues", recover(after, state.stalled, rules) if free else after
    if state.revocation.state == "lost":
        yield "the janitor resumes the revocation", revoke(state)
    for role, run in zip(ROLES, state.runs, strict=True):
        if run.state == "lost residuals":
            yield "the janitor holds the residuals", record(state, role, run._replace(state="held"))


def recover(state: State, steps: Ledger, rules: Rules) -> State:
    """Start a recovery with these steps. It has sent none of their requests itself."""
    return begin_rollback(state, "recovery", executor.stopped(Run("open", steps)), (), rules)


def revoke(state: State) -> State:
    """Start a revocation."""
    return record(state, "revocation", executor.revoke(Run("open", all_runs(state)), state.tools))


def operator(state: State, rules: Rules) -> Successors:
    """Residuals heal in reverse order, or an operator gives them up."""
    for role, run in zip(ROLES, state.runs, strict=True):
        if run.state != "held":
            continue
        for no, step in enumerate(run.steps):
            if step.undo == "residual":
                yield f"an operator gives up {no + 1}", record(state, role, executor.change(run, no, undo="given up"))
                waits = any(later.undo in {"residual", "given up"} for later in run.steps[no + 1 :])
                if state.tools[no] != "irreversible" and state.effects[no].outage != "now" and not waits:
                    # By then, no attempt can run any more.
                    after, _ = providers.undo(wait_for_attempts(state, no, rules), no, rules)
                    yield f"the undo of {no + 1} heals", record(after, role, executor.change(run, no, undo="done"))


def environment(state: State, rules: Rules) -> Successors:
    """Late requests arrive, and outages end."""
    for no, what in sorted(state.late):
        after, _ = providers.call(state, no, rules) if what == "call" else providers.undo(state, no, rules)
        yield f"the late {what} of {no + 1} arrives", after._replace(late=after.late - {(no, what)})
    for no, effect in enumerate(state.effects):
        if effect.outage == "now":
            yield f"the outage of {no + 1} ends", providers.change(state, no, effect._replace(outage="over"))


def progress(state: State, rules: Rules) -> Successors:
    """Everything that happens without a fault."""
    yield from saga(state, rules)
    for role, run in zip(ROLES, state.runs, strict=True):
        if run.state in RUNNING:
            yield from undo(state, role, run, rules)
            yield from answers(state, role, run, rules)
    yield from janitor(state, rules)
    yield from operator(state, rules)
    yield from environment(state, rules)
