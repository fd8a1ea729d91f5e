"""A third model: a saga that queues two irreversible calls, and makes a call that is pending, as its undo may be.

The provider finishes, fails or stays silent. Each completion arrives at any later time, any number of times, or never.
A deadline, a cancel or a termination can come in every state. Completions are true, and an undo that reports success
for a pending call has stopped it, unless a probe can show otherwise.
"""

from collections.abc import Iterator
from enum import Enum, auto
from itertools import product
from typing import Literal, NamedTuple

_QUEUED = 2


class Provider(NamedTuple):
    """Whether a call can be probed, an undo finds a pending call, and an undo can look up its own progress."""

    probe: bool
    recall: bool
    undo_polled: bool


PROVIDERS = [Provider(*offers) for offers in product((True, False), repeat=3)]


class Mistake(Enum):
    """What the executor must not do; the search finds a violation for each."""

    PENDING_CALL_IS_DONE = auto()
    DEADLINE_IS_REFUSAL = auto()
    RECALL_NOT_CHECKED = auto()
    PENDING_UNDO_IS_DONE = auto()
    ANY_UNDO_IS_POLLED = auto()
    LATE_FAILURE_DROPPED = auto()
    LAST_COMPLETION_WINS = auto()
    SENT_BEFORE_COMMIT = auto()
    RECOVERY_IGNORES_OUTBOX = auto()


class WaitState(NamedTuple):
    """A state of the model.

    Attributes:
        phase: What the executor does next, or what it has reported.
        result: Whether the executor has the call's result.
        call: The call at its provider.
        refund: The undo at its provider; ``reverted`` if it failed after it had succeeded.
        failure_seen: Whether the executor has received the failure of the undo.
        refunded_twice: Whether a second refund was requested.
        mails: How many queued calls were made.
    """

    phase: Literal["wait", "open", "commit", "undo", "undo pending", "committed", "compensated", "attention"] = "wait"
    result: bool = False
    call: Literal["pending", "done", "failed"] = "pending"
    refund: Literal["", "pending", "done", "failed", "reverted"] = ""
    failure_seen: bool = False
    refunded_twice: bool = False
    mails: int = 0


def violations(provider: Provider, mistake: Mistake | None = None) -> set[str]:
    """The invariants that are violated in any reachable state."""
    todo = [WaitState()]
    seen = set(todo)
    while todo:
        state = todo.pop()
        following = {*_provider(state), *_news(state, mistake), *_executor(state, provider, mistake)}
        todo += following - seen
        seen |= following
    return {violated for state in seen for violated in _violated(state)}


def _violated(state: WaitState) -> Iterator[str]:
    # Nobody can know of a reverted refund before its provider says so.
    refunded = state.refund == "done" or (state.refund == "reverted" and not state.failure_seen)
    if state.phase == "compensated" and (state.mails or not (state.call == "failed" or refunded)):
        yield "compensated, but an effect remains or may follow"
    if state.phase == "committed" and (state.call, state.refund, state.mails) != ("done", "", _QUEUED):
        yield "committed without all effects"
    if state.refunded_twice:
        yield "more was undone than done"


def _provider(state: WaitState) -> Iterator[WaitState]:
    if state.call == "pending":
        yield from (state._replace(call=end) for end in ("done", "failed"))
    if state.refund == "pending":
        yield from (state._replace(refund=end) for end in ("done", "failed"))
    if state.refund == "done":
        yield state._replace(refund="reverted")


def _news(state: WaitState, mistake: Mistake | None) -> Iterator[WaitState]:
    """A completion arrives, or a check says the same: ``await_outcome`` and ``deliver_completion``."""
    if state.phase in {"wait", "undo", "attention"} and not state.result:
        if state.call == "done":
            yield state._replace(result=True, phase="open" if state.phase == "wait" else "undo")
        if state.call == "failed":
            yield state._replace(phase="compensated")
    if state.refund in {"done", "reverted"} and (not state.failure_seen or mistake is Mistake.LAST_COMPLETION_WINS):
        yield state._replace(phase="compensated")
    if state.refund in {"failed", "reverted"}:
        dropped = state.phase == "compensated" and mistake is Mistake.LATE_FAILURE_DROPPED
        yield state._replace(failure_seen=True, phase=state.phase if dropped else "attention")


def _executor(state: WaitState, provider: Provider, mistake: Mistake | None) -> Iterator[WaitState]:
    match state.phase:
        case "wait":
            yield state._replace(phase="compensated" if mistake is Mistake.DEADLINE_IS_REFUSAL else "undo")
            if mistake is Mistake.PENDING_CALL_IS_DONE:
                yield state._replace(phase="open")
        case "open":
            yield state._replace(phase="commit")
            yield state._replace(phase="undo", mails=int(mistake is Mistake.SENT_BEFORE_COMMIT))
        case "commit":
            yield from _send(state, mistake)
        case "undo":
            yield from _undo(state, provider, mistake)
        case "undo pending":
            yield state._replace(phase="attention")
            yield state._replace(refunded_twice=mistake is Mistake.ANY_UNDO_IS_POLLED and not provider.undo_polled)
        case _:
            pass


def _send(state: WaitState, mistake: Mistake | None) -> Iterator[WaitState]:
    """``Outbox.send``: the next call is made, or it is refused, or the workflow is terminated before it."""
    if state.mails == _QUEUED:
        yield state._replace(phase="committed")
        return
    yield state._replace(mails=state.mails + 1)
    after_pivot = "committed" if mistake is Mistake.RECOVERY_IGNORES_OUTBOX else "attention"
    yield state._replace(phase=after_pivot if state.mails else "undo")


def _undo(state: WaitState, provider: Provider, mistake: Mistake | None) -> Iterator[WaitState]:
    """``undo_without_result``; first, the end of its retries."""
    yield state._replace(phase="attention")
    if state.call == "done" and (state.result or provider.probe or provider.recall):
        phase = "compensated" if mistake is Mistake.PENDING_UNDO_IS_DONE else "undo pending"
        yield state._replace(phase=phase, result=True, refund="pending", refunded_twice=bool(state.refund))
    elif provider.recall:
        yield state._replace(phase="compensated", call="failed")
        if provider.probe and mistake is Mistake.RECALL_NOT_CHECKED:
            yield state._replace(phase="compensated")
