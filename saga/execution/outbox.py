"""The outbox: irreversible calls that wait for their saga's commit."""

import asyncio

from temporalio import workflow

from countermand.saga.execution.ledger import Ledger
from countermand.saga.execution.step import Step
from countermand.saga.execution.step_runner import StepRunner
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.model.pending import OUTBOX


class Outbox:
    """The queued steps of one saga. They have passed its policy, and count against its limits."""

    def __init__(self, ledger: Ledger, runner: StepRunner) -> None:
        self._ledger, self._runner = ledger, runner
        self._published: list[int] = []

    def add(self, step: Step) -> None:
        """Queue a call."""
        step.queued = True
        self.publish()

    def publish(self) -> None:
        """Record which steps are queued, so that no recovery reports a commit without them."""
        if (queued := [step.no for step in self._ledger.steps if step.queued]) != self._published:
            self._published = queued
            workflow.upsert_memo({OUTBOX: queued})
            self._ledger.local_calls.count_event()

    async def send(self) -> None:
        """Make the calls in order. The first is the saga's pivot, so no cancel interrupts them.

        Raises:
            SagaFailed: A call was not done. If it was the first and had no effect, the saga can still be undone.
        """
        for step in self._ledger.steps:
            if step.queued:
                step.queued, step.task = False, asyncio.create_task(self._runner.run(step), name=step.call.key)
                await uninterrupted(step.task)
                if step.failure is not None:
                    raise self._ledger.fail(step.failure)
