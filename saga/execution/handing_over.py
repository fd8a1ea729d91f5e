"""How a saga's own workflow ends its segment of the ledger, and leaves what remains to the next.

Once a later segment exists, it is the saga's only writer. That matters to a run that a reset has created: it then
undoes nothing and records nothing, and reports what that segment says.
"""

from contextlib import suppress
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.size_limits import slim
from countermand.saga.history.load import current_report, read_ledger
from countermand.saga.history.segments import locate
from countermand.saga.ledger.handover import Handover
from countermand.saga.model.default_timeouts import HEARTBEAT_TIMEOUT
from countermand.saga.model.ids import SETTLE_TYPE
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import FrozenModel
from countermand.saga.model.workflow_helpers import next_segment

FIND_LATER_SEGMENTS = "countermand.find_later_segments"


class LaterSegments(FrozenModel):
    """The saga's report if a later segment has taken it over, and the number that a new segment would get."""

    report: SagaReport | None = None
    next_no: int = 1


async def hand_over(saga: LiveSaga) -> SagaReport | None:
    """Start the next segment with the unfinished undos, so that the saga's caller need not wait for them.

    Returns the saga's report if another party has started a segment first.
    """
    keeps_calls = saga.failure is not None and saga.failure.kept
    handover = Handover(
        saga_id=saga.saga_id,
        cause=saga.failure,
        # A duplicate step only has the result of an earlier call (``once_per``). In its recorded form it would look
        # like that call itself, and be undone.
        steps=slim(step.recorded() for step in saga.steps if not step.once_per.is_duplicate),
        final_state=SagaState.KEPT if keeps_calls else saga.state_once_undone,
        started=saga.started,
        options=saga.options,
    )
    later = LaterSegments(next_no=next_segment().no)
    while later.report is None:
        kind = SETTLE_TYPE
        workflow_id = str(next_segment()._replace(no=later.next_no))
        if not workflow.patched("segments"):
            kind = "ResidualsWorkflow"
            workflow_id = f"residuals/{saga.saga_id}"
        with suppress(WorkflowAlreadyStartedError):
            await workflow.start_child_workflow(
                kind,
                handover,
                id=workflow_id,
                id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
                parent_close_policy=workflow.ParentClosePolicy.ABANDON,
            )
            return None
        later = await later_segments()
    return later.report


async def later_segments() -> LaterSegments:
    """From a saga's own workflow, look for later segments."""
    # Retried without a limit: the saga can neither be undone nor end without the answer.
    return await workflow.execute_activity(
        find_later_segments,
        args=next_segment().saga,
        summary="has a later segment taken over?",
        start_to_close_timeout=timedelta(minutes=5),
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
    )


@activity.defn(name=FIND_LATER_SEGMENTS)
async def find_later_segments(saga_id: str, execution: str) -> LaterSegments:
    """Look for the segments that follow a saga's own workflow."""
    client = activity.client()
    async with heartbeats():
        segments = await locate(client, saga_id, execution)
        if segments is None:
            return LaterSegments()
        report = await current_report(client, await read_ledger(client, segments)) if segments.later else None
    return LaterSegments(report=report, next_no=segments.next_id.no)
