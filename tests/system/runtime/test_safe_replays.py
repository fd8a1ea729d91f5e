"""The faults of Temporal that ``runtime/safe_replays.py`` works around."""

import asyncio
import uuid
from collections import Counter
from datetime import timedelta
from typing import Any

import pytest
from temporalio import workflow
from temporalio.client import Client, WorkflowHandle
from temporalio.worker import Replayer, Worker

with workflow.unsafe.imports_passed_through():
    from countermand import CountermandPlugin, Toolset
    from countermand.testing.servers import until

PAUSE = timedelta(seconds=5)

loads: Counter[str] = Counter()
"""How often a worker has loaded each ``Idle`` workflow."""


@workflow.defn
class Reminder:
    """Its timer's code and its update's handler each send a command, so their order shows in the history."""

    def __init__(self) -> None:
        self._has_update = False

    @workflow.run
    async def run(self) -> float:
        """Returns how many seconds the workflow's clock has advanced while it slept."""
        began = workflow.time()
        await workflow.sleep(PAUSE)
        slept = workflow.time() - began
        workflow.upsert_memo({"reminded": True})
        await workflow.wait_condition(lambda: self._has_update)
        return slept

    @workflow.update
    def acknowledge(self) -> None:
        self._has_update = True

    @workflow.query
    def ping(self) -> None:
        return


@workflow.defn(sandboxed=False)
class UnsandboxedReminder(Reminder):
    @workflow.run
    async def run(self) -> float:  # pyright: ignore[reportImplicitOverride] - the SDK needs the function itself
        return await super().run()


@workflow.defn(sandboxed=False)
class Idle:
    @workflow.run
    async def run(self) -> None:
        loads[workflow.info().workflow_id] += 1
        await workflow.sleep(timedelta(days=1))

    @workflow.query
    def ping(self) -> None:
        return


@workflow.defn
class Inbox:
    """Its timer and its signal need no command. The update's command depends on what has come before it."""

    def __init__(self) -> None:
        self._is_due = False
        self._is_read = False

    @workflow.run
    async def run(self, pause: float) -> None:
        if pause:
            await workflow.sleep(pause)
        self._is_due = True
        await workflow.wait_condition(lambda: self._is_read)

    @workflow.signal
    def nudge(self) -> None:
        return

    @workflow.update
    def read(self, patch: str) -> None:
        if patch:
            workflow.patched(patch)
        if self._is_due:
            workflow.upsert_memo({"was_due": True})
        self._is_read = True

    @workflow.query
    def is_due(self) -> bool:
        return self._is_due


async def wait_for_event(handle: WorkflowHandle[Any, Any], attributes: str) -> None:
    async def has_event() -> bool:
        return any(event.HasField(attributes) for event in (await handle.fetch_history()).events)  # pyright: ignore[reportArgumentType]

    await until(has_event)


@pytest.mark.parametrize("reminder", [Reminder, pytest.param(UnsandboxedReminder, marks=pytest.mark.gate)])
async def test_a_delayed_query_changes_neither_the_history_nor_the_clock(
    temporal_local: Client, reminder: type[Reminder]
) -> None:
    queue = f"reminders-{uuid.uuid4().hex}"
    # The race needs a worker that takes the query before the task, which happens to about every second workflow.
    handles = [
        await temporal_local.start_workflow(reminder.run, id=f"{queue}/{n}", task_queue=queue) for n in range(16)
    ]
    async with Worker(temporal_local, task_queue=queue, workflows=[reminder]):
        await asyncio.gather(*(wait_for_event(handle, "timer_started_event_attributes") for handle in handles))

    queries = asyncio.gather(*(handle.query(Reminder.ping) for handle in handles))
    await asyncio.gather(*(wait_for_event(handle, "timer_fired_event_attributes") for handle in handles))
    updates = asyncio.gather(*(handle.execute_update(Reminder.acknowledge) for handle in handles))
    async with Worker(temporal_local, task_queue=queue, workflows=[reminder]):
        await asyncio.gather(queries, updates)
        slept = [await handle.result() for handle in handles]

    for handle in handles:
        await Replayer(workflows=[reminder], data_converter=temporal_local.data_converter).replay_workflow(
            await handle.fetch_history()
        )
    assert min(slept) >= PAUSE.total_seconds()


@pytest.mark.gate
@pytest.mark.parametrize(
    ("pause", "patch"),
    [
        pytest.param(0, "", id="its first task"),
        pytest.param(2, "", id="a timer's task"),
        pytest.param(0, "x" * 2030, id="with patches that fit their attribute only without the marker"),
    ],
)
async def test_a_new_worker_takes_an_update_after_a_task_without_commands(
    temporal_local: Client, pause: float, patch: str
) -> None:
    queue = f"inbox-{uuid.uuid4().hex}"
    async with Worker(temporal_local, task_queue=queue, workflows=[Inbox]):
        handle = await temporal_local.start_workflow(Inbox.run, pause, id=queue, task_queue=queue)
        if pause:
            # A task is merged only if the one before it had no commands either.
            await wait_for_event(handle, "timer_started_event_attributes")
            await handle.signal(Inbox.nudge)
        await until(lambda: handle.query(Inbox.is_due))

    async with Worker(temporal_local, task_queue=queue, workflows=[Inbox]):
        await handle.execute_update(Inbox.read, patch)
        await handle.result()

    replayer = Replayer(workflows=[Inbox], plugins=[CountermandPlugin(Toolset())])
    await replayer.replay_workflow(await handle.fetch_history())


async def test_a_workflow_stays_in_the_cache_only_if_a_task_has_loaded_it(temporal_local: Client) -> None:
    queue = f"idle-{uuid.uuid4().hex}"
    handle = await temporal_local.start_workflow(Idle.run, id=queue, task_queue=queue)

    async def loads_after_three_queries() -> int:
        async with Worker(temporal_local, task_queue=queue, workflows=[Idle]):
            for _ in range(3):
                await handle.query(Idle.ping)
        return loads.pop(queue)

    # The first worker runs the workflow's task. The second has only the queries' histories, which it can't trust.
    assert await loads_after_three_queries() == 1
    assert await loads_after_three_queries() == 3
    await handle.terminate()
