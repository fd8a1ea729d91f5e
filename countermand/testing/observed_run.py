"""One run under test: ends and revokes its sagas, and reports what remains at the providers."""

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import cast

from temporalio.client import Client, WorkflowFailureError

from countermand.application.client import Countermand
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import LASTING, Residual, ResidualStatus, SagaReport, SagaState
from countermand.saga.recovery.saga_reader import read_state
from countermand.saga.recovery.undo_saga import NotRevocable, RevocationTrigger, revoke_as
from countermand.testing.fault_injection import FaultInjector, ObservedWrite, State, differing
from countermand.testing.harness import final_report


@dataclass
class ObservedRun:
    """The sagas and the providers' state of one run, in ``check`` or a replay.

    Attributes:
        injector: Records the run's writes, and reads the providers' state.
        before: That state before the run.
        reports: The latest report of each saga that has ended, by its id.
    """

    sagas: Countermand
    client: Client
    injector: FaultInjector
    before: State
    reports: dict[str, SagaReport] = field(default_factory=dict[str, SagaReport])

    async def require_steady_state(self) -> None:
        """Raise ``CountermandError`` if the state has changed before any call, since it then proves nothing."""
        if unsteady := differing(self.before, await self.injector.state()):
            raise CountermandError(
                f"the state changes by itself, in {min(unsteady)!r}: leave that out of what your state function returns"
            )

    async def end_sagas(self) -> list[str]:
        """Wait for the sagas that have no report yet, and return their ids. A saga that is open is rolled back."""
        saga_ids = dict.fromkeys(write.call.saga_id for write in self.injector.writes)
        new = [saga_id for saga_id in saga_ids if saga_id not in self.reports]
        for saga_id in new:
            saga = self.client.get_workflow_handle(saga_id)
            if await read_state(self.client, saga_id) is SagaState.OPEN:
                await saga.cancel(reason="the conversation has left it open")
            with suppress(WorkflowFailureError):
                await saga.result()
            self.reports[saga_id] = await self._final_report(saga_id)
        return new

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

    def irreversible_paths(self) -> set[str]:
        """Return the state paths that irreversible calls have changed; those changes are meant to remain."""
        return {path for write in self.injector.writes if write.is_irreversible for path in write.changed}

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


def state_reader(state: Callable[[], object]) -> Callable[[], Awaitable[object]]:
    """Make the user's state function callable from a worker. It runs on this loop, which may own its connections."""
    loop = asyncio.get_running_loop()

    async def read() -> object:
        try:
            reading = asyncio.run_coroutine_threadsafe(result_of(state), loop)
            return await asyncio.wrap_future(reading)
        except Exception as error:
            raise CountermandError(
                f"the state function (state= or --state) raised {type(error).__name__}: {as_one_line(error)}"
            ) from error

    return read


def describe_changes(paths: Collection[str], before: State, after: State) -> tuple[str, ...]:
    """Return one masked line for each path, such as ``seats is 98, not 99``."""
    lines: list[str] = []
    for path in sorted(paths):
        line = f"{path} is {_describe_value(after, path)}"
        if path in before:
            line += f", not {_describe_value(before, path)}"
        lines.append(masked(line))
    return tuple(lines)


def _describe_value(state: State, path: str) -> str:
    if path not in state:
        return "gone"
    return json.dumps(state[path], ensure_ascii=False).strip('"')


async def result_of(function: Callable[[], object] | None) -> object:
    """Call a sync or async function, if there is one."""
    result = function() if function else None
    # A loop, since ``asyncio.to_thread`` of an async function returns another awaitable.
    while inspect.isawaitable(result):
        result = await cast("Awaitable[object]", result)
    return result
