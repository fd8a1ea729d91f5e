"""Lets a worker that exits finish the calls and undos that it has begun.

Temporal cancels all activities a fixed time after a worker's shutdown begins. Another worker can take over a model
call, but not a charge without a key: its outcome would be lost. So that cancel is held back while any call or undo
runs in this process. Each of these ends at its tool's timeout.
"""

import asyncio
import math
import time
from collections.abc import Coroutine
from typing import override

from temporalio import activity
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor

from countermand.saga.model.activity_inputs import STEP_ID

_RESULT_WITHIN = 2.0
"""Seconds after a call's end in which its run gets the result, and stops at the end of its superstep."""


class CallDrain(Interceptor):
    """Shared by all workers of a process, because a graph's run and its calls are activities of different workers.

    Attributes:
        is_enabled: Whether the process drains at all.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self._running = 0
        self._last_ended = -math.inf

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _DrainInbound(next, self) if self.is_enabled else next

    def was_busy_within(self, seconds: float) -> bool:
        """Whether a call or an undo runs, or has ended this recently."""
        return self._running > 0 or time.monotonic() - self._last_ended < seconds

    async def run(self, work: Coroutine[object, object, object]) -> object:
        """Run the code of an activity, and pass its cancels on to it: that of a shutdown only once no call runs."""
        is_step = STEP_ID.match(activity.info().activity_id) is not None
        task = asyncio.create_task(self._counted(work) if is_step else work)
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                reason = activity.cancellation_details()
                while reason and reason.worker_shutdown and not task.done() and self.was_busy_within(_RESULT_WITHIN):
                    await asyncio.wait([task], timeout=_RESULT_WITHIN)
                task.cancel()
        return task.result()

    async def _counted(self, work: Coroutine[object, object, object]) -> object:
        self._running += 1
        try:
            return await work
        finally:
            self._running -= 1
            self._last_ended = time.monotonic()


class _DrainInbound(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, drain: CallDrain) -> None:
        super().__init__(inner)
        self._drain = drain

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        return await self._drain.run(super().execute_activity(input))
