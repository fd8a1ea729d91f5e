"""Runs the workers for a task queue, and for the queues that are derived from it.

Temporal limits concurrency for each queue. So work that must not wait for other work has its own queue:

- the task queue itself, for chats and for the sagas of applications;
- one for batches, so that a batch of thousands of lines does not delay a chat;
- one for the runs of each served graph, which only the processes that have this graph serve.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from functools import partial

from temporalio.client import Client
from temporalio.worker import (
    Interceptor,
    PollerBehaviorSimpleMaximum,
    Worker,
    WorkerDeploymentConfig,
)

from countermand.agents.chat.registration import activities_of_runs
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker_versioning import deployment_of
from countermand.saga.execution.activity_context import HEARTBEAT_INTERVAL
from countermand.saga.model.ids import UNVERSIONED, queue_of_batches
from countermand.saga.model.masked_logs import ActivityErrorMasker
from countermand.saga.model.toolset import tools_of
from countermand.settings import Queues
from countermand.telemetry.configured import tracing_plugins

ACTIVITIES = 1000
"""Concurrent activities for a queue. Most only wait for a model, and an undo must not wait behind them."""

BATCH_WORKFLOW_TASKS = 4
"""Concurrent workflow tasks for batches. The rest waits in the batches' queue, where it does not delay chats."""

BATCH_TAKEOVER = timedelta(seconds=5)
"""The sticky queue timeout of batch workers. They are busy: at one second, a fifth of their tasks would be replayed."""

SHORT_DRAIN = timedelta(seconds=3)
"""How long running activities may take at shutdown, when a person or a test waits for the worker to stop."""


@asynccontextmanager
async def run_workers(
    client: Client,
    *,
    task_queue: str,
    queues: Queues = "all",
    build_id: str | None = None,
    drain: timedelta = SHORT_DRAIN,
) -> AsyncGenerator[None]:
    """Run the workers for chats and for batches.

    With separate queues, a batch can't starve a chat.

    Args:
        client: Connected with ``CountermandPlugin``.
        task_queue: The queue of chats; the names of the others are derived from it.
        queues: Which queues to serve. A separate process for batches leaves more processor time to chats.
        build_id: The version of the code; see ``deployment``. None turns worker versioning off.
        drain: How long running model and tool calls may take on exit. Other workers then take them over.
    """
    deployment = deployment_of(task_queue, build_id) if build_id else None
    batches = queue_of_batches(task_queue)
    worker_for = partial(build_worker, client, deployment=deployment, drain=drain)

    workers: list[Worker] = []
    if queues in {"all", "chats"}:
        workers.append(worker_for(task_queue=task_queue, activities=ACTIVITIES))
    if queues in {"all", "batches"}:
        batch_worker = worker_for(
            task_queue=batches,
            activities=ACTIVITIES,
            workflow_tasks=BATCH_WORKFLOW_TASKS,
            takeover_after=BATCH_TAKEOVER,
        )
        workers.append(batch_worker)

    # The plugin enters these two for each of its workers. But a graph's worker has no plugin.
    async with tools_of(client).connected(), plugin_of(client).graphs.hosting(client), AsyncExitStack() as stack:
        for worker in workers:
            await stack.enter_async_context(worker)
        # Shut all workers down at once. One by one, a worker would still take new work while another drains.
        stack.push_async_callback(lambda: asyncio.gather(*(worker.shutdown() for worker in workers)))
        yield


def build_worker(
    client: Client,
    *,
    task_queue: str,
    activities: int | None = None,
    workflow_tasks: int | None = None,
    takeover_after: timedelta = timedelta(seconds=1),
    drain: timedelta = SHORT_DRAIN,
    deployment: WorkerDeploymentConfig | None = None,
    interceptors: Sequence[Interceptor] = (),
) -> Worker:
    """A worker with timeouts short enough that another one takes over within seconds.

    Args:
        client: Connected with ``CountermandPlugin``, which brings the workflows and activities.
        task_queue: The queue to serve.
        activities: Maximum concurrent activities; None: Temporal's default.
        workflow_tasks: Maximum concurrent workflow tasks; None: Temporal's default.
        takeover_after: How long a workflow task waits for the worker that has its workflow in memory, before any other
            one may run it, which replays the history.
        drain: How long running activities may take on exit.
        deployment: The worker's version; None turns worker versioning off.
        interceptors: The worker's interceptors.
    """
    return Worker(
        client,
        interceptors=interceptors,
        deployment_config=deployment,
        build_id=None if deployment else UNVERSIONED,
        task_queue=task_queue,
        max_concurrent_activities=activities,
        max_concurrent_workflow_tasks=workflow_tasks,
        # An activity learns of its cancellation from a heartbeat's response: don't throttle heartbeats.
        max_heartbeat_throttle_interval=HEARTBEAT_INTERVAL,
        default_heartbeat_throttle_interval=HEARTBEAT_INTERVAL,
        sticky_queue_schedule_to_start_timeout=takeover_after,
        graceful_shutdown_timeout=drain,
    )


def graph_worker(
    client: Client,
    task_queue: str,
    *,
    deployment: WorkerDeploymentConfig | None,
    drain: timedelta,
    interceptors: Sequence[Interceptor] = (),
) -> Worker:
    """A worker for the runs of a graph. Takes the arguments of ``build_worker``."""
    # A worker inherits its client's plugin. This one needs none of the plugin's workflows or connections.
    plain = Client(client.service_client, namespace=client.namespace, data_converter=client.data_converter)
    return Worker(
        plain,
        task_queue=task_queue,
        activities=activities_of_runs(plugin_of(client).graphs, plugin_of(client).sessions),
        plugins=tracing_plugins(),
        interceptors=[*interceptors, ActivityErrorMasker()],
        deployment_config=deployment,
        build_id=None if deployment else UNVERSIONED,
        max_concurrent_activities=ACTIVITIES,
        # Each open poll of a frozen process still receives a run, which is then lost too.
        activity_task_poller_behavior=PollerBehaviorSimpleMaximum(2),
        max_heartbeat_throttle_interval=HEARTBEAT_INTERVAL,
        graceful_shutdown_timeout=drain,
    )


def plugin_of(client: Client) -> CountermandPlugin:
    """The plugin that a client was connected with."""
    return next(plugin for plugin in client.config()["plugins"] if isinstance(plugin, CountermandPlugin))
