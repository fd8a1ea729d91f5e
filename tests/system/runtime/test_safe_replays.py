"""Workflows match their replays: where ``runtime/safe_replays.py`` sees to that, and where the SDK has to."""

import asyncio
import uuid
from collections import Counter
from datetime import timedelta
from typing import Any

import pytest
from temporalio import workflow
from temporalio.api.command.v1 import Command, StartTimerCommandAttributes
from temporalio.api.enums.v1 import CommandType
from temporalio.api.sdk.v1 import WorkflowTaskCompletedMetadata
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import PollWorkflowTaskQueueRequest, RespondWorkflowTaskCompletedRequest
from temporalio.client import Client, WorkflowHandle
from temporalio.worker import Replayer, Worker

with workflow.unsafe.imports_passed_through():
    from countermand import CountermandPlugin, Toolset
    from countermand.testing.servers import until
    from tests.support.sagas.resetting import reset, reset_points
    from tests.support.servers.tcp_proxy import tcp_proxy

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
    async def run(self) -> float:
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


@workflow.defn
class Mailbox:
    """Its command depends on which message has come first."""

    def __init__(self) -> None:
        self._received: list[str] = []

    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: len(self._received) == 2)
        if self._received[0] == "update":
            workflow.upsert_memo({"update_first": True})

    @workflow.signal
    def drop(self) -> None:
        self._received.append("signal")

    @workflow.update
    def hand_in(self) -> None:
        self._received.append("update")


async def begin_with_sdk_1_38(client: Client, queue: str, pause: timedelta) -> None:
    """Complete a workflow's first task as that release would. Its flags decide how the whole run is read."""
    service = client.workflow_service
    poll = PollWorkflowTaskQueueRequest(namespace=client.namespace, task_queue=TaskQueue(name=queue))
    task = await service.poll_workflow_task_queue(poll)
    timer = StartTimerCommandAttributes(timer_id="1")
    timer.start_to_fire_timeout.FromTimedelta(pause)
    sleep = Command(command_type=CommandType.COMMAND_TYPE_START_TIMER, start_timer_command_attributes=timer)
    sdk = WorkflowTaskCompletedMetadata(core_used_flags=[1, 2, 3], sdk_name="temporal-python", sdk_version="1.38.0")
    await service.respond_workflow_task_completed(
        RespondWorkflowTaskCompletedRequest(
            namespace=client.namespace, task_token=task.task_token, commands=[sleep] if pause else [], sdk_metadata=sdk
        )
    )


async def replay_without_plugin(client: Client, handle: WorkflowHandle[Any, Any], kind: type) -> None:
    await Replayer(workflows=[kind], data_converter=client.data_converter).replay_workflow(await handle.fetch_history())


async def wait_for_event(handle: WorkflowHandle[Any, Any], attributes: str) -> None:
    async def has_event() -> bool:
        return any(event.HasField(attributes) for event in (await handle.fetch_history()).events)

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
    for _ in handles[::2]:
        await begin_with_sdk_1_38(temporal_local, queue, PAUSE)
    async with Worker(temporal_local, task_queue=queue, workflows=[reminder]):
        await asyncio.gather(*(wait_for_event(handle, "timer_started_event_attributes") for handle in handles))

    queries = asyncio.gather(*(handle.query(Reminder.ping) for handle in handles))
    await asyncio.gather(*(wait_for_event(handle, "timer_fired_event_attributes") for handle in handles))
    updates = asyncio.gather(*(handle.execute_update(Reminder.acknowledge) for handle in handles))
    async with Worker(temporal_local, task_queue=queue, workflows=[reminder]):
        await asyncio.gather(queries, updates)
        slept = [await handle.result() for handle in handles]

    for handle in handles:
        await replay_without_plugin(temporal_local, handle, reminder)
    assert min(slept) >= PAUSE.total_seconds()


@pytest.mark.gate
@pytest.mark.parametrize("is_old_run", [False, True])
@pytest.mark.parametrize(
    ("pause", "patch"),
    [
        pytest.param(0, "", id="its first task"),
        pytest.param(2, "", id="a timer's task"),
        pytest.param(0, "x" * 2030, id="with patches that fit their attribute only without the marker"),
    ],
)
async def test_a_new_worker_takes_an_update_after_a_task_without_commands(
    temporal_local: Client, pause: float, patch: str, is_old_run: bool
) -> None:
    queue = f"inbox-{uuid.uuid4().hex}"
    handle = await temporal_local.start_workflow(Inbox.run, pause, id=queue, task_queue=queue)
    if is_old_run:
        await begin_with_sdk_1_38(temporal_local, queue, timedelta(seconds=pause))
    async with Worker(temporal_local, task_queue=queue, workflows=[Inbox]):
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
    if not is_old_run:
        await replay_without_plugin(temporal_local, handle, Inbox)


async def test_a_worker_takes_an_update_after_another_has_run_a_task_without_commands(temporal_local: Client) -> None:
    queue = f"inbox-{uuid.uuid4().hex}"
    handle = await temporal_local.start_workflow(Inbox.run, 4, id=queue, task_queue=queue)
    async with tcp_proxy(int(temporal_local.service_client.config.target_host.rpartition(":")[2])) as proxy:
        plugins = [CountermandPlugin(Toolset())]
        distant = await Client.connect(f"127.0.0.1:{proxy.port}", namespace=temporal_local.namespace, plugins=plugins)
        takeover = timedelta(seconds=1)
        async with Worker(
            distant, task_queue=queue, workflows=[Inbox], sticky_queue_schedule_to_start_timeout=takeover
        ):
            await wait_for_event(handle, "timer_started_event_attributes")
            await handle.signal(Inbox.nudge)
            await handle.query(Inbox.is_due)
            # This worker keeps the workflow in its cache, while another one runs the timer's task.
            proxy.cut()
            async with Worker(temporal_local, task_queue=queue, workflows=[Inbox]):
                await until(lambda: handle.query(Inbox.is_due))
            proxy.heal()

            await handle.execute_update(Inbox.read, "")
            await handle.result()

    await replay_without_plugin(temporal_local, handle, Inbox)


async def test_a_reset_that_reapplies_an_update_and_then_a_signal_replays(temporal_local: Client) -> None:
    queue = f"mailbox-{uuid.uuid4().hex}"
    async with Worker(temporal_local, task_queue=queue, workflows=[Mailbox]):
        handle = await temporal_local.start_workflow(Mailbox.run, id=queue, task_queue=queue)
        await wait_for_event(handle, "workflow_task_completed_event_attributes")
        await handle.execute_update(Mailbox.hand_in)
        await handle.signal(Mailbox.drop)
        await handle.result()
        points, run_id = await reset_points(temporal_local, queue)

        again = temporal_local.get_workflow_handle(queue, run_id=await reset(temporal_local, queue, run_id, points[0]))
        await again.result()

    await replay_without_plugin(temporal_local, again, Mailbox)


async def test_twenty_queries_at_once_replay_a_workflow_once(temporal_local: Client) -> None:
    queue = f"idle-{uuid.uuid4().hex}"
    handle = await temporal_local.start_workflow(Idle.run, id=queue, task_queue=queue)
    async with Worker(temporal_local, task_queue=queue, workflows=[Idle]):
        await handle.query(Idle.ping)
    del loads[queue]

    async with Worker(temporal_local, task_queue=queue, workflows=[Idle]):
        await asyncio.gather(*(handle.query(Idle.ping) for _ in range(20)))

    assert loads[queue] == 1
    await handle.terminate()
