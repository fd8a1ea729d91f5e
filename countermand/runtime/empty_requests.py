"""Refuses signals and updates without a payload: only a payload shows that its sender has the key."""

from temporalio import workflow
from temporalio.exceptions import ApplicationError
from temporalio.worker import (
    HandleSignalInput,
    HandleUpdateInput,
    Interceptor,
    WorkflowInboundInterceptor,
    WorkflowInterceptorClassInput,
)
from typing_extensions import override

_OURS = "countermand."

_OPEN_SIGNALS, _OPEN_UPDATES = {"countermand.close", "countermand.renew"}, {"countermand.resume"}
"""These take no argument. They run no tool: they only end a session, or change how long a saga waits."""


class EmptyRequests(Interceptor):
    """A handler that lacks an argument would also fail its workflow's task, and so stop a saga forever."""

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        return _Inbound


class _Inbound(WorkflowInboundInterceptor):
    @override
    async def handle_signal(self, input: HandleSignalInput) -> None:
        if input.signal.startswith(_OURS) and not input.args and input.signal not in _OPEN_SIGNALS:
            workflow.logger.warning("the signal %s has no argument, and is dropped", input.signal)
        else:
            await super().handle_signal(input)

    @override
    async def handle_update_handler(self, input: HandleUpdateInput) -> object:
        if input.update.startswith(_OURS) and not input.args and input.update not in _OPEN_UPDATES:
            raise ApplicationError(f"the update {input.update} needs an argument")
        return await super().handle_update_handler(input)
