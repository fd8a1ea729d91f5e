"""Run a recorded saga again, offline: the current code, with the model's recorded responses."""

from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import zip_longest
from pathlib import Path

from pydantic import JsonValue
from temporalio import activity
from temporalio.client import WorkflowFailureError, WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor, Worker
from typing_extensions import override

from countermand.agents.models.generated_values import Replacements
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.history.steps import RecordedStep, recorded_steps
from countermand.saga.model.activity_inputs import REFUSED, StepInput, UndoInput
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen, JsonObject
from countermand.testing.replay.bundle import BundleInvalid, load
from countermand.testing.replay.differences import differences
from countermand.testing.replay.playback import Playback, read_recording
from countermand.testing.servers import temporal_local
from countermand.tools.builtin.toolset import BUILTIN

_CLOSED_BY_SERVER = ("workflowExecutionTerminatedEventAttributes", "workflowExecutionTimedOutEventAttributes")


class RerunResult(Frozen):
    """The result of ``rerun``.

    Attributes:
        saga: The report of the new run.
        differences: One line for each difference from the recorded steps.

    Example::

        assert not result.differences
    """

    saga: SagaReport
    differences: tuple[str, ...]


async def rerun(
    path: Path,
    tools: Toolset,
    *,
    may_act: Collection[str],
    workflows: Sequence[type] = (),
) -> RerunResult:
    """Run a bundle's saga again on separate servers, and compare its steps with the recorded ones.

    Uses Temporal's dev server, since the time-skipping one loses a workflow whose activity ends while it is being
    cancelled (https://github.com/temporalio/sdk-java/issues/2391).

    Args:
        path: A bundle from ``countermand replay record``.
        tools: The workers' tools.
        may_act: The tools that may have their effects again, because they are connected to a test system.
        workflows: Custom workflows, in addition to those of ``CountermandPlugin``.

    Raises:
        CountermandError: The file is not a bundle, its workflow was terminated, or it calls a tool that may not act.
        ToolMissing: The saga calls a tool that is not loaded.

    Example::

        result = await rerun(Path("loan.json"), TOOLS, may_act=["lend_book"])
    """
    bundle = load(path)
    first = bundle.runs[0]
    events = first.history["events"]
    last = events[-1] if isinstance(events, list) else None
    if isinstance(last, dict) and any(name in last for name in _CLOSED_BY_SERVER):
        raise BundleInvalid(
            f"saga {bundle.saga_id} was terminated or timed out, so it can't run again: use 'countermand replay check'"
        )
    history = first.as_history()
    recorded = await first.steps(tools)
    guard = _ActingGuard(tools, may_act)
    for step in recorded:
        guard.check(step.no, step.tool)
    given = history.events[0].workflow_execution_started_event_attributes.input.payloads
    args: list[JsonValue] = await pydantic_data_converter.decode(given)
    queue, others = _queues(history)
    async with temporal_local(CountermandPlugin(tools)) as client:
        playback = Playback(await read_recording(history))
        async with AsyncExitStack() as stack:
            for name in (queue, *others):
                worker = Worker(client, task_queue=name, workflows=workflows, interceptors=[playback, guard])
                await stack.enter_async_context(worker)
            saga = await client.start_workflow(first.workflow_type, args=args, id=bundle.saga_id, task_queue=queue)
            with suppress(WorkflowFailureError):
                # A workflow may fail after its rollback; the report is available either way.
                await saga.result()
            if guard.refusal is not None:
                raise guard.refusal
            report: SagaReport = await saga.query("countermand.status", result_type=SagaReport)
        current = await recorded_steps((await saga.fetch_history()).events, pydantic_data_converter)
    return RerunResult(saga=report, differences=tuple(_compare(recorded, current)))


class _ActingGuard(Interceptor):
    """Stops the calls and undos that would act on a real system.

    It checks each activity, because a bundle's workflow and input can lead to other steps than its history shows.
    """

    def __init__(self, tools: Toolset, may_act: Collection[str]) -> None:
        self._forbidden = {name for name, tool in tools.items() if tool.effect is not Effect.READ} - {
            *may_act,
            *BUILTIN,
        }
        self.refusal: BundleInvalid | None = None

    def check(self, step_no: int, tool: str) -> None:
        """Raise ``BundleInvalid`` if the tool may not act."""
        if tool in self._forbidden:
            self.refusal = BundleInvalid(
                f"step {step_no} calls the custom tool {tool}, which would act again on the system it is "
                "configured for: configure a test system, and pass --own-tools"
            )
            raise self.refusal

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _GuardedActivity(next, self)


class _GuardedActivity(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, guard: _ActingGuard) -> None:
        super().__init__(inner)
        self._guard = guard

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        given: object = input.args[0] if input.args else None
        if isinstance(given, StepInput | UndoInput):
            tool = given.tool if isinstance(given, UndoInput) else activity.info().activity_type
            try:
                self._guard.check(given.call.step_no, tool)
            except BundleInvalid as refusal:
                raise ApplicationError(str(refusal), type=REFUSED, non_retryable=True) from None
        return await super().execute_activity(input)


def _queues(history: WorkflowHistory) -> tuple[str, set[str]]:
    """The workflow's task queue, and those used only by its activities."""
    own = history.events[0].workflow_execution_started_event_attributes.task_queue.name
    scheduled = [event for event in history.events if event.HasField("activity_task_scheduled_event_attributes")]
    named = {task.activity_task_scheduled_event_attributes.task_queue.name for task in scheduled}
    return own, named - {own}


def _compare(recorded: list[RecordedStep], current: list[RecordedStep]) -> list[str]:
    """How the steps differ. Ids that a result generated again are matched with the recorded ones from then on."""
    replacements = Replacements()
    changes: list[str] = []
    for old, new in zip_longest(recorded, current):
        if old is None or new is None:
            step = old or new
            what = "was not recorded" if old is None else "is missing"
            changes += [f"step {step.no} ({step.tool}) {what}"] if step else []
            continue
        changes += [
            f"step {old.no} ({old.tool}): {field} was {was}, is {is_now}"
            for field, was, is_now in differences(_comparable(old), _comparable(new))
            if not replacements.is_same(was, is_now)
        ]
        replacements.learn(old.result, new.result, old.tool)
    return changes


def _comparable(step: RecordedStep) -> JsonObject:
    return step.model_dump(mode="json", include={"tool", "args", "outcome", "compensation", "undo_no"})
