"""``ApplicationEngine``: an event loop in a background thread, with an application's client and workers.

A saga needs a Temporal worker, and its lease must be renewed, also while the user's code blocks its own thread. So
these run on a loop of their own. An engine goes through three stages:

1. It is created with an idle loop. A run that has no effect needs no more than that.
2. The first effect awaits ``client``, which connects and starts the workers. In an outage, the engine keeps trying.
3. ``close``, or the exit of the process, rolls back the open transactions, and then stops the workers and the loop.
"""

import asyncio
import concurrent.futures.thread  # noqa: F401  # pyright: ignore[reportUnusedImport] - its exit hook must run after ours
import os
import sys
import threading
from abc import abstractmethod
from collections.abc import Callable, Collection, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, override
from weakref import WeakSet

from temporalio.client import Client
from temporalio.exceptions import TemporalError
from temporalio.runtime import Runtime
from temporalio.service import RPCError
from temporalio.worker import Interceptor

from countermand.agents.langgraph.transaction.engine import TransactionEngine
from countermand.agents.langgraph.transaction.tool_activities import ToolActivities
from countermand.agents.langgraph.transaction.transaction import logger
from countermand.runtime.draining import CallDrain
from countermand.runtime.request_retries import OUTAGE
from countermand.runtime.worker_versioning import deployment_of, stand_by
from countermand.saga.execution import unnamed
from countermand.saga.history.temporal_queries import SAGA_STATE, quoted
from countermand.saga.model.errors import CountermandError, DiskFull, TemporalDown
from countermand.saga.model.ids import CLIENT_OVERDUE, RECOVERS, SETTLE_TYPE, queue_of_batches
from countermand.saga.model.reports import SagaState
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.namespace import missing_search_attributes
from countermand.saga.recovery.send import first_round
from countermand.settings import Queues, Settings, rates_in
from countermand.telemetry.runtimes import ForkedAfterConnect, runtime_with_metrics
from countermand.tools.adapters.call_context import recorded_name_of

_EXIT_WITHIN = timedelta(seconds=20)
"""How long an exit waits for rollbacks. The next process of the application finishes the rest."""

_RESTART_AFTER = timedelta(seconds=1)


@dataclass
class _Outage:
    """Keeps the workers from starting, and ends without a change to the process.

    Attributes:
        began: By the clock of the engine's loop.
        error: That of the latest attempt to start.
    """

    began: float
    error: Exception


@dataclass(frozen=True, kw_only=True)
class WorkerOptions:
    """The options of a process's workers, which ``countermand worker`` sets.

    Attributes:
        is_worker: Whether it is a dedicated worker, whose exit does not wait for the rollbacks of dead processes.
        queues: Which of the task queues for chats and for batches it serves.
        build_id: Overrides that of the settings.
        runtime: Temporal's runtime of a dedicated worker, with its log and its metrics.
        metrics: The address at which an application serves its metrics. A worker has a ``runtime`` instead.
        patience: Seconds to keep trying to connect, for a process that may start before Temporal.
        turn_queues: The task queues for whose turns it runs its graphs, if not only the application's.
        shared_tools: If set, the process also serves these tools on the settings' task queue, where the janitor runs.
    """

    is_worker: bool = False
    queues: Queues = "all"
    build_id: str | None = None
    runtime: Runtime | None = None
    metrics: str | None = None
    patience: float = 0.0
    turn_queues: tuple[str, ...] = ()
    shared_tools: Toolset | None = None


class ApplicationEngine(TransactionEngine):
    """Runs an application's workers on a background event loop, so leases and undos continue while its code blocks.

    It connects only when ``client`` is first awaited, so a run without a saga needs no server. The subclass
    ``ServingEngine`` knows the servers and the workers.

    ``own_queue``, the task queue for this process's calls, is unversioned: Temporal limits the queues per version, and
    sagas of any build must reach it. See ``countermand/runtime/worker_versioning.py``.

    Attributes:
        deployment: The version of its workers, if it has a build id.
        drain_seconds: How much longer its exit may take, because it is a worker or serves a graph. If that is any time,
            the exit also waits for running calls and undos.
        owners: The ``Countermand`` objects that use it.
    """

    def __init__(
        self,
        settings: Settings,
        tools: Toolset,
        activities: ToolActivities,
        task_queue: str,
        interceptors: Sequence[Interceptor],
        *,
        default_name: str | None,
        worker_options: WorkerOptions,
    ) -> None:
        monkey = sys.modules.get("gevent.monkey")
        if monkey and monkey.is_module_patched("threading"):
            raise CountermandError(
                "gevent's monkey patching is not supported, as Temporal needs real threads: use threads, processes or "
                "asyncio, as with 'gunicorn -k gthread' or 'celery -P threads'"
            )
        self._import_workers()
        super().__init__(asyncio.new_event_loop(), tools, activities, task_queue)
        self.owners = WeakSet[object]()
        self.admission.patience = timedelta(seconds=settings.admission_seconds)
        self.outage_timeout = timedelta(seconds=settings.outage_seconds)
        self.options = SagaOptions(
            recovery_timeout=settings.recovery_timeout, retransmission_time=settings.retransmission_time
        )
        self.limited_providers = frozenset(rates_in(settings.provider_rates))
        self.drain_seconds = settings.drain_seconds if worker_options.is_worker else 0.0
        self._call_drain = CallDrain()
        self._call_drain.is_enabled = bool(self.drain_seconds)

        self._build_id = worker_options.build_id or settings.build_id
        self.deployment = deployment_of(task_queue, self._build_id) if self._build_id else None

        self._runtime = (
            runtime_with_metrics(worker_options.metrics) if worker_options.metrics else worker_options.runtime
        )
        self._settings = settings
        self._interceptors = [self._call_drain, *interceptors]
        self._default_name = default_name
        self._worker_options = worker_options
        self._pid = os.getpid()
        self._stop = asyncio.Event()
        self._serving: asyncio.Task[None] | None = None
        self._client: asyncio.Future[Client] = self._loop.create_future()
        self._outage: asyncio.Future[_Outage] = self._loop.create_future()

        self._thread = threading.Thread(target=self._run, name="countermand", daemon=True)
        self._thread.start()
        # An ``atexit`` function would run after Python has shut down the thread pools that workers and undos need.
        vars(threading)["_register_atexit"](self.close)

    @property
    @override
    def running(self) -> bool:
        """False once it is closed, and in a forked process."""
        return self._pid == os.getpid() and not self._stop.is_set()

    def adopt(self, activities: ToolActivities) -> None:
        """Also run the undos of another ``Countermand`` that shares this engine."""
        # Each run of a Streamlit script has new variables with the same names, so the newest of a name counts.
        listed = (*self.activities.listed, *activities.listed)
        self.activities.listed = tuple({recorded_name_of(each): each for each in listed}.values())
        if activities is not self.activities:
            self.activities.registry.merge(activities.registry)

    def check_not_forked(self) -> None:
        """Raise ``ForkedAfterConnect`` in a process that was forked after the engine had connected."""
        is_forked = self._pid != os.getpid()
        # If the parent had not connected, the child is safe: it just starts an engine of its own.
        if is_forked and self._serving is not None:
            raise ForkedAfterConnect

    @override
    def submit[T](self, work: Coroutine[object, object, T]) -> Future[T]:
        if not self.running:
            # Otherwise Python would warn that the coroutine was never awaited.
            work.close()
            self.check_not_forked()
            raise CountermandError("this Countermand was closed while the transaction was open")
        future = super().submit(work)
        if threading.current_thread() is self._thread:
            # The garbage collector can close an abandoned stream in any thread, also in this one. The work is
            # submitted, but waiting for it here would block the very loop that has to run it.
            raise CountermandError("Countermand's own thread can't wait for a transaction")
        return future

    @override
    async def client(self) -> Client:
        """The client, once the workers run. After a failure, the next call connects again."""
        self._begin_serving()
        # All callers share this future, so one that is cancelled must not cancel it.
        return await asyncio.shield(self._client)

    async def start(self) -> None:
        """Wait until the workers run, or until it is known that they have to wait for the end of an outage."""
        self._begin_serving()
        client, outage = self._client, self._outage
        await asyncio.wait([client, outage], return_when=asyncio.FIRST_COMPLETED)
        if not outage.done():
            client.result()

    def _begin_serving(self) -> None:
        # Only an exit cancels that task.
        if self._serving is None or (self._serving.done() and not self._serving.cancelled()):
            self._client = self._loop.create_future()
            self._serving = asyncio.create_task(self._serve())

    async def failure(self) -> None:
        """Wait while the workers run, and raise the error that stops them."""
        if self._serving is not None:
            await asyncio.shield(self._serving)

    def close(self) -> None:
        """Roll back the transactions that are still running, and stop the workers."""
        if self.running:
            self.submit(self._finish())
            # ``_finish`` may take this long, and then ``_run`` as long again to end the tasks.
            patience = 2 * (_EXIT_WITHIN.total_seconds() + self.drain_seconds)
            self._thread.join(patience)
            while self._thread.is_alive() and self._call_drain.was_busy_within(patience):
                self._thread.join(patience)

    def _run(self) -> None:
        """The engine's thread: run the loop until ``_finish`` stops it, and then end its tasks."""
        self._loop.run_until_complete(self._stop.wait())

        # The workers go first, because their shutdown still needs their own tasks.
        patience = _EXIT_WITHIN.total_seconds() / 2
        first = {self._serving} if self._serving else asyncio.all_tasks(self._loop)
        self._cancel_and_wait(first, patience + self.drain_seconds)
        self._cancel_and_wait(asyncio.all_tasks(self._loop), patience)
        self._loop.close()

    def _cancel_and_wait(self, tasks: Collection[asyncio.Task[Any]], seconds: float) -> None:
        if not tasks:
            return
        for task in tasks:
            task.cancel()
        self._loop.run_until_complete(self._wait_for(tasks, seconds))

    async def _wait_for(self, tasks: Collection[asyncio.Task[Any]], seconds: float) -> None:
        """Wait for tasks until a time limit, which starts again while calls are draining."""
        _, pending = await asyncio.wait(tasks, timeout=seconds)
        while pending and self._call_drain.was_busy_within(seconds):
            _, pending = await asyncio.wait(pending, timeout=seconds)

    async def _finish(self) -> None:
        """Do what must precede an exit, within a time limit, and then let the thread stop."""
        if self._serving and self._outage.done() and not self._client.done():
            # Without workers, nothing can be rolled back, so the runs that wait for them would only delay the exit.
            self._serving.cancel()
            self._fail_callers(self._outage.result().error)
        finishing = asyncio.create_task(self._end_open_work())
        await self._wait_for([finishing], _EXIT_WITHIN.total_seconds() + self.drain_seconds)
        finishing.cancel()
        self._stop.set()

    async def _end_open_work(self) -> None:
        await asyncio.gather(*(finish() for finish in self.before_exit.values()), return_exceptions=True)
        # Only a short script stays for the rollbacks of dead processes. A dedicated worker exits at once.
        if not self._worker_options.is_worker and self._is_connected():
            with suppress(TimeoutError, TemporalError):
                await self._finish_others(self._client.result())

    def _is_connected(self) -> bool:
        return self._client.done() and self._client.exception() is None

    async def _finish_others(self, client: Client) -> None:
        """Wait for the application's rollbacks. Short scripts would cut off those of a dead process each time."""
        running = f"TaskQueue = {quoted(self.task_queue)} AND ExecutionStatus = 'Running'"
        kinds = f"WorkflowType IN ('ApplicationSaga', 'GraphTurn', '{SETTLE_TYPE}')"
        query = f"{running} AND {kinds} AND SagaState IN ('open', 'compensating')"
        async for saga in client.list_workflows(query, rpc_timeout=timedelta(seconds=2)):
            is_rolling_back = saga.typed_search_attributes.get(SAGA_STATE) == SagaState.COMPENSATING
            is_about_to = CLIENT_OVERDUE in saga.raw_info.memo.fields
            if await saga.memo_value(RECOVERS, default=False):
                await first_round(client, saga)
            # Any other segment may run for days.
            elif (is_rolling_back or is_about_to) and saga.workflow_type != SETTLE_TYPE:
                await client.get_workflow_handle(saga.id).result()

    async def _serve(self) -> None:
        """Run the workers, and start them again after a fatal error: callers may be waiting for their sagas."""
        while True:
            try:
                await self._run_workers()
            except Exception as error:
                if self._client.done():
                    if self._worker_options.is_worker or not self.running:  # A dedicated worker exits with the error.
                        raise
                    logger.exception("the worker of %s has failed, and is started again", self.task_queue)
                    self._client = self._loop.create_future()
                elif _is_outage(error) or self._outage.done():
                    self._note_outage(error)
                else:
                    # The workers have not started. The callers get the error, and the next one connects again.
                    self._fail_callers(error)
                    return
            await asyncio.sleep(_RESTART_AFTER.total_seconds())

    def _note_outage(self, error: Exception) -> None:
        """Log why the workers can't start yet, and fail the callers that must not wait for the next attempt.

        The attempts go on after any error: ``start`` has returned, so nothing else would recover the open sagas.
        """
        if not self._outage.done():
            self._outage.set_result(_Outage(self._loop.time(), error))
        outage = self._outage.result()
        if error is outage.error or str(error) != str(outage.error):
            logger.warning("%s. This process keeps trying to start, and needs no restart", error)
        outage.error = error

        # As in any outage, runs that begin after its timeout don't wait again. A dedicated worker has no runs.
        has_timed_out = self._loop.time() - outage.began >= self.outage_timeout.total_seconds()
        if not _is_outage(error) or (has_timed_out and not self._worker_options.is_worker):
            self._fail_callers(error)
            self._client = self._loop.create_future()

    def _fail_callers(self, error: Exception) -> None:
        self._client.set_exception(error)
        self._client.exception()  # Otherwise asyncio would log the error if nobody is waiting.

    async def _run_workers(self) -> None:
        """Connect, start all workers, hand the client to those who wait for it, and run until cancelled."""
        # The workers' activities inherit this.
        unnamed.default_name.set(self._default_name)
        async with self._connected() as client:
            self.measure_with(client)
            if self._default_name:
                self.environment = await asyncio.to_thread(unnamed.read_environment)

            if not self._worker_options.is_worker:  # A worker may start before 'countermand admin setup' has run.
                await _check_namespace(client)
            async with self.worker_for_calls(client, self._interceptors):
                self._start_graphs(client)
                self._client.set_result(client)
                if self._outage.done():
                    logger.warning("the outage is over, and this process serves %s", self.task_queue)
                    self._outage = self._loop.create_future()
                sweeping = asyncio.create_task(self._sweep(client))
                try:
                    await self._stand_by(client)
                finally:
                    sweeping.cancel()
                    await self._stop_graphs()

    async def _sweep(self, client: Client) -> None:
        """Do the janitor's work until cancelled, unless this is a dedicated worker: those serve the janitor's queue."""
        from countermand.saga.recovery.janitor import keep_sweeping_application  # noqa: PLC0415 - see _import_workers

        if not self._worker_options.is_worker:
            task_queues = (self.task_queue, queue_of_batches(self.task_queue))
            # Embedded servers start a worker of their own for the janitor.
            await keep_sweeping_application(client, task_queues, may_stand_in=not self._settings.embedded)

    async def _stand_by(self, client: Client) -> None:
        """Wait until cancelled. Meanwhile, activate this process's build if no other one takes new sagas."""
        # A worker for batches alone must not activate its build: new chats would then go to a build without a worker.
        if self.deployment is None or self._worker_options.queues == "batches":
            await asyncio.Event().wait()
        else:
            build_id = self.deployment.version.build_id
            await stand_by(client, self.task_queue, build_id, is_application=not self._worker_options.is_worker)

    @abstractmethod
    def _import_workers(self) -> None:
        """Load what the workers need, in the caller's thread: Python refuses some imports in others during an exit."""

    @abstractmethod
    def _connected(self) -> AbstractAsyncContextManager[Client]:
        """Connect, and run the workers of the application's task queues while the body runs."""

    @abstractmethod
    def _start_graphs(self, client: Client) -> None:
        """Start the workers of served graphs, once the process can run their calls."""

    @abstractmethod
    async def _stop_graphs(self) -> None:
        """Stop those, before the other workers, whose connections they use."""


@dataclass(frozen=True)
class _EngineConfig:
    """The configuration that an engine was created with.

    Attributes:
        key: The values that must be equal for the engine to be reused.
        parts: The objects that must be identical, such as tools.
    """

    key: object
    parts: Sequence[object]

    def matches(self, other: _EngineConfig) -> bool:
        return self.key == other.key and [*map(id, self.parts)] == [*map(id, other.parts)]


class EngineRegistry:
    """The registry of a process's engines.

    Streamlit runs a script again for each click, and so makes a new ``Countermand`` each time. Without this registry,
    each of them would start another thread and more workers.
    """

    def __init__(self) -> None:
        self._configs: dict[ApplicationEngine, _EngineConfig] = {}
        self._lock = threading.Lock()

    def acquire(
        self, owner: object, key: object, parts: Sequence[object], start: Callable[[], ApplicationEngine]
    ) -> ApplicationEngine:
        """Add ``owner`` to the engine with an equal ``key`` and identical ``parts``, or to a new one, and return it."""
        wanted = _EngineConfig(key, parts)
        with self._lock:
            self._configs = {engine: config for engine, config in self._configs.items() if engine.running}
            matching = [engine for engine, config in self._configs.items() if config.matches(wanted)]
            engine = matching[0] if matching else start()
            self._configs[engine] = wanted
            engine.owners.add(owner)
            self._close_idle(engine.task_queue)
            return engine

    def _close_idle(self, task_queue: str) -> None:
        """Close the unused engines of a task queue. A script leaves one each time that it declares its tools again."""
        for engine in list(self._configs):
            # ``used`` has the tools that this engine has called, and that it may still need for an undo.
            is_idle = not (engine.owners or engine.transactions or engine.activities.used)
            if engine.task_queue == task_queue and is_idle:
                del self._configs[engine]
                # Closing blocks, and the caller holds the lock.
                threading.Thread(target=engine.close, name="countermand-close").start()


def _is_outage(error: Exception) -> bool:
    """Whether an error of a start says that Temporal is down, or a disk is full, and not that a setting is wrong."""
    return isinstance(error, TemporalDown | DiskFull) or (isinstance(error, RPCError) and error.status in OUTAGE)


async def _check_namespace(client: Client) -> None:
    """Raise if the namespace lacks the sagas' search attributes: a workflow that sets an unknown one would hang."""
    if await missing_search_attributes(client):
        raise CountermandError(
            f"the namespace {client.namespace!r} is not prepared for sagas: run 'countermand admin setup' once"
        )
