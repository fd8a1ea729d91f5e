"""The activities of an application's tools. They are dynamic, since tools are declared while its workers run."""

import asyncio
from collections import ChainMap
from collections.abc import Sequence
from datetime import timedelta
from typing import get_type_hints

from temporalio import activity, workflow
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor
from typing_extensions import override

from countermand.agents.calls.handoff import CALLER_LEFT, Handoff
from countermand.saga.execution.activities import activities_of
from countermand.saga.execution.late_attempts import LateAttempts, LateResult
from countermand.saga.model.activity_inputs import REFUSED, STEP_ID, UNAVAILABLE, StepInput
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.workflow_ids import saga_id_of
from countermand.tools.langchain import catalog
from countermand.tools.langchain.application_loop import application_loop
from countermand.tools.langchain.call_context import CallContext, Listed, captured_contexts


class ToolActivities:
    """Finds the code for an activity.

    Attributes:
        handoffs: The calls that wait in this process, by the id of their request.
        used: By saga and name, the very tools that this process has called and may have to undo.
        contexts: By saga and request, the contexts of those calls.
        loop: The event loop on which the application has last used a transaction.
        listed: The application's ``undo_context``.
    """

    def __init__(self, given: Toolset) -> None:
        self._given = given
        self.handoffs: dict[str, Handoff] = {}
        self.used: dict[str, dict[str, AnyTool]] = {}
        self.contexts: dict[str, dict[str | None, CallContext]] = {}
        self.loop: asyncio.AbstractEventLoop | None = None
        self.listed: Listed = ()
        self._attempts = LateAttempts()

    def remember(self, saga_id: str, request_id: str, handoff: Handoff) -> None:
        """Keep what the undo of a call needs from this process."""
        self.used.setdefault(saga_id, {}).update({tool.name: tool for tool in (handoff.tool, *handoff.script_tools)})
        self.contexts.setdefault(saga_id, {})[request_id] = handoff.context

    def forget(self, saga_id: str) -> None:
        """Drop what was kept for a saga."""
        self.used.pop(saga_id, None)
        self.contexts.pop(saga_id, None)

    def find(self, name: str) -> AnyTool | None:
        """The tool that a step of the running workflow names."""
        if workflow.in_workflow():
            return self.tools_of(workflow.info().workflow_id).get(name)
        # Outside a workflow, only a tool's options and models are read.
        own = self.used.get(activity.info().workflow_id or "", {}) if activity.in_activity() else {}
        return ChainMap(own, catalog.tools(), *self.used.values()).get(name)

    @activity.defn(dynamic=True)
    async def own(self, given: Sequence[RawValue]) -> object:
        """A call, or its undo or probe, on this process's own queue."""
        if not _is_call():
            return await self.recorded(given)
        step = _step_in(given)
        handoff = self.handoffs.get(step.call.request or "")
        if handoff is None:
            first = activity.info().attempt == 1 and not step.repeated
            raise ApplicationError(CALLER_LEFT, type=REFUSED if first else UNAVAILABLE, non_retryable=True)
        self.enter_application()
        return await activities_of([handoff.tool], attempts=self._attempts)[handoff.tool.name](step)

    @activity.defn(dynamic=True)
    async def recorded(self, given: Sequence[RawValue]) -> object:
        """An undo, a probe, a price, or a queued or scripted call, on the queue that all processes share."""
        name = activity.info().activity_type
        tools = self.tools_of(activity.info().workflow_id or "").values()
        owners = [tool for tool in tools if name in {tool.name, tool.undo_name} or name.startswith(f"{tool.name}.")]
        served = activities_of(owners, attempts=self._attempts)
        if name not in served:
            raise ApplicationError(
                f"this process has no tool for {name}, or several: declare it at the top level of a module that the "
                "application imports, or pass it to Countermand(...)",
                type=UNAVAILABLE,
                # Another process may have it.
                next_retry_delay=timedelta(milliseconds=100 * activity.info().attempt),
            )
        input_type = next(iter(get_type_hints(served[name]).values()))
        self.enter_application()
        return await served[name](activity.payload_converter().from_payload(given[0].payload, input_type))

    def enter_application(self) -> None:
        """Give the tool's functions in this activity the application's event loop, and the contexts of its calls."""
        application_loop.set(self.loop)
        captured_contexts.set((self.contexts.get(saga_id_of(activity.info().workflow_id or ""), {}), self.listed))

    def tools_of(self, workflow_id: str) -> dict[str, AnyTool]:
        """The tools with which this process can undo the steps of a saga."""
        return {**catalog.tools(), **self._given, **self.used.get(saga_id_of(workflow_id), {})}


class KeepEvidence(Interceptor):
    """Keeps what a call's activity sends to Temporal. Listed first, it misses the answers that a test drops."""

    def __init__(self, activities: ToolActivities) -> None:
        self._activities = activities

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _KeepingEvidence(next, self._activities.handoffs)


class _KeepingEvidence(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, handoffs: dict[str, Handoff]) -> None:
        super().__init__(inner)
        self._handoffs = handoffs

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        output = await super().execute_activity(input)
        if not _is_call() or output.result is None or output.failure:
            return output
        call = _step_in(input.args[0]).call
        handoff = self._handoffs.get(call.request or "")
        if handoff and (tool := handoff.tool).undo and not (tool.repeatable or tool.probe):
            handoff.only_evidence = LateResult(tool=tool.name, call=call, result=output.result)
        return output


def _is_call() -> bool:
    step = STEP_ID.match(activity.info().activity_id)
    return step is not None and not step["undo"]


def _step_in(given: Sequence[RawValue]) -> StepInput:
    return activity.payload_converter().from_payload(given[0].payload, StepInput)
