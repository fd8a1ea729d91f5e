"""What must be true in every state: the invariants of a saga that concern its protocol.

    I1     A key has at most one effect.
    I2     A saga ends committed, undone, or with exactly its residuals.
    I3     Steps are undone in reverse order, each once.
    I4     Undoing what never happened does nothing.
    I5     Refunds never exceed charges, and nothing is orphaned.
    I10    Every saga ends once its faults are over.
    I22    A run commits if its faults are transient, and can be resolved within its deadline.

The last two are not about a single state: ``search`` checks I10, and ``recovery`` checks I22.
"""

from tests.protocol.state import RUNNING, Effect, Run, State, Step, Tool
from tests.protocol.workflows import needs_recovery


def closing_run(state: State) -> Run | None:
    """The run that determines how the saga ended; None while a run is active, or lost and not recovered."""
    if any(run.state in RUNNING for run in state.runs) or needs_recovery(state):
        return None
    if state.revocation.state:
        return None if state.revocation.state == "lost" else state.revocation
    return state.recovery if state.saga.state == "lost" else state.saga


def has_ended(state: State) -> bool:
    """Whether the saga needs nothing more."""
    run = closing_run(state)
    return run is not None and run.state in {"committed", "compensated", "held"}


def violation(state: State) -> str | None:
    """The invariant that a state violates, if any."""
    if any(effect.made > 1 for effect in state.effects):
        return "I1: one key has two effects"
    if any(effect.undone > effect.made for effect in state.effects):
        return "I4, I5: more was undone than done"
    if state.overtaken:
        return "I3: a step was undone before a later one"
    run = closing_run(state)
    return None if run is None else _wrong_end(state, run)


def _wrong_end(state: State, run: Run) -> str | None:
    """How the end of a saga violates I2: it is committed, undone, or reports exactly what remains."""
    if state.saga.state == "committed" and run is state.recovery:
        return "I2: a committed saga was undone"
    has_undone = any(step.call == "done" and step.undo == "done" for step in run.steps)
    if state.has_committed and run is state.saga and run.state == "compensated" and has_undone:
        return "I2: a committed saga was undone"
    if run.state == "committed" and state.saga.cancelled and not _has_irreversible_effect(state):
        return "I2: a cancelled saga was committed"
    steps = zip(state.tools, run.steps, state.effects, strict=True)
    return next((why for step in steps if (why := _wrong_effect(state, run, *step)) is not None), None)


def _has_irreversible_effect(state: State) -> bool:
    return any(
        tool == "irreversible" and effect.in_effect for tool, effect in zip(state.tools, state.effects, strict=True)
    )


def _wrong_effect(state: State, run: Run, tool: Tool, step: Step, effect: Effect) -> str | None:
    """Why a step's effect does not agree with how its saga ended."""
    match run.state:
        case "committed" if effect.in_effect != (step.call == "done" and step.undo != "done"):
            return "I2: committed, but with other effects than reported"
        case "compensated" if effect.in_effect and not (run is state.revocation and tool == "irreversible"):
            return "I2: compensated, but an effect remains"
        case "held" if effect.in_effect and not step.may_be_in_effect:
            return "I2: an effect remains that is not a residual"
        case "held" if (
            step.undo == "residual" and not any(other.outage for other in state.effects) and not state.saga.reset
        ):
            return "I2: a residual, although its provider could undo it"
        case _:
            return None
