"""A second model: one step that is rolled back, request by request, with every kind of provider.

The model of the saga assumes keys. Here the provider may lack keys, a probe or a fence; its probe may be stale; a
request may arrive after its error, and after any later one; the worker may pause for any time; and another party may
hold the same resource. The only assumption is the tool's window: within it, a request that was sent arrives or is lost,
and a probe catches up.
"""

from collections.abc import Iterator
from enum import Enum, auto
from itertools import product
from typing import Literal, NamedTuple

_ATTEMPTS = 3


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
    LATE_RESULT_DROPPED = auto()


class StepState(NamedTuple):
    """A state of the model.

    Attributes:
        foreign: Whether another party holds the resource, so that the provider refuses the call.
        phase: What the executor does next, or what it has reported.
        attempts: How many were begun.
        stray: Whether one of them got no answer.
        result: Whether the executor has the call's result.
        sent: Requests on their way, whose answer nobody waits for.
        paused: Attempts that were given up before they sent their request.
        late_result: Whether such an attempt has reported its result.
        effects: How many of this step's effects exist.
        visible: Whether a probe finds them.
        tombstone: Whether the provider rejects the step's key.
        harmed: Whether the other party's effect was undone.
    """

    foreign: bool
    phase: Literal["call", "undo", "window", "second check", "compensated", "in doubt"] = "call"
    attempts: int = 0
    stray: bool = False
    result: bool = False
    sent: int = 0
    paused: int = 0
    late_result: bool = False
    effects: int = 0
    visible: bool = False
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
    if state.effects and not state.visible:
        yield state._replace(visible=True)


def _executor(state: StepState, provider: Provider, mistake: Mistake | None) -> Iterator[StepState]:
    match state.phase:
        case "call":
            yield from _call(state, provider, mistake)
        case "undo" | "second check":
            yield _undo(state, provider, mistake)
        case "window" if not state.sent and (state.visible or not state.effects):
            yield state._replace(phase="second check", result=False)
        case "compensated" | "in doubt" if state.late_result:
            yield state._replace(phase="undo", result=True, late_result=False)
        case _:
            pass


def _call(state: StepState, provider: Provider, mistake: Mistake | None) -> Iterator[StepState]:
    """``call_forward`` and ``find_outcome``."""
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


def _undo(state: StepState, provider: Provider, mistake: Mistake | None) -> StepState:
    """``undo_step`` and ``Step.awaits_second_check``."""
    evidence = state.result or (provider.probe and state.visible)
    if provider.key or evidence or mistake is Mistake.UNDO_WITHOUT_EVIDENCE:
        harmed = state.foreign and not provider.key
        state = state._replace(
            effects=max(0, state.effects - 1), visible=False, tombstone=provider.fence, harmed=harmed
        )
    elif not provider.probe:
        return state._replace(phase="in doubt")
    may_land = state.stray and not provider.fence and (provider.key or not evidence)
    again = may_land and state.phase == "undo" and mistake is not Mistake.NO_SECOND_CHECK
    return state._replace(phase="window" if again else "compensated")
