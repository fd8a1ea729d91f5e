"""The SDK's own ``Worker`` on the simulated server: ``Core`` takes the place of the Rust part that it polls."""

import asyncio
import uuid
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, override

from temporalio.api.enums.v1 import TimeoutType
from temporalio.bridge.proto import ActivityTaskCompletion, NamespaceInfo
from temporalio.bridge.proto.activity_result import ActivityResolution
from temporalio.bridge.proto.activity_task import ActivityTask
from temporalio.bridge.proto.workflow_activation import WorkflowActivation, WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import QueryResult, ScheduleActivity
from temporalio.bridge.proto.workflow_completion import WorkflowActivationCompletion
from temporalio.bridge.temporal_sdk_bridge import PollShutdownError
from temporalio.bridge.worker import WorkerConfig

from countermand.saga.execution.activity_context import HEARTBEAT_INTERVAL
from tests.support.temporal.activations import run_turns
from tests.support.temporal.activities import CANCELLED, ScheduledActivity, timed_out
from tests.support.temporal.clock import now
from tests.support.temporal.history import Turn, WorkflowTask
from tests.support.temporal.workflow_run import WorkflowRun, job_of

_WORKER_SHUTDOWN = ActivityResolution(
    failed={"failure": {"message": "Worker is shutting down", "application_failure_info": {"type": "WorkerShutdown"}}}
)
"""Temporal's Core reports this failure, which is retried, for an attempt that its own shutdown has cancelled."""

_CLOSED_IN_CACHE = 16
"""How many closed workflows a worker keeps in memory, since they are often queried soon after their end."""


class TaskFailed(Exception):
    """A workflow has raised an error that does not close it. The server gives the task to a worker again."""


class Core:
    """One worker. The SDK calls the methods up to ``finalize_shutdown`` on its own loop, and the server the others.

    Attributes:
        cached: The runs that it has in memory, the oldest first.
        in_use: By run, held during activations: a worker runs one activation of a workflow at a time.
    """

    def __init__(self, config: WorkerConfig, queues: TaskQueues, server: asyncio.AbstractEventLoop) -> None:
        self.config = config
        self.cached: dict[str, WorkflowRun] = {}
        self.in_use: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._queues = queues
        self._server = server
        self._loop = server
        self._activations = asyncio.Queue[WorkflowActivation | None]()
        self._activity_tasks = asyncio.Queue[ActivityTask | None]()
        self._completions: dict[str, asyncio.Future[WorkflowActivationCompletion]] = {}
        # An attempt that its worker leaves to a client has no result.
        self._attempts: dict[bytes, asyncio.Future[ActivityResolution | None]] = {}
        self._stopped_by_shutdown: set[bytes] = set()
        self._running: set[bytes] = set()

    async def validate(self) -> NamespaceInfo:
        """Begin to take tasks."""
        self._loop = asyncio.get_running_loop()
        self._server.call_soon_threadsafe(self._queues.add, self)
        return NamespaceInfo()

    async def poll_workflow_activation(self) -> WorkflowActivation:
        """Wait for the next activation."""
        return _unless_stopped(await self._activations.get())

    async def poll_activity_task(self) -> ActivityTask:
        """Wait for the next attempt at an activity, or for the cancellation of one that still runs."""
        while True:
            task = _unless_stopped(await self._activity_tasks.get())
            if task.HasField("start"):
                self._running.add(task.task_token)
            if task.task_token in self._running:
                return task

    async def complete_workflow_activation(self, completion: WorkflowActivationCompletion) -> None:
        """Hand a workflow's commands to the server."""
        self._server.call_soon_threadsafe(self._completions.pop(completion.run_id).set_result, completion)

    async def complete_activity_task(self, completion: ActivityTaskCompletion) -> None:
        """Hand the result of an attempt to the server."""
        self._running.discard(completion.task_token)
        result = None
        if not completion.result.HasField("will_complete_async"):
            # The two kinds of results have the same other fields.
            result = ActivityResolution.FromString(completion.result.SerializeToString())
            if result.HasField("cancelled") and completion.task_token in self._stopped_by_shutdown:
                result = _WORKER_SHUTDOWN
        self._server.call_soon_threadsafe(lambda: self._attempts.pop(completion.task_token).set_result(result))

    def record_activity_heartbeat(self, _heartbeat: object) -> None:
        """Do nothing. The server knows which workers live, so that a busy machine loses none."""

    def initiate_shutdown(self) -> None:
        """Take no more tasks, and end the polls once the running tasks have ended."""
        asyncio.run_coroutine_threadsafe(self._stop(), self._server)

    async def finalize_shutdown(self) -> None:
        """Do nothing."""

    async def activate(self, run: WorkflowRun, activation: WorkflowActivation) -> Turn:
        """Let the worker run an activation. Raises ``TaskFailed``."""
        # The worker decrypts its payloads in place.
        sent = WorkflowActivation()
        sent.CopyFrom(activation)
        sent.run_id = run.id
        answer = self._completions[run.id] = self._server.create_future()
        self._send(self._activations.put_nowait, sent)
        completion = await asyncio.shield(answer)
        if completion.HasField("failed"):
            raise TaskFailed(completion.failed.failure.message)
        return Turn(activation, completion.successful.commands, completion.successful.used_internal_flags)

    async def evict(self, run: WorkflowRun) -> None:
        """Let the worker forget a run."""
        if self.cached.pop(run.id, None):
            await self.activate(run, WorkflowActivation(jobs=[job_of("remove_from_cache")]))

    def start_attempt(self, task: ActivityTask) -> asyncio.Future[ActivityResolution | None]:
        """Give the worker an attempt at an activity."""
        result = self._attempts[task.task_token] = self._server.create_future()
        self._send(self._activity_tasks.put_nowait, task)
        return result

    def cancel_attempt(self, token: bytes, reason: str) -> None:
        """Cancel an attempt, for a reason such as ``is_timed_out``."""
        cancel: dict[str, Any] = {"cancel": {"details": {reason: True}}}
        self._send(self._activity_tasks.put_nowait, ActivityTask(task_token=token, **cancel))

    async def _stop(self) -> None:
        self._queues.remove(self)
        if self._attempts:
            await asyncio.wait(self._attempts.values(), timeout=self.config.graceful_shutdown_period_millis / 1000)
        self._stopped_by_shutdown = set(self._attempts)
        for token in self._attempts:
            self.cancel_attempt(token, "is_worker_shutdown")
        if self._attempts:
            await asyncio.wait(self._attempts.values())
        self._send(self._activity_tasks.put_nowait, None)
        for run in [*self.cached.values()]:
            await self._queues.evict(self, run)
        self._send(self._activations.put_nowait, None)

    def _send[T](self, put: Callable[[T], None], message: T) -> None:
        with suppress(RuntimeError):  # The worker's loop is closed.
            self._loop.call_soon_threadsafe(put, message)


def _unless_stopped[T](message: T | None) -> T:
    if message is None:
        raise PollShutdownError
    return message


class TaskQueues:
    """The workers of a namespace, by the queues that they poll."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self._workers: dict[str, list[Core]] = defaultdict(list)
        self._worker_added = asyncio.Event()
        # The tasks and queries of a run take turns, also while they wait for a worker.
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def add(self, worker: Core) -> None:
        """Give tasks to a worker."""
        self._workers[worker.config.task_queue].append(worker)
        self._worker_added.set()
        self._worker_added = asyncio.Event()

    def remove(self, worker: Core) -> None:
        """Give no more tasks to a worker."""
        self._workers[worker.config.task_queue].remove(worker)

    def workers_of(self, queue: str) -> list[Core]:
        """The workers that poll a queue."""
        return self._workers[queue]

    async def worker_for(self, queue: str, can_take: Callable[[Core], bool]) -> Core:
        """Wait for a worker. Those of a queue take turns."""
        while not (able := [*filter(can_take, self._workers[queue])]):
            await self._worker_added.wait()
        self.remove(able[0])
        self._workers[queue].append(able[0])
        return able[0]

    async def work(self, run: WorkflowRun, task: WorkflowTask) -> None:
        """Run a workflow task. If the task fails, it is left to its timeout."""
        with suppress(TaskFailed):
            async with self._loaded(run) as worker:
                if not await self._complete(worker, run, task):
                    await worker.evict(run)
            closed = [cached for cached in worker.cached.values() if not cached.is_open]
            for old in closed[:-_CLOSED_IN_CACHE]:
                await self.evict(worker, old)

    async def _complete(self, worker: Core, run: WorkflowRun, task: WorkflowTask) -> bool:
        if not run.is_current(task):
            return False
        turns, commands = await run_turns(partial(worker.activate, run), task)
        return run.complete(task, turns, commands)

    async def query(self, run: WorkflowRun, job: WorkflowActivationJob) -> QueryResult:
        """Answer a query, after all that has happened before it. Raises ``TaskFailed``."""
        await run.until(lambda: run.is_up_to_date)
        async with self._loaded(run) as worker:
            activation = WorkflowActivation(jobs=[job], timestamp=run.turns[-1].activation.timestamp)
            return (await worker.activate(run, activation)).commands[0].respond_to_query

    async def evict(self, worker: Core, run: WorkflowRun) -> None:
        """Let a worker forget a run, once it has no activation of that run."""
        async with worker.in_use[run.id]:
            await worker.evict(run)

    @asynccontextmanager
    async def _loaded(self, run: WorkflowRun) -> AsyncGenerator[Core]:
        """A worker that has the run in memory, if necessary after a replay."""
        queue = run.start.task_queue
        async with self._locks[run.id]:
            worker = next((each for each in self._workers[queue] if run.id in each.cached), None)
            worker = worker or await self.worker_for(queue, lambda each: each.config.task_types.enable_workflows)
            async with worker.in_use[run.id]:
                replayed = [] if run.id in worker.cached else run.turns
                worker.cached[run.id] = run
                try:
                    for turn in replayed:
                        await worker.activate(run, turn.for_replay())
                    yield worker
                except TaskFailed:
                    await worker.evict(run)
                    raise


class PolledActivity(ScheduledActivity):
    """An activity whose attempts the workers of its task queue make."""

    def __init__(self, command: ScheduleActivity, run: WorkflowRun, queues: TaskQueues, *, is_local: bool) -> None:
        super().__init__(command)
        self._run = run
        self._queues = queues
        self._is_local = is_local
        self._reported: asyncio.Future[ActivityResolution] = asyncio.get_running_loop().create_future()

    def report(self, result: ActivityResolution) -> None:
        """End the running attempt in its worker's place, as a client can."""
        self._reported.set_result(result)

    @override
    async def attempt(self, number: int) -> ActivityResolution:
        queue = self.command.task_queue or self._run.start.task_queue
        cancelled = asyncio.create_task(self.cancel_requested.wait())
        found = asyncio.create_task(self._queues.worker_for(queue, self._can_take))
        try:
            limit = self.command.schedule_to_start_timeout.ToTimedelta().total_seconds()
            await asyncio.wait([found, cancelled], timeout=limit or None, return_when=asyncio.FIRST_COMPLETED)
            if cancelled.done():
                return CANCELLED
            if not found.done():
                return timed_out(TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START)
            if found.result() not in self._queues.workers_of(queue):
                # It has begun to stop since it was found, and would never poll the task.
                return await self.attempt(number)
            return await self._attempt_at(found.result(), number, cancelled)
        finally:
            found.cancel()
            cancelled.cancel()

    def _can_take(self, worker: Core) -> bool:
        return worker.config.task_types.enable_remote_activities or self._is_local

    async def _attempt_at(self, worker: Core, number: int, cancelled: asyncio.Task[bool]) -> ActivityResolution:
        token = uuid.uuid4().bytes
        result = worker.start_attempt(self._task(token, number))
        cancelled.add_done_callback(lambda done: done.cancelled() or worker.cancel_attempt(token, "is_cancelled"))
        ends: list[asyncio.Future[Any]] = [result, self._reported, self._run.closed]
        limit = self.command.start_to_close_timeout.ToTimedelta().total_seconds()
        await asyncio.wait(ends, timeout=limit or None, return_when=asyncio.FIRST_COMPLETED)
        if result.done():
            return result.result() or await self.follow_heartbeats()
        # The worker learns with its next heartbeat that the attempt was given up.
        delay = HEARTBEAT_INTERVAL.total_seconds()
        asyncio.get_running_loop().call_later(delay, worker.cancel_attempt, token, "is_not_found")
        if self._reported.done():
            reported = self._reported.result()
            self._reported = asyncio.get_running_loop().create_future()
            return reported
        return timed_out(TimeoutType.TIMEOUT_TYPE_START_TO_CLOSE) if self._run.is_open else CANCELLED

    def _task(self, token: bytes, number: int) -> ActivityTask:
        command = self.command
        limits = ("schedule_to_close_timeout", "start_to_close_timeout", "heartbeat_timeout", "retry_policy")
        start: Any = {
            "workflow_namespace": self._queues.namespace,
            "workflow_type": self._run.start.workflow_type,
            "workflow_execution": {"workflow_id": self._run.start.workflow_id, "run_id": self._run.id},
            "activity_id": command.activity_id,
            "activity_type": command.activity_type,
            "header_fields": command.headers,
            "input": command.arguments,
            "scheduled_time": self.scheduled,
            "current_attempt_scheduled_time": now(),
            "started_time": now(),
            "attempt": number,
            "is_local": self._is_local,
            **{name: getattr(command, name) for name in limits if command.HasField(name)},
        }
        return ActivityTask(task_token=token, start=start)
