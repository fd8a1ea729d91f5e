"""A second model: one step that is rolled back, request by request, with every kind of provider.

The model of the saga assumes keys. Here the provider may lack keys, a probe or a fence; its probe may lag behind a call
or an undo; with a probe, an undo may return without effect; a request may arrive after its error, and after any later
one; the worker may pause for any time; and another party may hold the same resource. The only assumption is the tool's
window: within it, a request that was sent arrives or is lost, and a probe catches up. The executor checks at any
moments of that window, and once after it.
"""

from collections.abc import Iterator
from enum import Enum, auto
from itertools import product
from typing import Literal, NamedTuple

_ATTEMPTS = 3
_EMPTY_UNDOS = 2


class Provider(NamedTuple):
    """What a tool declares, truthfully."""

    key: bool
    probe: bool
    fence: bool


PROVIDERS = [Provider(key, probe, fence) for key, probe, fence in product((True, False), repeat=3) if key or not fence]


class Mistake(Enum):
    """What the executor must not do; the search finds a violation for each."""

    EMPTY_PROBE_IS_REFUSAL = auto()
    SUCCESS_ERASES_DOUBT = auto()
    UNDO_WITHOUT_EVIDENCE = auto()
    RETRY_WITHOUT_KEY = auto()
    NO_SECOND_CHECK = auto()
    EMPTY_CHECK_ENDS_WATCH = auto()
    LATE_RESULT_DROPPED = auto()
    UNDO_NOT_VERIFIED = auto()
    LAGGING_PROBE_VERIFIES = auto()


class StepState(NamedTuple):
    """A state of the model.

    Attributes:
        foreign: Whether another party holds the resource, so that the provider refuses the call.
        phase: What the executor does next, or what it has reported.
        attempts: How many were begun.
        stray: Whether one of them got no answer.
        result: Whether the executor has the call's result.
        found: Whether an undo has had evidence of the call's effect.
        sent: Requests on their way, whose answer nobody waits for.
        paused: Attempts that were given up before they sent their request.
        late_result: Whether such an attempt has reported its result.
        effects: How many of this step's effects exist.
        visible: Whether a probe finds an effect.
        empty_undos: How many undos have returned without effect.
        tombstone: Whether the provider rejects the step's key.
        harmed: Whether the other party's effect was undone.
    """

    foreign: bool
    phase: Literal["call", "undo", "window", "last check", "compensated", "in doubt"] = "call"
    attempts: int = 0
    stray: bool = False
    result: bool = False
    found: bool = False
    sent: int = 0
    paused: int = 0
    late_result: bool = False
    effects: int = 0
    visible: bool = False
    empty_undos: int = 0
    tombstone: bool = False
    harmed: bool = False


def violations(provider: Provider, mistake: Mistake | None = None) -> set[str]:
    """The invariants that are violated in any state in which nothing is left to happen."""
    todo = [StepState(foreign=False), StepState(foreign=True)]
    seen, violated = set(todo), set[str]()
    while todo:
        state = todo.pop()
        following = {*_executor(state, provider, mistake), *_world(state, provider, mistake)}
        if state.harmed:
            violated.add("something changed that the saga did not do")
        if not following and state.phase != "in doubt" and (state.effects or state.phase != "compensated"):
            violated.add("the report is false")
        if state.phase == "in doubt" and (provider.key or provider.probe):
            violated.add("a person is needed, although the provider can tell")
        todo += following - seen
        seen |= following
    return violated


def _arrived(state: StepState, provider: Provider) -> StepState | None:
    """The state after a call has arrived; None if it is refused."""
    if state.foreign or state.tombstone:
        return None
    return state._replace(effects=1 if provider.key else state.effects + 1)


def _world(state: StepState, provider: Provider, mistake: Mistake | None) -> Iterator[StepState]:
    landed = _arrived(state, provider)
    if state.sent:
        yield from (after._replace(sent=state.sent - 1) for after in (state, landed or state))
    if state.paused:
        yield state._replace(paused=state.paused - 1)
        if landed:
            yield landed._replace(paused=state.paused - 1, late_result=mistake is not Mistake.LATE_RESULT_DROPPED)
    if state.visible != bool(state.effects):
        yield state._replace(visible=not state.visible)


def _executor(state: StepState, provider: Provider, mistake: Mistake | None) -> Iterator[StepState]:
    match state.phase:
        case "call":
            yield from _call(state, provider, mistake)
        case "undo" | "last check":
            yield from _undo(state, provider, mistake)
        case "window":
            yield from _watch(state, provider, mistake)
        case "compensated" | "in doubt" if state.late_result:
            yield state._replace(phase="undo", result=True, late_result=False)
        case _:
            pass


def _call(state: StepState, provider: Provider, mistake: Mistake | None) -> Iterator[StepState]:
    """The attempts of a call that is given up or undone. ``recovery`` has those of one that is resolved."""
    if state.attempts:
        refused = mistake is Mistake.EMPTY_PROBE_IS_REFUSAL and provider.probe and not state.visible
        yield state._replace(phase="compensated" if refused else "undo")
    if state.attempts == (_ATTEMPTS if provider.key or mistake is Mistake.RETRY_WITHOUT_KEY else 1):
        return
    state = state._replace(attempts=state.attempts + 1)
    yield state._replace(stray=True, sent=state.sent + 1)
    yield state._replace(stray=True, paused=state.paused + 1)
    if landed := _arrived(state, provider):
        stray = state.stray and mistake is not Mistake.SUCCESS_ERASES_DOUBT
        yield landed._replace(phase="undo", result=True, stray=stray)
    elif not state.stray:
        yield state._replace(phase="compensated")


def _watch(state: StepState, provider: Provider, mistake: Mistake | None) -> Iterator[StepState]:
    """``recheck_undo``. A check within the window is like a first undo without a result."""
    is_over = not state.sent and state.visible == bool(state.effects)
    if is_over or mistake is Mistake.EMPTY_CHECK_ENDS_WATCH:
        yield state._replace(phase="last check", result=False)
    may_land_late = state.stray and not provider.fence and (provider.key or not state.found)
    if may_land_late and not is_over:
        yield state._replace(phase="undo", result=False)


def _undo(state: StepState, provider: Provider, mistake: Mistake | None) -> Iterator[StepState]:
    """``undo_step`` and ``SagaStep.awaits_recheck``."""
    was_visible = provider.probe and state.visible
    evidence = state.result or was_visible
    state = state._replace(found=state.found or evidence)
    may_land = state.stray and not provider.fence and (provider.key or not state.found)
    first = state.phase == "undo" and mistake is not Mistake.NO_SECOND_CHECK
    if not (provider.key or evidence or mistake is Mistake.UNDO_WITHOUT_EVIDENCE):
        yield state._replace(
            phase=("window" if may_land and first else "compensated") if provider.probe else "in doubt"
        )
        return
    for after, effective in _undo_answers(state, provider):
        # ``verified_undo``
        asked = provider.probe and (state.result or effective or provider.fence or state.phase != "undo")
        hidden = provider.probe and not was_visible and mistake is not Mistake.LAGGING_PROBE_VERIFIES
        doubtful = not provider.fence and (hidden or not effective) and (state.result or effective or was_visible)
        if asked and after.visible and mistake is not Mistake.UNDO_NOT_VERIFIED:
            yield after
        else:
            yield after._replace(phase="window" if (may_land or doubtful) and first else "compensated")


def _undo_answers(state: StepState, provider: Provider) -> Iterator[tuple[StepState, bool]]:
    """The states after an undo has returned, and whether it says that it had an effect."""
    state = state._replace(tombstone=provider.fence, harmed=state.foreign and not provider.key)
    undone = state._replace(effects=max(0, state.effects - 1))
    yield from ((after, state.effects > 0) for after in (undone, undone._replace(visible=undone.effects > 0)))
    # A fence declares that the provider knows a call at once.
    if provider.probe and state.effects and state.empty_undos < _EMPTY_UNDOS and (state.visible or not provider.fence):
        yield from ((state._replace(empty_undos=state.empty_undos + 1), claimed) for claimed in (True, False))
