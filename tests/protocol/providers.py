"""What a provider does with a request. A tool's contract, which ``countermand check`` verifies."""

from tests.protocol.rules import Rule, Rules
from tests.protocol.state import Effect, State


def change(state: State, no: int, effect: Effect) -> State:
    """The state with another effect of one step."""
    return state._replace(effects=(*state.effects[:no], effect, *state.effects[no + 1 :]))


def call(state: State, no: int, rules: Rules) -> tuple[State, bool]:
    """A call arrives; returns whether it succeeded. It has its effect once, and none after its undo."""
    effect = state.effects[no]
    if effect.tombstone:
        return state, False
    if effect.made and Rule.STEP_KEY in rules:
        # The same key gets the same answer.
        return state, True
    return change(state, no, effect._replace(made=effect.made + 1)), True


def undo(state: State, no: int, rules: Rules) -> tuple[State, bool]:
    """An undo arrives; returns whether it succeeded. Without an effect there is nothing to undo."""
    effect = state.effects[no]
    if effect.outage == "now":
        return state, False
    effective = effect.in_effect or (effect.made > 0 and Rule.UNDO_KEY not in rules)
    if effective and _overtakes(state, no):
        state = state._replace(overtaken=True)
    tombstone = state.tools[no] != "unfenced" and Rule.TOMBSTONE in rules
    return change(state, no, effect._replace(undone=effect.undone + effective, tombstone=tombstone)), True


def _overtakes(state: State, no: int) -> bool:
    """Whether an undo takes effect before that of a later step, unless that one's call may have been late."""
    if state.tools[no] == "optional":
        return False
    late = {
        later
        for ledger in (state.earlier, *(run.steps for run in state.runs))
        for later, step in enumerate(ledger)
        if step.call == "unknown" and state.tools[later] == "unfenced"
    }
    return any(
        effect.in_effect and state.tools[later] != "irreversible" and later not in late
        for later, effect in enumerate(state.effects[no + 1 :], start=no + 1)
    )
