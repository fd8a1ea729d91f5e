"""Carries a transaction into the work that its code submits to a ``ThreadPoolExecutor``, as tracing libraries do.

A pool's threads inherit no context. An agent there would commit a saga of its own, which outlives a rollback.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import wraps
from typing import Any

from langchain_core.runnables.config import ContextThreadPoolExecutor
from typing_extensions import override

from countermand.application.calls.attempts import running_tool
from countermand.application.calls.scope import CallScope
from countermand.application.calls.step import Task
from countermand.application.engine.waiting import Mode
from countermand.saga.model.scope import bound
from countermand.saga.model.types import Effect
from countermand.tools.langchain.saga_tool import Invocation, block_scope, current_scope


class _Job(CallScope):
    """Once it has had an effect, its saga can't commit before its end."""

    @override
    async def _step(self, task: Task, invocation: Invocation, mode: Mode) -> object:
        if invocation.tool.declaration.effect is not Effect.READ:
            self.transaction.running.add(self)
        return await super()._step(task, invocation, mode)


def follow_thread_pools() -> None:
    """Wrap ``submit``. Work from outside a transaction, and all other context variables, stay as they are."""
    original = ThreadPoolExecutor.submit

    @wraps(original)
    def submit(self: ThreadPoolExecutor, work: Callable[..., Any], /, *args: object, **kwargs: object) -> Future[Any]:
        scope = None if isinstance(self, ContextThreadPoolExecutor) else current_scope()
        if not isinstance(scope, CallScope):
            return original(self, work, *args, **kwargs)
        # Without LangGraph's context the work can't interrupt, so its calls wait for their approvals.
        carried, tool = _Job(scope.transaction, replace(scope.task(None), questions=None)), running_tool.get()

        def in_transaction() -> object:
            with bound(block_scope, carried), bound(running_tool, tool):
                try:
                    return work(*args, **kwargs)
                finally:
                    carried.transaction.running.discard(carried)

        return original(self, in_transaction)

    ThreadPoolExecutor.submit = submit
