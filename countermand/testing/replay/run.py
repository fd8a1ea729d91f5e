"""Run a recorded saga again, offline: the current code, the model's recorded responses, new simulated providers."""

from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from itertools import zip_longest

from pydantic import JsonValue
from temporalio.client import WorkflowFailureError, WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.worker import Worker

from countermand.demo.client import providers_at
from countermand.demo.world.faults import FaultRequest
from countermand.demo.world.ledger import LedgerEntry
from countermand.demo.world.server import serve_world
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.history.steps import RecordedStep, recorded_steps
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen, JsonObject, SagaReport
from countermand.testing.replay.bundle import Bundle, BundleInvalid
from countermand.testing.replay.differences import differences
from countermand.testing.replay.playback import Playback, read_recording
from countermand.testing.servers import temporal_local
from countermand.testing.worlds import WorldUnderTest

_CLOSED_BY_SERVER = ("workflowExecutionTerminatedEventAttributes", "workflowExecutionTimedOutEventAttributes")


class LedgerLine(Frozen):
    """One effect in the providers' ledger, without ids and times. ``amount`` is in minor units of ``currency``."""

    operation: str
    direction: str
    kind: str
    step_no: int | None
    amount: int | None
    currency: str | None


class RerunResult(Frozen):
    """The result of a run. ``differences`` has one line for each difference from the recorded steps."""

    saga: SagaReport
    ledger: tuple[LedgerLine, ...]
    differences: tuple[str, ...]


async def run(
    bundle: Bundle,
    tools: Toolset,
    *,
    faults: Sequence[FaultRequest] = (),
    workflows: Sequence[type] = (),
    own_tools: bool = False,
) -> RerunResult:
    """Run a bundle's saga again on separate servers, and compare its steps with the recorded ones.

    Uses Temporal's dev server, since the time-skipping one loses a workflow whose activity ends while it is being
    cancelled (https://github.com/temporalio/sdk-java/issues/2391).

    Args:
        bundle: The recorded saga.
        tools: The workers' tools.
        faults: Injected into the new providers, in addition to the recorded failures.
        workflows: Custom workflows, in addition to those of ``CountermandPlugin``.
        own_tools: Whether custom tools may run again, on the system they are configured for.

    Raises:
        BundleInvalid: The workflow was terminated or timed out, or the saga calls a custom tool without ``own_tools``.
        ToolMissing: The saga calls a tool that is not loaded.
    """
    first = bundle.runs[0]
    events = first.history["events"]
    last = events[-1] if isinstance(events, list) else None
    if isinstance(last, dict) and any(name in last for name in _CLOSED_BY_SERVER):
        raise BundleInvalid(
            f"saga {bundle.saga_id} was terminated or timed out, so it can't run again: use 'countermand replay check'"
        )
    history = first.as_history()
    recorded = await first.steps(tools)
    _check_tools(recorded, tools, own_tools=own_tools)
    given = history.events[0].workflow_execution_started_event_attributes.input.payloads
    args: list[JsonValue] = await pydantic_data_converter.decode(given)
    queue, others = _queues(history)
    async with temporal_local(CountermandPlugin(tools)) as client, serve_world() as served, providers_at(served.url):
        world = WorldUnderTest(served.url)
        for fault in faults:
            await world.fault(**fault.model_dump(mode="json"))
        playback = Playback(await read_recording(history, tools))
        async with AsyncExitStack() as stack:
            for name in (queue, *others):
                worker = Worker(client, task_queue=name, workflows=workflows, interceptors=[playback])
                await stack.enter_async_context(worker)
            saga = await client.start_workflow(first.workflow_type, args=args, id=bundle.saga_id, task_queue=queue)
            with suppress(WorkflowFailureError):
                # A workflow may fail after its rollback; the report is available either way.
                await saga.result()
            report: SagaReport = await saga.query("countermand.status", result_type=SagaReport)
        current = await recorded_steps((await saga.fetch_history()).events, pydantic_data_converter, tools)
        ledger = [_line(entry, bundle.saga_id) for entry in await world.ledger()]
    return RerunResult(saga=report, ledger=tuple(ledger), differences=tuple(_compare(recorded, current)))


def _check_tools(steps: Sequence[RecordedStep], tools: Toolset, *, own_tools: bool) -> None:
    """Reject custom tools, which act on a real system, unless ``own_tools`` allows them."""
    for step in steps:
        tool = tools[step.tool]
        built_in = tool.forward.__module__.startswith(("countermand.demo.", "countermand.tools.builtin."))
        if not (built_in or own_tools or tool.effect is Effect.READ):
            raise BundleInvalid(
                f"step {step.no} calls the custom tool {step.tool}, which would act again on the system it is "
                "configured for: configure a test system, and pass --own-tools"
            )


def _queues(history: WorkflowHistory) -> tuple[str, set[str]]:
    """The workflow's task queue, and those used only by its activities."""
    own = history.events[0].workflow_execution_started_event_attributes.task_queue.name
    scheduled = [one for one in history.events if one.HasField("activity_task_scheduled_event_attributes")]
    named = {one.activity_task_scheduled_event_attributes.task_queue.name for one in scheduled}
    return own, named - {own}


def _line(entry: LedgerEntry, saga_id: str) -> LedgerLine:
    number = (entry.key or "").removeprefix(f"{saga_id}:").partition(":")[0]
    return LedgerLine(
        operation=entry.operation,
        direction=entry.direction,
        kind=entry.kind,
        step_no=int(number) if number.isdecimal() else None,
        amount=entry.amount,
        currency=entry.currency,
    )


def _compare(recorded: list[RecordedStep], current: list[RecordedStep]) -> list[str]:
    """How the steps differ. Ids that a result generated again are matched with the recorded ones from then on."""
    renamed: dict[str, JsonValue] = {}
    found: list[str] = []
    for old, new in zip_longest(recorded, current):
        if old is None or new is None:
            one = old or new
            what = "was not recorded" if old is None else "is missing"
            found += [f"step {one.no} ({one.tool}) {what}"] if one else []
            continue
        found += [
            f"step {old.no} ({old.tool}): {field} was {was}, is {is_now}"
            for field, was, is_now in differences(_comparable(old), _comparable(new))
            if not (isinstance(was, str) and renamed.get(was) == is_now)
        ]
        generated = differences(old.result, new.result)
        renamed |= {was: is_now for _, was, is_now in generated if isinstance(was, str)}
    return found


def _comparable(step: RecordedStep) -> JsonObject:
    return step.model_dump(mode="json", include={"tool", "args", "outcome", "compensation", "undo_no"})
