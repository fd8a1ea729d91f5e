"""The outbox: irreversible calls that wait for their saga's commit."""

import asyncio

from countermand.saga.execution.ledger import Ledger
from countermand.saga.execution.step_runner import StepRunner
from countermand.saga.execution.uninterrupted import uninterrupted


async def send_queued(ledger: Ledger, runner: StepRunner) -> None:
    """Make the queued calls in order. The first is the saga's pivot, so no cancel interrupts them.

    Raises:
        SagaFailed: A call was not done. If it was the first and had no effect, the saga can still be undone.
    """
    for step in ledger.steps:
        if step.queued:
            step.queued, step.task = False, asyncio.create_task(runner.run(step), name=step.call.key)
            await uninterrupted(step.task)
            if step.failure is not None:
                raise ledger.fail(step.failure)
