"""Wait for a turn's approval requests."""

from contextlib import suppress
from typing import Any

from temporalio.client import WorkflowHandle, WorkflowQueryFailedError
from temporalio.service import RPCError

from countermand import SagaReport
from countermand.saga.model.reports import ApprovalRequest
from countermand.testing.servers import until


async def wait_for_approvals(turn: WorkflowHandle[Any, Any], number: int = 1) -> tuple[ApprovalRequest, ...]:
    """Wait until ``number`` calls of the turn need an approval; returns the requests."""
    seen: list[SagaReport] = []

    async def wait() -> bool:
        # The turn's workflow may not have started yet.
        with suppress(RPCError, WorkflowQueryFailedError):
            seen.append(await turn.query("countermand.status", result_type=SagaReport))
        return bool(seen) and len(seen[-1].approvals) >= number

    await until(wait)
    return seen[-1].approvals
