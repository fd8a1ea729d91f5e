"""Combines the runs of a saga's own workflow. A reset forks its history, so their events have no common order."""

from collections.abc import Iterable

from countermand.saga.ledger.steps import RecordedStep, StepName, merged_keys
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.types import CallOutcome


def merge_runs(runs: Iterable[Iterable[RecordedStep]]) -> list[RecordedStep]:
    """The union of the steps of several runs. If they disagree, the more certain outcome and compensation win."""
    steps: dict[StepName, RecordedStep] = {}
    # A step's first undo, as the number of its run and its number in that run.
    first_undos: dict[StepName, tuple[int, int]] = {}
    for run_no, run in enumerate(runs):
        for step in run:
            name = step.name
            if step.undo_no is not None:
                # A retry keeps the place of the undo that failed.
                first_undos.setdefault(name, (run_no, step.undo_no))
            steps[name] = _merge(steps[name], step) if name in steps else step

    # Each run numbers its undos from 1, so they are numbered again across all runs.
    in_order_of_undos = sorted(first_undos, key=lambda name: first_undos[name])
    for undo_no, name in enumerate(in_order_of_undos, start=1):
        steps[name] = steps[name].changed(undo_no=undo_no)
    return [steps[name] for name in sorted(steps)]


def _merge(known: RecordedStep, other: RecordedStep) -> RecordedStep:
    """Combine two runs' versions of a step: the call from the run that knows more of it, and likewise the undo."""
    forward = max(known, other, key=_call_certainty)
    undo = max(known, other, key=_undo_certainty)
    start_times = [step.started for step in (known, other) if step.started is not None]
    # Once an undo has begun, only that undo can be pending.
    pending = forward.pending if undo.compensation is CompensationStatus.NONE else undo.pending
    return forward.changed(
        stray_attempt=known.stray_attempt or other.stray_attempt,
        lost_attempt=known.lost_attempt or other.lost_attempt,
        answer=known.answer or other.answer,
        partly_done=known.partly_done or other.partly_done,
        has_removed_part=known.has_removed_part or other.has_removed_part,
        started=min(start_times, default=None),
        compensation=undo.compensation,
        evidence=undo.evidence,
        unclear_answer=undo.unclear_answer,
        check=undo.check,
        undo_started=undo.undo_started,
        undo_ended=undo.undo_ended,
        undo_lands_until=max(filter(None, (known.undo_lands_until, other.undo_lands_until)), default=None),
        inner_keys=merged_keys(known.inner_keys, other.inner_keys),
        pending=pending,
    )


def _call_certainty(step: RecordedStep) -> tuple[int, bool]:
    """Return a sort key that ranks calls by their evidence of an effect, then by whether they have their payloads.

    "Refused" ranks lowest: after a reset, one run may have made the call that was refused in the other.
    """
    order = (CallOutcome.REFUSED, CallOutcome.UNKNOWN, CallOutcome.DONE)
    return order.index(step.outcome), step.left_out is None


def _undo_certainty(step: RecordedStep) -> tuple[int, float]:
    """Return a sort key that ranks undos by certainty, then by end time: a repeated undo replaces the earlier one."""
    order = (
        CompensationStatus.NONE,
        CompensationStatus.PENDING,
        CompensationStatus.FAILED,
        CompensationStatus.UNCLEAR,
        CompensationStatus.NOOP,
        CompensationStatus.DONE,
    )
    ended = step.undo_ended.timestamp() if step.undo_ended else 0.0
    return order.index(step.compensation), ended
