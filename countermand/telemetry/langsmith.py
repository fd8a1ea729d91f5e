"""One trace in LangSmith for each turn, with its model calls, steps and undos, on whichever workers they run.

A turn's workflow creates the trace's root, and names it in a header of each activity that it starts. The worker that
runs the activity reads the header, and puts what it traces under that root.

Temporal's ``LangSmithPlugin`` (0.1.0) does not replace this. By default it traces no undo. With ``add_temporal_runs``,
each update and signal becomes a trace of its own, and a turn that was rolled back ends as "ok".
"""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from langsmith import RunTree, trace, tracing_context  # pyright: ignore[reportUnknownVariableType]
from langsmith.run_trees import get_cached_client
from langsmith.utils import tracing_is_enabled  # pyright: ignore[reportUnknownVariableType]
from temporalio import activity, workflow
from temporalio.api.common.v1 import Payload
from temporalio.worker import (
    ActivityInboundInterceptor,
    ExecuteActivityInput,
    ExecuteWorkflowInput,
    Interceptor,
    StartActivityInput,
    WorkflowInboundInterceptor,
    WorkflowInterceptorClassInput,
    WorkflowOutboundInterceptor,
)
from typing_extensions import override

from countermand.agents.chat.turn_io import TurnInput
from countermand.saga.model.activity_inputs import StepInput, UndoInput

_PARENT = "langsmith-parent"
"""The activity header that holds the ``dotted_order`` of the turn's LangSmith run, the parent of its traces."""


def langsmith_tracers() -> list[Interceptor]:
    """The interceptor that traces turns, if ``LANGSMITH_TRACING`` is set. Creating it contacts LangSmith."""
    return [LangSmithInterceptor()] if tracing_is_enabled() else []


class LangSmithInterceptor(Interceptor):
    """Traces each turn in LangSmith."""

    def __init__(self) -> None:
        # Create the client now, because that takes longer than a workflow task may.
        get_cached_client()

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _ActivityTraceInbound(next)

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        return _TurnTraceInbound


class _TurnTraceInbound(WorkflowInboundInterceptor):
    """Posts a turn as the root of its trace, and passes that root on to the turn's activities."""

    @override
    def init(self, outbound: WorkflowOutboundInterceptor) -> None:
        self._activities = _TraceHeadersOutbound(outbound)
        super().init(self._activities)

    @override
    async def execute_workflow(self, input: ExecuteWorkflowInput) -> Any:
        turn = input.args[0] if input.args else None
        info = workflow.info()
        if not isinstance(turn, TurnInput):
            return await super().execute_workflow(input)
        if turn.relay and turn.relay.turn == info.workflow_id:
            # With ``keep_open``, this ``RelayedTurn`` only passes the message on to a saga that spans several turns.
            # The saga's workflow, which makes the calls, has the trace.
            return await super().execute_workflow(input)

        # The id and the start come from the workflow, so a replay on another worker builds the same header. Posting is
        # safe in a workflow: like a log line, it only queues the run for a thread of LangSmith's client.
        with workflow.unsafe.sandbox_unrestricted(), workflow.unsafe.imports_passed_through():
            run = RunTree(
                id=UUID(info.run_id),
                name="turn",
                start_time=info.workflow_start_time,
                inputs={"text": turn.text},
                extra={"metadata": {"thread_id": turn.session, "saga_id": info.workflow_id}},
            )
            if not workflow.unsafe.is_replaying():
                run.post()

        self._activities.headers = {_PARENT: workflow.payload_converter().to_payload(run.dotted_order)}
        result = await super().execute_workflow(input)
        if not workflow.unsafe.is_replaying():
            with workflow.unsafe.sandbox_unrestricted(), workflow.unsafe.imports_passed_through():
                run.end(outputs={"text": result.text, "ending": result.ending}, end_time=workflow.now())
                run.patch()
        return result


class _TraceHeadersOutbound(WorkflowOutboundInterceptor):
    """Adds its ``headers`` to every activity that the workflow starts."""

    headers: Mapping[str, Payload] = {}

    @override
    def start_activity(self, input: StartActivityInput) -> workflow.ActivityHandle[Any]:
        input.headers = {**input.headers, **self.headers}
        return super().start_activity(input)


class _ActivityTraceInbound(ActivityInboundInterceptor):
    """Runs a turn's activities within its trace, and traces steps and undos. LangChain traces model calls itself."""

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> Any:
        if _PARENT not in input.headers:
            return await super().execute_activity(input)
        request = input.args[0] if input.args else None
        parent = activity.payload_converter().from_payload(input.headers[_PARENT], str)
        with tracing_context(parent=parent):
            if not isinstance(request, StepInput | UndoInput):
                return await super().execute_activity(input)
            with trace(activity.info().activity_type, "tool", inputs=request.args) as run:
                result = await super().execute_activity(input)
                run.end(outputs={"result": result})
                return result
