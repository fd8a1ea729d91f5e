"""``BatchWorkflow``: starts the sagas of a batch's lines, and waits for them.

The batch is in the database, and ``dispatch_lines`` decides which lines run. The workflow calls it whenever a line has
ended or begun to wait, or a command has changed the batch.

The workflow passes no state on. Sagas outlive the run that has started them, and the next run takes them over. That is
the same after a termination as when it continues as new, which it does after some hundreds of lines.
"""

import asyncio
from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ChildWorkflowError, WorkflowAlreadyStartedError

from countermand.agents.batch.control import WAITS, WAKE
from countermand.agents.batch.dispatch import DISPATCH, DispatchedLine, DispatchRequest, DispatchResponse
from countermand.agents.batch.outcomes import LineOutcome, line_outcome_of
from countermand.agents.batch.store import BatchNotFound
from countermand.agents.chat.line_waits import LINE_WAITS, THE_MODEL, BatchLineWait
from countermand.agents.chat.turn_io import TurnResult, result_of_turn
from countermand.agents.chat.workflows.graph_turn import start_saga
from countermand.saga.model.ids import BATCH_TYPE
from countermand.saga.model.local_activities import run_local_activity
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.workflow_helpers import wait_until

_LONGEST_LINE = timedelta(days=365)

_UNTIL_DATABASE_RESPONDS = RetryPolicy(
    maximum_interval=timedelta(seconds=15), non_retryable_error_types=[BatchNotFound.__name__]
)


@workflow.defn(name=BATCH_TYPE, sandboxed=False)
class BatchWorkflow:
    """Runs a batch's lines.

    An attempt's saga has an id that is derived from its line, and the server refuses a duplicate. So whatever happens
    to a batch workflow, no attempt takes effect twice.
    """

    def __init__(self) -> None:
        self._followed: list[str] = []
        self._starting = 0
        self._waits: dict[str, BatchLineWait | None] = {}
        self._unreported: dict[str, LineOutcome] = {}
        self._ended_in_run = 0
        self._has_news = True
        self._has_command = True
        self._quota_error = ""

    @workflow.run
    async def run(self, batch_id: str) -> None:
        """Run until no line is running, and none may start."""
        while True:
            dispatch = await self._dispatch(batch_id)
            self._has_news |= dispatch.has_more
            for line in dispatch.lines:
                self._followed.append(line.saga)
                self._starting += 1
                # A signal that has arrived meanwhile is newer.
                self._waits.setdefault(line.saga, line.wait)
                asyncio.create_task(self._follow(line, dispatch.heartbeat_timeout))  # noqa: RUF006 - a workflow keeps it
            if not self._followed and not self._has_news:
                return

            await workflow.wait_condition(lambda: self._has_news and not self._starting)
            # Taking lines over can make a history long. Unless a line has to end first, that would repeat forever.
            enough = 1 if workflow.info().is_continue_as_new_suggested() else dispatch.lines_per_run
            if self._ended_in_run >= enough:
                workflow.continue_as_new(batch_id)

    @workflow.signal(name=WAKE)
    def wake(self, _batch_id: str) -> None:
        """Note that a command has changed the batch. Workers drop a signal without an argument, as unauthenticated."""
        self._has_command = True
        self._has_news = True

    @workflow.signal(name=LINE_WAITS)
    def line_waits(self, saga: str, wait: BatchLineWait | None) -> None:
        """Record that a line waits, which may free its concurrency slot. None ends the wait."""
        self._waits[saga] = wait
        self._quota_error = wait.quota_error if wait else ""
        self._has_news = True

    @workflow.query(name=WAITS)
    def waits(self) -> dict[str, BatchLineWait]:
        """What running lines wait for, by their sagas."""
        return {saga: wait for saga in self._followed if (wait := self._waits[saga])}

    async def _dispatch(self, batch_id: str) -> DispatchResponse:
        waits = self.waits()
        in_slots = [waits.get(saga) for saga in self._followed if saga not in waits or waits[saga].message == THE_MODEL]
        # Only a new refusal counts. A command may have resumed the batch before its lines have tried again.
        is_out_of_quota = not self._has_command and all(wait and wait.quota_error for wait in in_slots)
        request = DispatchRequest(
            batch=batch_id,
            followed=self._followed,
            waiting=len(self._followed) - len(in_slots),
            ended=self._unreported,
            after_command=self._has_command,
            quota_error=self._quota_error if is_out_of_quota else "",
        )
        self._quota_error = ""
        self._unreported = {}
        self._has_news = False
        self._has_command = False
        return await run_local_activity(
            DISPATCH,
            request,
            result_type=DispatchResponse,
            retry_policy=_UNTIL_DATABASE_RESPONDS,
            # A longer pause is a timer, which frees the worker's slot for other workflows.
            local_retry_threshold=timedelta(seconds=1),
        )

    async def _follow(self, line: DispatchedLine, heartbeat_timeout: timedelta) -> None:
        """Start a line's saga unless it exists, and note its outcome."""
        try:
            child = await start_saga(line.turn, line.saga, memo=line.memo) if line.turn else None
        except WorkflowAlreadyStartedError:
            # An earlier workflow has started it just before its termination, or the rows are from a backup.
            child = None
        self._starting -= 1

        try:
            result = await (child or self._take_over(line.saga, heartbeat_timeout))
        except ChildWorkflowError:
            result = None
        self._followed.remove(line.saga)
        self._unreported[line.saga] = line_outcome_of(result, served_tools())
        self._ended_in_run += 1
        self._has_news = True

    async def _take_over(self, saga: str, heartbeat_timeout: timedelta) -> TurnResult | None:
        """Wait for the result of a saga that is not this run's child."""
        while True:
            if wait := self._waits[saga]:
                # A wait may take days, and needs no activity. A line that is terminated does not report its end.
                left = max(wait.deadline - workflow.now(), timedelta(seconds=1))
                await wait_until(lambda: not self._waits[saga], within=left)

            result = workflow.start_activity(
                result_of_turn,
                saga,
                start_to_close_timeout=_LONGEST_LINE,
                heartbeat_timeout=heartbeat_timeout,
            )
            await self._until_done_or_waiting(saga, result)
            if result.done():
                return result.result()
            result.cancel()

    async def _until_done_or_waiting(self, saga: str, result: asyncio.Future[TurnResult | None]) -> None:
        expired_wait = self._waits[saga]
        await workflow.wait_condition(lambda: result.done() or self._waits[saga] not in (None, expired_wait))
