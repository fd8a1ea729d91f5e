# /// script
# requires-python = ">=3.14"
# dependencies = ["temporalio==1.35.0"]
# [tool.uv]
# exclude-newer = "2026-12-17T00:00:00Z" # pins what these depend on
# ///
"""Plain temporalio: a workflow that keeps a list of what to undo.

Follows Temporal's saga samples (the undo is registered before the call, which may have its effect although it fails)
and "Asyncio Cancellation" in the SDK's README.
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path

from temporalio import activity, workflow
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import RetryPolicy, WorkflowIDConflictPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ActivityError, WorkflowAlreadyStartedError
from temporalio.worker import Worker

with workflow.unsafe.imports_passed_through():
    import providers

QUEUE = "by-hand"
TIMEOUT = timedelta(seconds=10)
RETRIES = RetryPolicy(
    initial_interval=timedelta(seconds=providers.FIRST_DELAY_S),
    maximum_attempts=providers.ATTEMPTS,
    non_retryable_error_types=["Refused"],
)


@activity.defn
def call_step(step: str, order: str) -> None:
    """Make a step's call."""
    providers.call(step, order)


@activity.defn
def undo_step(step: str, order: str) -> None:
    """Undo it."""
    providers.undo(step, order)


@workflow.defn
class PlaceOrder:
    """Four steps, which are undone in reverse order if one fails."""

    @workflow.run
    async def run(self, order: str) -> None:
        """Place the order."""
        begun: dict[str, workflow.ActivityHandle[None]] = {}
        try:
            for step in providers.STEPS:
                begun[step] = workflow.start_activity(
                    call_step, args=[step, order], start_to_close_timeout=TIMEOUT, retry_policy=RETRIES
                )
                await asyncio.shield(begun[step])
        except ActivityError, asyncio.CancelledError:
            # Without keys, an undo would miss a call that is still on its way.
            await workflow.wait(list(begun.values()))
            for step in reversed(begun):
                await workflow.execute_activity(undo_step, args=[step, order], start_to_close_timeout=TIMEOUT)
            raise


class TemporalDesk:
    """Starts workflows."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def place(self, order: str) -> None:
        """Run the workflow, once for each order."""
        with suppress(WorkflowFailureError, WorkflowAlreadyStartedError):
            await self._client.execute_workflow(
                PlaceOrder.run,
                order,
                id=order,
                task_queue=QUEUE,
                id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
                id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            )

    async def recover(self, order: str) -> None:
        """Wait: a running worker continues the workflow."""
        with suppress(WorkflowFailureError):
            await self._client.get_workflow_handle(order).result()

    async def cancel(self, order: str) -> None:
        """Cancel the workflow."""
        await self._client.get_workflow_handle(order).cancel()

    async def terminate(self, order: str) -> None:
        """Terminate the workflow."""
        await self._client.get_workflow_handle(order).terminate()


@asynccontextmanager
async def open_desk(_folder: Path) -> AsyncGenerator[TemporalDesk]:
    """Run a worker."""
    client = await Client.connect(os.environ["TEMPORAL_HOST"])
    with ThreadPoolExecutor(64) as threads:
        async with Worker(
            client,
            task_queue=QUEUE,
            workflows=[PlaceOrder],
            activities=[call_step, undo_step],
            activity_executor=threads,
        ):
            yield TemporalDesk(client)
