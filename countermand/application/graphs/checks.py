"""``check``: the application's own judgment of a run's result, before its saga commits."""

import asyncio
import inspect
from collections.abc import Awaitable

from countermand.application.calls.transaction import Check, Transaction
from countermand.application.engine.caller import Caller, blocking
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.sagas import read_saga


async def run_check(check: Check, state: object, transaction: Transaction, caller: Caller) -> None:
    """Keep a transaction from committing unless the check passes within the lease. Raises what the check raises."""
    remote, decision = transaction.remote, transaction.ledger.decision
    seconds = remote.start.lease.total_seconds()
    report = await remote.status() if remote.started else SagaReport(id=remote.id, state=SagaState.OPEN)
    if finishes := transaction.ledger.finishes:
        earlier = (await read_saga(await transaction.engine.client(), finishes)).as_report()
        report = report.model_copy(update={"steps": (*earlier.steps, *report.steps)})

    async def awaited(verdict: Awaitable[bool]) -> bool:
        return await asyncio.wait_for(verdict, seconds)

    def run() -> object:
        verdict = check(state, report)
        return blocking(awaited)(verdict) if inspect.isawaitable(verdict) else verdict

    async def arun() -> object:
        verdict = await asyncio.wait_for(asyncio.to_thread(check, state, report), seconds)
        return await awaited(verdict) if inspect.isawaitable(verdict) else verdict

    # A thread can't be stopped, but the rollback need not wait for it.
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            passed = await caller.call(run, arun)
    except Exception as error:
        failure = "took too long" if limit.expired() else f"raised {type(error).__name__}: {as_one_line(error)}"
        decision.failed_check = masked_for_log(f"the check {failure}")
        raise
    if not passed:
        decision.failed_check = f"the check returned {passed!r}"
