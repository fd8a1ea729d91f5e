"""Judges the undos of a replay by the providers' state, and says which of them a replay has not tested."""

from collections.abc import Collection, Iterable

from countermand.saga.model.reports import LASTING
from countermand.testing.fault_injection import InjectedFault, ObservedWrite, State, differing
from countermand.testing.observed_run import ObservedRun, describe_changes
from countermand.testing.replay.player import RealTools


async def find_gaps(run: ObservedRun, real: RealTools) -> list[str]:
    """Revoke what a run has committed, and describe each effect that should be gone but is not known to be."""
    await run.end_sagas()
    committed = [saga_id for saga_id, report in run.reports.items() if report.state in LASTING]
    await run.revoke(committed)
    after = await run.injector.state()

    gaps = _gaps_in_state(run, after, committed)
    if run.injector.doubled:
        gaps.append(f"a repeated request has its effect twice: {'; '.join(run.injector.doubled)}")

    # A state that could not have shown a gap must not pass as proof.
    writes = run.injector.writes
    if writes and not any(real.includes(write.tool.name) for write in writes):
        gaps.append(f"the state tests no undo, since none of {_names(writes)} is real: name one")
    # After a fault, a call may rightly change nothing, as when it arrives after its undo.
    if run.injector.point.fault is InjectedFault.NONE and (unseen := _names(_unseen(run, real))):
        gaps.append(f"the state does not show the effect of {unseen}, so no undo is verified: add it to the state")
    return gaps


def _gaps_in_state(run: ObservedRun, after: State, revoked: Collection[str]) -> list[str]:
    """Describe each path that differs from before the run, and blame it on the last write that has touched it."""
    gaps: list[str] = []
    unexplained = differing(run.before, after) - run.irreversible_paths()
    for write, residual in run.needing_operator():
        # The saga admits that this effect remains, so its undo has not failed silently. After a rollback, the saga's
        # ending shows that, and the replay compares endings. It does not compare a revocation, so that is a gap here.
        unexplained -= write.changed
        if write.call.saga_id in revoked:
            gaps.append(f"{write.tool.name} could not be revoked: {residual.message}")

    for write in reversed(run.injector.writes):
        paths = unexplained & (write.changed | write.undo_changed)
        unexplained -= paths
        if paths:
            changes = "; ".join(describe_changes(paths, run.before, after))
            gaps.append(f"the undo of {write.tool.name} has not restored the state: {changes}")

    if unexplained:
        changes = "; ".join(describe_changes(unexplained, run.before, after))
        gaps.append(f"something besides the steps has an effect: {changes}")
    return gaps


def describe_untested(run: ObservedRun, real: RealTools, *, has_state: bool) -> list[str]:
    """One sentence for each kind of code that the replay has not tested."""
    writes = run.injector.writes
    real_undos = [write for write in writes if write.tool.undo and real.includes(write.tool.name)]
    notes: list[str] = []
    if recorded := _names(write for write in writes if not real.includes(write.tool.name)):
        notes.append(
            f"Not tested: the code and the undos of {recorded}, since the bundle answers for them. "
            "To test them, pass --real and --state."
        )
    if real_undos and not has_state:
        notes.append(
            f"Not tested: that the undos of {_names(real_undos)} remove the effects. To test it, pass --state."
        )
    return notes


def _unseen(run: ObservedRun, real: RealTools) -> list[ObservedWrite]:
    """The real, compensable calls that have succeeded, and of which the state has shown nothing."""
    made = [write for write in run.injector.writes if write.result is not None and not write.is_irreversible]
    return [write for write in made if real.includes(write.tool.name) and not (write.changed or write.undo_changed)]


def _names(writes: Iterable[ObservedWrite]) -> str:
    return ", ".join(dict.fromkeys(write.tool.name for write in writes))
