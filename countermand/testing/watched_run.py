"""A run whose writes are watched: ends and revokes its sagas, and says what remains at the providers."""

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
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import LASTING, Residual, ResidualStatus, SagaReport, SagaState
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.sagas import read_state
from countermand.saga.recovery.undo_saga import NotRevocable
from countermand.testing.faults import FaultInjector, State, Write, differing
from countermand.testing.playing import final_report


@dataclass
class WatchedRun:
    """The sagas and the providers' state of one run, in ``check`` or a replay."""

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
        """Wait for the sagas that are new, and return their ids. One that was left open is rolled back."""
        new = [*dict.fromkeys(w.call.saga_id for w in self.injector.writes if w.call.saga_id not in self.reports)]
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
        self.injector.keep_tools()
        for saga_id in reversed(saga_ids):
            if self.reports[saga_id].state in LASTING:
                with suppress(NotRevocable):  # It has only irreversible steps.
                    report = await self.sagas.arevoke(saga_id, by="test", reason="the test's run has ended")
                    self.reports[saga_id] = await self._final_report(report)

    def left(self) -> list[tuple[Write, Residual]]:
        """The effects that the sagas have left to a person, newest first."""
        residuals = {residual.key: residual for report in self.reports.values() for residual in report.residuals}
        return [
            (write, residual)
            for write in reversed(self.injector.writes)
            if (residual := residuals.get(write.call.step_key)) and not _is_expected(write, residual)
        ]

    def final_paths(self) -> set[str]:
        """Return the state paths that irreversible calls have changed; those changes are meant to remain."""
        return {path for write in self.injector.writes if write.is_irreversible for path in write.changed}

    async def _final_report(self, saga: SagaReport | str) -> SagaReport:
        patience = max(write.tool.lag_window.total_seconds() for write in self.injector.writes)
        # An injected late request lands before the first check, so the rest of a watch can show nothing new.
        return await final_report(self.client, saga, patience, checked=True)


def _is_expected(write: Write, residual: Residual) -> bool:
    """Whether a residual is no gap. An irreversible call has landed here, so a watch means that its probe misses it."""
    return residual.status is (ResidualStatus.IN_EFFECT if write.is_irreversible else ResidualStatus.WATCHING)


def state_reader(state: Callable[[], object]) -> Callable[[], Awaitable[object]]:
    """Make the user's state function callable from a worker. It runs on this loop, which may own its connections."""
    loop = asyncio.get_running_loop()

    async def read() -> object:
        try:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(result_of(state), loop))
        except Exception as error:
            raise CountermandError(
                f"the state function (state= or --state) raised {type(error).__name__}: {as_one_line(error)}"
            ) from error

    return read


def describe_changes(paths: Collection[str], before: State, after: State) -> tuple[str, ...]:
    """One masked line for each path, with its value now and its value before."""

    def value(state: State, path: str) -> str:
        return json.dumps(state[path], ensure_ascii=False).strip('"') if path in state else "gone"

    return tuple(
        masked(f"{path} is {value(after, path)}" + (f", not {value(before, path)}" if path in before else ""))
        for path in sorted(paths)
    )


async def result_of(function: Callable[[], object] | None) -> object:
    """Call a sync or async function, if there is one."""
    result = function() if function else None
    while inspect.isawaitable(result):
        result = await cast("Awaitable[object]", result)
    return result
