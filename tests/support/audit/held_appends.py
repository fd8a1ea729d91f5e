"""Keeps sagas between their commit and its audit entries."""

import asyncio
from typing import override

from temporalio import activity
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor

from countermand.saga.model.default_timeouts import APPEND


class HeldAppends(Interceptor):
    """An application's own append never runs. After its timeout, the workflow that retries it gets through."""

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _Holding(next)


class _Holding(ActivityInboundInterceptor):
    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        if (activity.info().activity_type, activity.info().workflow_type) == (APPEND, "ApplicationSaga"):
            await asyncio.Event().wait()
        return await super().execute_activity(input)
