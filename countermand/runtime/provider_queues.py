"""A task queue for each provider, which all workers share, and which limits the calls per second."""

from collections.abc import Iterable

from temporalio.common import Priority
from temporalio.worker import (
    Interceptor,
    StartActivityInput,
    WorkflowInboundInterceptor,
    WorkflowInterceptorClassInput,
    WorkflowOutboundInterceptor,
)
from temporalio.workflow import ActivityHandle
from typing_extensions import override

from countermand.saga.model.activity_inputs import price_name, probe_name
from countermand.saga.model.tool import AnyTool

UNDO, CHAT, SWARM = (Priority(priority_key=key) for key in (1, 3, 4))
"""Undos, and the probes that they need, overtake all other calls that wait; chats overtake swarms."""


def queue_of_provider(task_queue: str, provider: str) -> str:
    """The task queue for the calls to a provider, from the chats of a task queue and from its swarms."""
    return f"{task_queue}-provider-{provider}"


def providers_of(tools: Iterable[AnyTool]) -> list[str]:
    """The providers that tools name, sorted."""
    return sorted({tool.provider for tool in tools if tool.provider is not None})


class ProviderQueues(Interceptor):
    """Sends each call to a provider to that provider's queue, whatever workflow makes it: also recoveries.

    Replays don't depend on it, because Temporal compares an activity's type and id, but not its queue.

    Args:
        task_queue: The queue of chats.
        tools: The tools that the worker serves.
        calls: The priority of forward calls.
    """

    def __init__(self, task_queue: str, tools: Iterable[AnyTool], calls: Priority) -> None:
        self._routes: dict[str, tuple[str, Priority]] = {}
        for tool in tools:
            if tool.provider is not None:
                queue = queue_of_provider(task_queue, tool.provider)
                self._routes |= {tool.name: (queue, calls), price_name(tool): (queue, calls)}
                self._routes |= {name: (queue, UNDO) for name in (tool.undo_name, probe_name(tool)) if name}

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        routes = self._routes

        class Outbound(WorkflowOutboundInterceptor):
            @override
            def start_activity(self, input: StartActivityInput) -> ActivityHandle[object]:
                if input.activity in routes and input.task_queue is None:
                    input.task_queue, input.priority = routes[input.activity]
                return super().start_activity(input)

        class Inbound(WorkflowInboundInterceptor):
            @override
            def init(self, outbound: WorkflowOutboundInterceptor) -> None:
                super().init(Outbound(outbound))

        return Inbound
