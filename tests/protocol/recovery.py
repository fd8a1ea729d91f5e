"""A model of forward recovery: one step that meets transient faults, request by request, with every kind of provider.

A request may be lost, or land after its error. A proxy may reject a request that it has forwarded, a worker may pause
before it sends one, and the probe may lag. The only assumptions are the tool's window, as in ``attempts``, and that the
faults end before the recovery deadline. The step must then have its effect exactly once, and commit.
"""

from collections.abc import Iterator
from enum import Enum, auto
from typing import Literal, NamedTuple

from tests.protocol.attempts import Provider

_FAULTS = 3


class Mistake(Enum):
    """What the executor must not do; the search finds a violation for each."""

    RESEND_WHILE_REQUEST_MAY_LAND = auto()
    RESEND_WHILE_PROBE_MAY_LAG = auto()
    RESEND_WHILE_WORKER_IS_PAUSED = auto()
    RESEND_WITHOUT_PROBE = auto()
    EMPTY_PROBE_ROLLS_BACK = auto()
    FOUND_EFFECT_IS_UNDONE = auto()


class CallState(NamedTuple):
    """A state of the model.

    Attributes:
        phase: What the executor does next, or how the step has ended.
        faults: How many more attempts may fail.
        sent: Requests on their way, whose answer nobody waits for.
        paused: Attempts that were given up before they sent their request.
        effects: How many of this step's effects exist.
        visible: Whether a probe finds an effect.
    """

    phase: Literal["call", "recover", "committed", "rolled back", "in doubt"] = "call"
    faults: int = _FAULTS
    sent: int = 0
    paused: int = 0
    effects: int = 0
    visible: bool = False


def violations(provider: Provider, mistake: Mistake | None = None) -> set[str]:
    """The invariants that are violated in any state in which nothing is left to happen."""
    todo = [CallState()]
    seen = set(todo)
    violated = set[str]()
    while todo:
        state = todo.pop()
        following = {*_executor(state, provider, mistake), *_world(state, provider)}
        if not following and state.phase == "committed" and state.effects != 1:
            violated.add(f"I1, I2: committed with {state.effects} effects")
        if not following and state.phase != "committed" and (provider.key or provider.probe):
            violated.add(f"I22: {state.phase}, although the faults were transient")
        todo += following - seen
        seen |= following
    return violated


def _landed(state: CallState, provider: Provider) -> CallState:
    return state._replace(effects=1 if provider.key else state.effects + 1)


def _world(state: CallState, provider: Provider) -> Iterator[CallState]:
    if state.sent:
        yield state._replace(sent=state.sent - 1)
        yield _landed(state, provider)._replace(sent=state.sent - 1)
    if state.paused:
        yield state._replace(paused=state.paused - 1, sent=state.sent + 1)
    if state.effects and not state.visible:
        yield state._replace(visible=True)


def _executor(state: CallState, provider: Provider, mistake: Mistake | None) -> Iterator[CallState]:
    if state.phase == "call":
        yield from _attempt(state, provider)
    elif state.phase == "recover":
        yield from _decide(state, provider, mistake)


def _attempt(state: CallState, provider: Provider) -> Iterator[CallState]:
    """``ForwardRecovery._attempt``."""
    yield _landed(state, provider)._replace(phase="committed")
    if not state.faults:
        return
    failed = state._replace(phase="recover", faults=state.faults - 1)
    yield failed
    yield _landed(failed, provider)
    yield failed._replace(sent=state.sent + 1)
    yield failed._replace(paused=state.paused + 1)


def _decide(state: CallState, provider: Provider, mistake: Mistake | None) -> Iterator[CallState]:
    """``ForwardRecovery._decide``. It yields nothing while the executor waits."""
    if provider.probe and state.visible:
        yield state._replace(phase="rolled back" if mistake is Mistake.FOUND_EFFECT_IS_UNDONE else "committed")
    elif provider.key or mistake is Mistake.RESEND_WITHOUT_PROBE:
        yield state._replace(phase="call")
    elif not provider.probe:
        yield state._replace(phase="in doubt")
    elif _is_window_over(state, mistake):
        yield state._replace(phase="rolled back" if mistake is Mistake.EMPTY_PROBE_ROLLS_BACK else "call")


def _is_window_over(state: CallState, mistake: Mistake | None) -> bool:
    """The window begins when an attempt really ends, and outlasts both its request and the probe's lag."""
    has_paused_attempt = state.paused and mistake is not Mistake.RESEND_WHILE_WORKER_IS_PAUSED
    has_request = state.sent and mistake is not Mistake.RESEND_WHILE_REQUEST_MAY_LAND
    has_hidden_effect = state.effects and mistake is not Mistake.RESEND_WHILE_PROBE_MAY_LAG
    return not (has_paused_attempt or has_request or has_hidden_effect)
