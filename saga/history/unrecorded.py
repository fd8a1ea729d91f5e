"""What workers may have done by local activities that the history does not record."""

import re
from collections.abc import Iterator, Mapping

from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import HistoryEvent
from temporalio.converter import DataConverter

from countermand.saga.history.local_markers import local_marker
from countermand.saga.model.idempotency_keys import StepKey, execution_of
from countermand.saga.model.plan import PLANNED_SAGA, Plan, unrecorded_calls
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JsonObject, StepContext

STEP = "step:"
"""Prefix of a saga's activity ids. Plain numbers are the SDK's ids for activities without one."""

STEP_ID = re.compile(rf"^{STEP}(?P<no>\d+)(?P<undo>:undo(?P<check>:check)?)?$")


class Unrecorded:
    """Collects from a history what it takes to derive the calls that it lacks.

    A workflow task that was started and not completed is run again, or never, if the workflow was closed. Whatever it
    did locally is not in the history.
    """

    def __init__(self, tools: Toolset) -> None:
        self._tools = tools
        self._saga_id = self._execution = ""
        self._plan: Plan | None = None
        self._open_tasks = 0
        self._failed: set[int] = set()

    async def read(self, event: HistoryEvent, converter: DataConverter) -> None:
        """Read the next event."""
        match event.event_type:
            case EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED:
                started = event.workflow_execution_started_event_attributes
                if started.workflow_type.name == PLANNED_SAGA:
                    (plan,) = await converter.decode(started.input.payloads, [Plan])
                    self._plan = plan if plan.options.fast_path and plan.is_derivable else None
                    self._saga_id = started.workflow_id
                    self._execution = execution_of(started.original_execution_run_id)
            case EventType.EVENT_TYPE_WORKFLOW_TASK_STARTED:
                self._open_tasks += 1
            case EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED:
                self._open_tasks -= 1
            case EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED:
                # The workflow itself has accounted for every call.
                self._plan = None
            case EventType.EVENT_TYPE_MARKER_RECORDED:
                marker = local_marker(event)
                if marker and marker.failure and (step := STEP_ID.match(marker.id)):
                    self._failed.add(int(step["no"]))
            case _:
                pass

    def calls(self, results: Mapping[int, JsonObject | None]) -> Iterator[tuple[StepContext, str, JsonObject]]:
        """The context, tool and arguments of each call that may have been made and is not recorded.

        Args:
            results: The results of the recorded steps, by number; None if a step has none.
        """
        if self._plan is None:
            return
        known = {no: result for no, result in results.items() if result is not None}
        for no, tool, args in unrecorded_calls(self._plan, self._tools, results.keys(), known):
            if self._open_tasks or no in self._failed:
                key = StepKey(self._saga_id, self._execution, no)
                yield StepContext(**key._asdict(), key=str(key), principal=self._plan.principal), tool, args
