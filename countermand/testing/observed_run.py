"""One run under test: ends and revokes its sagas, and reports what remains at the providers."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from temporalio.client import Client, WorkflowFailureError

from countermand.saga.history.segments import RUNNING, published_state
from countermand.saga.ledger.handover import RevocationTrigger
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import LASTING, Residual, ResidualStatus, SagaReport, SagaState
from countermand.saga.model.types import CallOutcome
from countermand.saga.recovery.revoking import NotRevocable, revoke_as
from countermand.testing.fault_injection import FaultInjector, ObservedWrite
from countermand.testing.harness import final_report
from countermand.testing.provider_state import ProviderState


@dataclass
class ObservedRun:
    """The sagas and the providers' state of one run of a test.

    Attributes:
        injector: Records the run's writes, and reads the providers' state.
        before: That state before the run.
        reports: The latest report of each saga that has ended, by its id.
    """

    client: Client
    injector: FaultInjector
    before: ProviderState
    reports: dict[str, SagaReport] = field(default_factory=dict[str, SagaReport])

    async def require_steady_state(self) -> None:
        """Raise ``CountermandError`` if the state has changed before any call, since it then proves nothing."""
        if unsteady := self.before.differing(await self.injector.state()):
            raise CountermandError(
                f"the state changes by itself, in {min(unsteady)!r}: leave that out of what your state function returns"
            )

    @property
    def saga_ids(self) -> list[str]:
        """The sagas that have made a write, in order."""
        return list(dict.fromkeys(write.call.saga_id for write in self.injector.writes))

    async def wait_for_sagas(self, *, cancel_open: bool) -> None:
        """Wait for the reports of the sagas that are ending; with ``cancel_open``, roll back all others."""
        for saga_id in self.saga_ids:
            if saga_id in self.reports:
                continue
            saga = self.client.get_workflow_handle(saga_id)
            # Only its own workflow can keep a saga open, so its later segments need not be looked for.
            own = await saga.describe()
            if own.status is RUNNING and published_state(own) is SagaState.OPEN:
                if not cancel_open:
                    continue
                await saga.cancel(reason="the conversation has left it open")
            with suppress(WorkflowFailureError):
                await saga.result()
            self.reports[saga_id] = await self._final_report(saga_id)

    async def revoke(self, saga_ids: Sequence[str]) -> None:
        """Revoke those of the sagas that have committed, the last one first."""
        self.injector.restore_tools()
        # The undos are under test, so neither a preview nor ``four_eyes`` may keep them from running.
        why = RevocationTrigger(by="test", actor="operator:test")
        for saga_id in reversed(saga_ids):
            if self.reports[saga_id].state in LASTING:
                with suppress(NotRevocable):  # The saga has only irreversible steps.
                    report = await revoke_as(self.client, saga_id, why, "the test's run has ended")
                    self.reports[saga_id] = await self._final_report(report)

    def needing_operator(self) -> list[tuple[ObservedWrite, Residual]]:
        """Return the writes whose effects the sagas could not resolve, each with its residual, newest first."""
        residuals = {residual.key: residual for report in self.reports.values() for residual in report.residuals}
        unresolved: list[tuple[ObservedWrite, Residual]] = []
        for write in reversed(self.injector.writes):
            residual = residuals.get(write.call.step_key)
            if residual and not _is_expected(write, residual):
                unresolved.append((write, residual))
        return unresolved

    def was_refused(self, write: ObservedWrite) -> bool:
        """Whether its saga reports that a write had no effect."""
        report = self.reports.get(write.call.saga_id)
        steps = report.steps if report else ()
        is_refused = any(step.key == write.call.step_key and step.outcome is CallOutcome.REFUSED for step in steps)
        return is_refused and not write.was_undone

    def irreversible_paths(self, saga_id: str = "") -> set[str]:
        """Return the state paths that the irreversible calls of a saga, or by default of all, have changed."""
        writes = self.injector.writes
        return set[str]().union(
            *(each.changed for each in writes if each.is_irreversible and saga_id in {"", each.call.saga_id})
        )

    async def _final_report(self, saga: SagaReport | str) -> SagaReport:
        # A provider may hide a change for its tool's ``visible_within``, and the rollback may wait that long to check.
        extra_seconds = max(write.tool.visible_within.total_seconds() for write in self.injector.writes)
        # An injected late request lands before the first recheck, so the rest of a watch can show nothing new.
        return await final_report(self.client, saga, extra_seconds, checked=True)


def _is_expected(write: ObservedWrite, residual: Residual) -> bool:
    """Whether a residual is the normal result of a fault, and so not a gap."""
    if write.is_irreversible:
        # The effect is meant to remain. A watch is not expected: the call has landed, so its probe must find it.
        return residual.status is ResidualStatus.IN_EFFECT
    # The call was undone, and the saga only watches for a late request.
    return residual.status is ResidualStatus.WATCHING
