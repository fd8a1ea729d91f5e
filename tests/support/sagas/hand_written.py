"""Hand-written workflows with typical mistakes.

Without a sandbox, since each would define all of these classes again.
"""

import asyncio
from datetime import timedelta
from typing import NoReturn

from temporalio import workflow

from countermand import Policy, SagaReport, SagaRolledBack, ToolRefused
from countermand.saga import workflow_saga
from countermand.saga.execution.resets import first_reached_after_reset
from countermand.saga.workflows.user_workflow import WorkflowSaga

with workflow.unsafe.imports_passed_through():
    from tests.support.providers.faulty_tools import CallFaults, hold_money, hold_stock, send_note

OK = CallFaults()


@workflow.defn(sandboxed=False)
class Raises:
    """Raises a plain Python exception after its first step."""

    @workflow.run
    async def run(self) -> SagaReport:
        try:
            async with workflow_saga() as saga:
                await saga.run(hold_money, OK)
                raise KeyError("colour")
        except SagaRolledBack as error:
            return error.report


@workflow.defn(sandboxed=False)
class RaisesAfterThePivot:
    """Raises a plain Python exception after its email was sent."""

    @workflow.run
    async def run(self) -> SagaReport:
        try:
            async with workflow_saga() as saga:
                await saga.run(hold_money, OK)
                await saga.run(send_note, OK)
                raise KeyError("colour")
        except SagaRolledBack as error:
            return error.report


@workflow.defn(sandboxed=False)
class WaitsForAnUnregisteredActivity:
    """Waits in its transaction for an activity that no worker runs."""

    @workflow.run
    async def run(self) -> SagaReport:
        try:
            async with workflow_saga() as saga:
                await saga.run(hold_money, OK)
                await workflow.execute_activity("unregistered", schedule_to_close_timeout=timedelta(hours=1))
        except SagaRolledBack as error:
            return error.report
        raise AssertionError("the activity ended")


@workflow.defn(sandboxed=False)
class DoesNotCatchTheRollback:
    """Does not catch ``SagaRolledBack``."""

    @workflow.run
    async def run(self) -> None:
        async with workflow_saga() as saga:
            await saga.run(hold_stock, OK)
            await saga.run(hold_money, CallFaults(forward=("refused",)))


@workflow.defn(sandboxed=False)
class ContinuesAsNew:
    """Continues as new inside its transaction."""

    @workflow.run
    async def run(self) -> SagaReport:
        try:
            async with workflow_saga() as saga:
                await saga.run(hold_money, OK)
                workflow.continue_as_new()
        except SagaRolledBack as error:
            return error.report


@workflow.defn(sandboxed=False)
class HasTwoTransactions:
    """Starts a second transaction after the first."""

    @workflow.run
    async def run(self) -> NoReturn:
        async with workflow_saga() as saga:
            await saga.run(hold_money, OK)
        async with workflow_saga() as saga:
            await saga.run(hold_stock, OK)
        raise AssertionError("the second transaction started")


@workflow.defn(sandboxed=False)
class LaunchesOneOfTwo:
    """Commits or fails while its second step waits for an approval."""

    @workflow.run
    async def run(self, commits: bool) -> SagaReport:
        try:
            async with workflow_saga(policy=Policy(approvals={"hold_stock": "always"})) as saga:
                first, _ = [asyncio.create_task(saga.run(tool, OK)) for tool in (hold_money, hold_stock)]
                await first
                if not commits:
                    raise RuntimeError("no")
        except SagaRolledBack as error:
            return error.report
        return saga.report()


@workflow.defn(sandboxed=False)
class TimesOut:
    """Sets a timeout around its transaction, which a step exceeds."""

    def __init__(self) -> None:
        self._limit = asyncio.timeout(None)

    @workflow.signal
    def expire(self) -> None:
        """Let the time run out now. A fixed time would race with the steps on a busy machine."""
        self._limit.reschedule(asyncio.get_running_loop().time())

    @workflow.run
    async def run(self) -> SagaReport:
        saga: WorkflowSaga | None = None
        try:
            async with self._limit, workflow_saga() as saga:
                await saga.run(hold_money, OK)
                await saga.run(hold_stock, CallFaults(forward=("hangs_after",)))
        except TimeoutError:
            assert saga is not None
            return saga.report()
        raise AssertionError("the timeout did not fire")


@workflow.defn(sandboxed=False)
class ChangesItsMind:
    """Gives up if it is reset, instead of sending an email."""

    @workflow.run
    async def run(self) -> SagaReport:
        try:
            async with workflow_saga() as saga:
                await saga.run(hold_money, OK)
                if first_reached_after_reset("another decision"):
                    raise ToolRefused("it has changed its mind")
                await saga.run(send_note, OK)
        except SagaRolledBack as error:
            return error.report
        return saga.report()


WORKFLOWS = [
    Raises,
    RaisesAfterThePivot,
    WaitsForAnUnregisteredActivity,
    DoesNotCatchTheRollback,
    ContinuesAsNew,
    HasTwoTransactions,
    LaunchesOneOfTwo,
    TimesOut,
    ChangesItsMind,
]
