"""A model of forward recovery, in which the executor's own ``decide`` takes every decision.

One call writes two rows. A request may be lost before either row, or land after its error. A worker may pause before it
sends one, a key may expire, and the probe may fail, or lag behind each row and each undo. The only assumptions are that
the sum of the declared delays is true, and that the faults end before the recovery deadline.

No row may ever exist twice, a commit must have both rows, and the step must commit wherever its declaration allows.
"""

from collections.abc import Iterator
from dataclasses import replace
from enum import Enum, auto
from itertools import product, starmap
from typing import Literal, NamedTuple

from countermand.saga.execution.recovery_rules import ProbeFinding, RecoveryAction, RecoveryEvidence, decide

_FAULTS = 3

Rows = tuple[int, ...]
_ROWS: Rows = (1, 2)

_FINDINGS = (ProbeFinding.NOTHING, ProbeFinding.PART, ProbeFinding.EFFECT)
"""By the number of rows that the probe shows."""


class Tool(NamedTuple):
    """What a tool declares, truthfully."""

    key: bool
    probe: bool
    undo: bool
    resumes: bool


TOOLS = [tool for tool in starmap(Tool, product((True, False), repeat=4)) if tool.probe or not tool.resumes]


class Mistake(Enum):
    """What the executor must not do; the search finds a violation for each."""

    RESEND_WHILE_REQUEST_MAY_LAND = auto()
    RESEND_WHILE_PROBE_MAY_LAG = auto()
    RESEND_WHILE_WORKER_IS_PAUSED = auto()
    RESEND_WITHOUT_PROBE = auto()
    RESEND_WITH_EXPIRED_KEY = auto()
    RESEND_OVER_A_PART = auto()
    FAILED_PROBE_IS_EMPTY = auto()
    PART_IS_ADOPTED = auto()
    EMPTY_PROBE_ROLLS_BACK = auto()
    FOUND_EFFECT_IS_UNDONE = auto()


_MISREAD: dict[tuple[Mistake | None, ProbeFinding], ProbeFinding] = {
    (Mistake.RESEND_WITHOUT_PROBE, ProbeFinding.CANNOT_TELL): ProbeFinding.NOTHING,
    (Mistake.RESEND_OVER_A_PART, ProbeFinding.PART): ProbeFinding.NOTHING,
    (Mistake.FAILED_PROBE_IS_EMPTY, ProbeFinding.UNAVAILABLE): ProbeFinding.NOTHING,
    (Mistake.PART_IS_ADOPTED, ProbeFinding.PART): ProbeFinding.EFFECT,
    (Mistake.EMPTY_PROBE_ROLLS_BACK, ProbeFinding.NOTHING): ProbeFinding.CANNOT_TELL,
    (Mistake.FOUND_EFFECT_IS_UNDONE, ProbeFinding.EFFECT): ProbeFinding.CANNOT_TELL,
}


class CallState(NamedTuple):
    """A state of the model.

    Attributes:
        phase: What the executor does next, or how the step has ended.
        faults: How many more attempts and probes may fail.
        sent: For each request whose answer nobody waits for, the rows that it has yet to write.
        paused: Attempts that were given up before they sent their request.
        rows: Those that exist.
        shown: Those that a probe finds.
        remembered: Those that the provider does not write again for the call's key.
        is_key_old: Whether the provider has forgotten that key once.
    """

    phase: Literal["call", "recover", "committed", "given up"] = "call"
    faults: int = _FAULTS
    sent: tuple[Rows, ...] = ()
    paused: int = 0
    rows: Rows = ()
    shown: frozenset[int] = frozenset()
    remembered: frozenset[int] = frozenset()
    is_key_old: bool = False


def violations(tool: Tool, mistake: Mistake | None = None) -> set[str]:
    """The invariants that are violated in any state."""
    todo = [CallState()]
    seen = set(todo)
    violated = set[str]()
    while todo:
        state = todo.pop()
        following = {*_executor(state, tool, mistake), *_world(state, tool)} - {state}
        if len(set(state.rows)) < len(state.rows):
            violated.add("I1: a row exists twice")
            continue
        if state.phase == "committed" and state.rows != _ROWS:
            violated.add("I2: committed without all rows")
        if not following and state.phase != "committed" and _can_commit(state, tool):
            violated.add(f"I22: it ends at '{state.phase}', although the faults were transient")
        todo += following - seen
        seen |= following
    return violated


def _can_commit(state: CallState, tool: Tool) -> bool:
    if len(state.rows) != 1:
        return tool.probe or (tool.key and not state.is_key_old)
    if tool.key:
        return not state.is_key_old
    return tool.probe and (tool.undo or tool.resumes)


def _request(state: CallState, tool: Tool) -> Rows:
    return tuple(row for row in _ROWS if not (tool.resumes and not tool.key and row in state.rows))


def _landed(state: CallState, rows: Rows, tool: Tool) -> CallState:
    written = sorted([*state.rows, *set(rows) - state.remembered])
    return state._replace(rows=tuple(written), remembered=state.remembered.union(rows if tool.key else ()))


def _sent(state: CallState, rows: Rows) -> CallState:
    return state._replace(sent=tuple(sorted((*state.sent, rows)))) if rows else state


def _world(state: CallState, tool: Tool) -> Iterator[CallState]:
    for position, rows in enumerate(state.sent):
        lost = state._replace(sent=state.sent[:position] + state.sent[position + 1 :])
        yield lost
        yield _sent(_landed(lost, rows[:1], tool), rows[1:])
    if state.paused:
        yield _sent(state._replace(paused=state.paused - 1), _request(state, tool))
    for row in state.shown.symmetric_difference(state.rows):
        yield state._replace(shown=state.shown ^ {row})
    # A key outlasts the sum of the delays.
    if tool.key and state.phase == "recover" and not _may_be_hidden(state, None):
        yield state._replace(remembered=frozenset(), is_key_old=True)


def _executor(state: CallState, tool: Tool, mistake: Mistake | None) -> Iterator[CallState]:
    if state.phase == "call":
        yield from _attempt(state, tool)
    elif state.phase == "recover":
        finding = _FINDINGS[len(state.shown)] if tool.probe else ProbeFinding.CANNOT_TELL
        yield from _recover(state, finding, tool, mistake)
        if tool.probe and state.faults:
            yield from _recover(state._replace(faults=state.faults - 1), ProbeFinding.UNAVAILABLE, tool, mistake)


def _attempt(state: CallState, tool: Tool) -> Iterator[CallState]:
    """``ForwardRecovery._attempt``."""
    yield _landed(state, _request(state, tool), tool)._replace(phase="committed")
    if state.faults:
        failed = state._replace(phase="recover", faults=state.faults - 1)
        yield _sent(failed, _request(state, tool))
        yield failed._replace(paused=state.paused + 1)


def _recover(state: CallState, finding: ProbeFinding, tool: Tool, mistake: Mistake | None) -> Iterator[CallState]:
    """One round of ``ForwardRecovery._recover``."""
    evidence = RecoveryEvidence(
        finding=_MISREAD.get((mistake, finding), finding),
        may_be_hidden=_may_be_hidden(state, mistake),
        has_key=tool.key,
        is_key_old=state.is_key_old and mistake is not Mistake.RESEND_WITH_EXPIRED_KEY,
        resumes=tool.resumes,
        has_undo=tool.undo,
    )
    following = {
        RecoveryAction.ADOPT: state._replace(phase="committed"),
        RecoveryAction.RESEND: state._replace(phase="call"),
        RecoveryAction.WAIT: state,
        RecoveryAction.UNDO_PART: state._replace(rows=tuple(row for row in state.rows if row not in state.shown)),
        RecoveryAction.GIVE_UP: state._replace(phase="given up"),
    }
    yield following[decide(evidence)]
    # The sum is an upper bound, so it may still run when nothing is hidden any more.
    yield following[decide(replace(evidence, may_be_hidden=True))]


def _may_be_hidden(state: CallState, mistake: Mistake | None) -> bool:
    """The sum outlasts an attempt, its request and the probe's lag."""
    has_paused_attempt = state.paused and mistake is not Mistake.RESEND_WHILE_WORKER_IS_PAUSED
    has_request = state.sent and mistake is not Mistake.RESEND_WHILE_REQUEST_MAY_LAND
    has_hidden_row = not state.shown.issuperset(state.rows) and mistake is not Mistake.RESEND_WHILE_PROBE_MAY_LAG
    return bool(has_paused_attempt or has_request or has_hidden_row)
