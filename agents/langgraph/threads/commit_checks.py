"""Runs the application's ``check`` of a run that has reached its end.

It comes before the commit and before the queued calls, and can keep the saga from committing.
"""

import asyncio
import inspect
from collections.abc import Awaitable
from functools import partial

from countermand.agents.langgraph.options import CommitCheck
from countermand.agents.langgraph.table.refusals import replacements_in
from countermand.agents.langgraph.transaction.commit import why_unfinished
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.client.loop_bridge import WaitingCaller, blocking
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.recovery.saga_reader import read_saga
from countermand.tools.adapters.saga_tool import reading_for_saga
from countermand.tools.callbacks import call_for_future


def needs_check(transaction: Transaction, *, is_own: bool) -> bool:
    """Whether to run the ``check``: only if the caller would otherwise take the run's answer as final.

    That includes a run without any effect, since a model may claim effects that it never had.

    Args:
        transaction: The run's transaction.
        is_own: Whether the transaction ends with the run. A block around the run may still complete its work.
    """
    run_state = transaction.run_state
    if transaction.next_deadline():
        # The check would look for effects that a later message may add.
        return False
    if transaction.state.failure or transaction.saga_client.ended or run_state.requested_outcome.abort_reason:
        # The saga does not commit in any case.
        return False
    # Unfinished work is rolled back in any case too, if it has effects and the default ``rollback`` applies.
    has_effects_to_undo = is_own and transaction.options.is_strict and bool(run_state.calls.effects())
    return not (has_effects_to_undo and why_unfinished(run_state))


async def check_result(check: CommitCheck, state: object, transaction: Transaction, caller: WaitingCaller) -> None:
    """Keep a transaction from committing unless the check passes within the lease. Raises what the check raises."""
    decision = transaction.run_state.requested_outcome
    seconds = transaction.saga_client.start.lease.total_seconds()
    report = await _report_with_reused_steps(transaction)
    run_check = partial(call_for_future, partial(check, state, report))

    async def awaited(verdict: Awaitable[bool]) -> bool:
        return await asyncio.wait_for(verdict, seconds)

    def in_sync_run() -> object:
        with reading_for_saga():
            verdict = run_check()
            return blocking(awaited)(verdict) if inspect.isawaitable(verdict) else verdict

    async def in_async_run() -> object:
        with reading_for_saga():
            # A sync check must not block the application's event loop.
            verdict = await asyncio.wait_for(asyncio.to_thread(run_check), seconds)
            return await awaited(verdict) if inspect.isawaitable(verdict) else verdict

    # A thread can't be stopped, but the rollback need not wait for it.
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            passed = await caller.call(in_sync_run, in_async_run)
    except Exception as error:
        failure = "took too long" if limit.expired() else f"raised {type(error).__name__}: {as_one_line(error)}"
        decision.fail_check(masked_for_log(f"the check {failure}"))
        raise
    if not passed:
        decision.fail_check(f"the check returned {passed!r}")


async def _report_with_reused_steps(transaction: Transaction) -> SagaReport:
    """Return the saga's report, preceded by the steps of the earlier sagas whose results the run has used.

    A run has such steps if it is replayed. The check has to find those effects.
    """
    remote = transaction.saga_client
    calls = transaction.calls
    report = await remote.status() if remote.started else SagaReport(id=remote.id, state=SagaState.OPEN)
    report = report.model_copy(update={"replacements": replacements_in(calls.rows)})

    reused = [row.committed_in for row in calls.rows if row.committed_in and not row.unclaimed]
    for saga_id in dict.fromkeys(reused):
        earlier = await read_saga(await transaction.engine.client(), saga_id)
        report = report.model_copy(update={"steps": (*earlier.as_report().steps, *report.steps)})
    return report
