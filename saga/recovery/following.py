"""Follows a rollback that continues after its caller has got the report."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime

from temporalio.client import Client

from countermand.saga.history.load import read_ledger, writers_report
from countermand.saga.history.segments import locate
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import SHORT_WAIT
from countermand.saga.model.idempotency_keys import parse_call_key
from countermand.saga.model.reports import ResidualStatus, SagaReport, SagaState, only_watches


async def settled(client: Client, report: SagaReport) -> SagaReport:
    """Wait until a saga that returned ``compensating`` is compensated or needs attention.

    This takes five minutes if the saga watches for a late request, and can take hours in an outage.

    Args:
        client: Connected with ``CountermandPlugin``.
        report: What the saga returned. In any other state, it is returned as it is.

    Returns:
        The saga's first report in another state.
    """
    return await _follow_rollback(client, report, until=lambda _: False)


async def settled_or_watching(client: Client, report: SagaReport, *, checked: bool = False) -> SagaReport:
    """Wait as ``settled`` does, but return early if all that is left is a long watch for a late request.

    With ``checked``, return early only after each watched step has had its first recheck.
    """

    def has_long_watch(latest: SagaReport) -> bool:
        if not only_watches(latest):
            return False
        watched = [residual for residual in latest.residuals if residual.status is ResidualStatus.WATCHING]
        if checked and not all(residual.checked for residual in watched):
            return False
        soon = datetime.now(UTC) + SHORT_WAIT
        # A watch that ends soon is waited for. One that has no end yet has not begun, and counts as long.
        return any(residual.watched_until is None or residual.watched_until > soon for residual in watched)

    return await _follow_rollback(client, report, until=has_long_watch)


async def _follow_rollback(client: Client, report: SagaReport, *, until: Callable[[SagaReport], bool]) -> SagaReport:
    """Poll a saga's report, with backoff, until its rollback has ended or ``until`` accepts the report."""
    pauses = Backoff(0.05, 5, factor=1.5).seconds()
    while report.state is SagaState.COMPENSATING and not until(report):
        await asyncio.sleep(next(pauses))
        report = await latest_report(client, report)
    return report


async def latest_report(client: Client, report: SagaReport) -> SagaReport:
    """Return the current report of an unfinished rollback, or ``report`` itself if no later segment has the saga."""
    key = parse_call_key(report.steps[0].key) if report.steps else None
    segments = await locate(client, report.id, key.execution if key else None)
    if segments is None or not segments.later:
        return report
    return await writers_report(client, segments) or (await read_ledger(client, segments)).report()


async def awaits_decision(client: Client, saga_id: str) -> bool:
    """Whether a saga has residuals that are neither gone, given up nor accepted."""
    segments = await locate(client, saga_id)
    if segments is None or not segments.is_settling:
        return False
    # The segment still runs for a moment after the last decision.
    saga = (await read_ledger(client, segments)).saga
    residuals = {residual.step_no for residual in saga.residuals}
    is_open = any(step.is_unresolved and (step.no in residuals or not residuals) for step in saga.steps)
    return is_open or saga.state is SagaState.COMPENSATING
