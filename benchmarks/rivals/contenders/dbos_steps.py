# /// script
# requires-python = ">=3.14"
# dependencies = ["dbos==3.4.0"]
# [tool.uv]
# exclude-newer = "2026-12-17T00:00:00Z" # pins what these depend on
# ///
# pyright: basic
# pyright: reportMissingImports=false
"""DBOS on SQLite: a workflow of steps, with an exception handler that undoes them by further steps."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import providers
from dbos import DBOS, SetWorkflowID, error


@DBOS.step(
    retries_allowed=True,
    max_attempts=providers.ATTEMPTS,
    interval_seconds=providers.FIRST_DELAY_S,
    should_retry=lambda raised: not isinstance(raised, providers.Refused),
)
def call_step(step: str, order: str) -> None:
    """Make a step's call."""
    providers.call(step, order)


@DBOS.step(retries_allowed=True, max_attempts=10)
def undo_step(step: str, order: str) -> None:
    """Undo it."""
    providers.undo(step, order)


@DBOS.workflow()
def place_order(order: str) -> None:
    """Four steps, which are undone in reverse order if one fails."""
    begun: list[str] = []
    try:
        for step in providers.STEPS:
            begun.append(step)
            call_step(step, order)
    except Exception:
        undo_steps(begun, order)
        raise


@DBOS.workflow()
def undo_steps(steps: list[str], order: str) -> None:
    """Undo steps in reverse order."""
    for step in reversed(steps):
        undo_step(step, order)


@DBOS.workflow()
def undo_cancelled(order: str) -> None:
    """Undo all steps once the last call has ended. Without keys, an undo would miss a call that is still on its way."""
    DBOS.sleep(providers.TIMEOUT_S)
    undo_steps(list(providers.STEPS), order)


class DbosDesk:
    """Starts workflows."""

    async def place(self, order: str) -> None:
        """Run the workflow."""
        with SetWorkflowID(order):
            handle = DBOS.start_workflow(place_order, order)
        with suppress(providers.Refused, error.DBOSException):
            await asyncio.to_thread(handle.get_result)

    async def recover(self, order: str) -> None:
        """Wait: on launch, DBOS continues the workflows of its last run."""
        handle = await asyncio.to_thread(DBOS.retrieve_workflow, order)
        with suppress(providers.Refused, error.DBOSException):
            await asyncio.to_thread(handle.get_result)

    async def cancel(self, order: str) -> None:
        """Cancel the workflow. It can't run any further step then, so another one undoes its steps."""
        await DBOS.cancel_workflow_async(order)
        with SetWorkflowID(f"undo-{order}"):
            undoing = DBOS.start_workflow(undo_cancelled, order)
        await asyncio.to_thread(undoing.get_result)


@asynccontextmanager
async def open_desk(folder: Path) -> AsyncGenerator[DbosDesk]:
    """Launch DBOS."""
    DBOS(config={"name": "order-desk", "system_database_url": f"sqlite:///{folder}/dbos.sqlite"})
    DBOS.launch()
    yield DbosDesk()
    DBOS.destroy()
