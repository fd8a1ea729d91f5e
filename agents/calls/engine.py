"""What the transactions of one process share: an event loop, a client, and the activities of their tools.

Temporal runs a step as an activity, but a tool's code belongs in its graph's own thread, with its state and context.
So each process has a task queue of its own, and the activity hands the attempt back::

    the graph      book("Ritz") registers a ``Handoff``, sends its request, and waits
    the saga       schedules the step's activity on this process's own queue
    the activity   ``ToolActivities.own`` finds the handoff, and offers the attempt to the waiting graph
    the graph      runs the tool's code; its result becomes that of the activity

An undo needs no graph. If the process has died, any other process runs the undo, as ``ToolActivities.recorded``.

A *price* is the activity that computes what a call will cost. A *queued* call waits in the outbox, and is made at the
commit.
"""

import asyncio
import contextvars
import logging
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar, get_type_hints
from weakref import WeakSet

from pydantic import BaseModel
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.client import Interceptor as ClientInterceptor
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor, Worker
from typing_extensions import override

from countermand.agents.calls.admission import Admission, Meters
from countermand.agents.calls.caller import Caller, Job
from countermand.agents.calls.entrance import Entrance, ProcessorLoad
from countermand.agents.calls.lock_queues import LockQueues
from countermand.saga.execution.activities import HEARTBEAT_INTERVAL, activities_of
from countermand.saga.history.runs import closed_sagas_of
from countermand.saga.model.activity_inputs import NOT_CALLED, NOT_LOST, REFUSED, STEP_ID, UNAVAILABLE, StepInput
from countermand.saga.model.errors import NotCalled
from countermand.saga.model.ids import saga_id_of
from countermand.saga.model.retries import ADMISSION_TIMEOUT
from countermand.saga.model.tool import ToolSpec
from countermand.saga.model.toolset import Toolset, ToolsetInterceptor, runs_on_worker
from countermand.saga.model.types import JsonObject, SagaOptions, StepContext
from countermand.saga.pipeline.attempts import CALLER_LEFT, LateResult, await_call, threads_of_attempt
from countermand.saga.pipeline.pipeline import Pipeline
from countermand.tools.adapters.call_context import (
    CallContext,
    CapturedContexts,
    Listed,
    application_loop,
    captured_contexts,
)
from countermand.tools.adapters.saga_tool import Definition
from countermand.tools.registry import HOW_TO_REGISTER, ToolRegistry

if TYPE_CHECKING:
    from langgraph.checkpoint.base import BaseCheckpointSaver

    from countermand.agents.models.prices import Prices
    from countermand.cache.connection import SharedRate

T = TypeVar("T")

_CONCURRENT_CALLS = 10_000
"""No limit in practice: the activity of a call only waits for its caller."""

_SLOW_CALL = 5.0
"""Seconds after which a call may be waiting for a fault to pass that this process has not seen, such as a timeout."""


class Handoff:
    """Passes each attempt at one call from its activity back to the caller.

    So the tool's code runs in its graph's own thread and context. Used only on the engine's loop.

    Attributes:
        context: The caller's context, which the call's undo gets too.
        detached: Whether the activity runs the tool's code itself, as for a queued call or a worker's tool.
        tool: The tool for the activity to run. Unless it is ``detached``, its function only passes the attempt on.
        only_evidence: The activity's result, if neither a key nor a probe could find its effect again.
    """

    def __init__(
        self,
        definition: Definition,
        context: CallContext,
        caller: Caller,
        attempt: Callable[[StepContext], Job[BaseModel]],
    ) -> None:
        self.context = context
        self._caller = caller
        self._attempt = attempt
        self.detached = runs_on_worker(definition.tool) or definition.tool.outbox
        self.tool = definition.tool if self.detached else replace(definition.tool, forward=self._forward)
        self._attempts: list[Job[BaseModel]] = []
        self._closed = False
        self._sent = time.monotonic()
        # The saga numbers the activities of one call from 0, as ``StepInput.sending``. This is the newest one accepted.
        self._newest_sending = -1
        self.only_evidence: LateResult | None = None

    @property
    def is_running(self) -> bool:
        """Whether the caller is running the tool's code."""
        return any(attempt.outcome.running() for attempt in self._attempts)

    @property
    def is_delayed(self) -> bool:
        """Whether an attempt has failed, or the call is taking long, so that its saga may have progress to show."""
        outcomes = [attempt.outcome for attempt in self._attempts if attempt.outcome.done()]
        has_failed = any(outcome.cancelled() or outcome.exception() for outcome in outcomes)
        return has_failed or time.monotonic() - self._sent > _SLOW_CALL

    def receive(self, step: StepInput) -> bool:
        """Note an activity of the call, and return whether it may make the call.

        Say activity 0 is delayed until its saga gives it up, and sends activity 1 with ``if_lost``. Whichever of the
        two arrives first makes the call, and the other one does not.
        """
        has_later_activity = self._newest_sending > step.sending
        has_previous_activity = self._newest_sending >= step.sending - 1
        if has_later_activity or (step.if_lost and has_previous_activity):
            return False
        self._newest_sending = step.sending
        return True

    def close(self) -> None:
        """Refuse every attempt that the caller has not begun."""
        self._closed = True
        for attempt in self._attempts:
            attempt.outcome.cancel()

    async def _forward(self, step: StepContext, _args: BaseModel) -> BaseModel:
        """Stand in for the tool's function in the activity: offer the attempt to the caller, and await its result."""
        if self._closed:
            raise NotCalled(CALLER_LEFT)
        attempt = replace(self._attempt(step), threads=threads_of_attempt())
        if self.is_running:
            # Only a call that is safe to repeat is retried while an attempt hangs. The retry must not wait behind it.
            attempt = replace(attempt, is_concurrent=True)
        self._attempts.append(attempt)
        self._caller.offer(attempt)
        return await await_call(attempt.outcome, attempt.started, attempt.interrupt)


class ToolActivities:
    """The activities of an application's tools. They are dynamic, since tools are declared while the workers run.

    Attributes:
        registry: The tools for plans, and for the calls of other processes.
        handoffs: The calls that wait in this process, by the id of their request.
        used: By saga and name, the very tools that this process has called and may have to undo.
        contexts: By saga and request, the contexts of those calls.
        loop: The event loop on which the application has last used a transaction.
        listed: The application's ``undo_context``: the values of a caller's context that are recorded for the undo.
        pipeline: Surrounds every attempt in this process.
    """

    def __init__(self, given: Toolset) -> None:
        self.registry = ToolRegistry(given)
        self.handoffs: dict[str, Handoff] = {}
        self.used: dict[str, dict[str, ToolSpec]] = {}
        self.contexts: dict[str, dict[str | None, CallContext]] = {}
        self.loop: asyncio.AbstractEventLoop | None = None
        self.listed: Listed = ()
        self.pipeline = Pipeline()

    def remember(self, saga_id: str, request_id: str, handoff: Handoff) -> None:
        """Keep what the undo of a call needs from this process."""
        self.used.setdefault(saga_id, {})[handoff.tool.name] = handoff.tool
        self.contexts.setdefault(saga_id, {})[request_id] = handoff.context

    def drop_saga(self, saga_id: str) -> None:
        """Drop the tools and contexts that were kept for a saga's undos."""
        self.used.pop(saga_id, None)
        self.contexts.pop(saga_id, None)

    def find(self, name: str) -> ToolSpec | None:
        """Find a tool by the name in a step, for the saga whose workflow or activity is running, if there is one."""
        if workflow.in_workflow():
            return self.tool_for(workflow.info().workflow_id, name)
        workflow_id = activity.info().workflow_id if activity.in_activity() else None
        if tool := self.tool_for(workflow_id or "", name):
            return tool
        # Outside a workflow, only a tool's options and models are read, so the tool of another saga will do.
        return next((tools[name] for tools in self.used.copy().values() if name in tools), None)

    @activity.defn(dynamic=True)
    async def own(self, given: Sequence[RawValue]) -> object:
        """Run a call, or its undo or probe, from this process's own task queue."""
        if not _is_call():
            return await self.recorded(given)
        step = _step_in(given)
        handoff = self._accept(step)
        self.enter_application()

        run_step = activities_of([handoff.tool], self.pipeline)[handoff.tool.name]
        call = asyncio.create_task(run_step(step))
        try:
            return await asyncio.shield(call)
        except asyncio.CancelledError:
            reason = activity.cancellation_details()
            is_cancelled_by_saga = reason is not None and reason.cancel_requested
            # Code that has begun runs on anyway. So we wait for its result, which tells the rollback what to undo.
            if not (is_cancelled_by_saga and handoff.is_running):
                call.cancel()
            return await call

    def _accept(self, step: StepInput) -> Handoff:
        """Return the handoff through which the running activity makes its call, or fail the activity if it must not."""
        handoff = self.handoffs.get(step.call.request or "")
        # An activity with ``if_lost`` may make the call only if the previous one never arrived (``Handoff.receive``).
        # Without the handoff we can't know that, so such an activity gets the second error below.
        if handoff is None and not step.if_lost:
            raise ApplicationError(CALLER_LEFT, NOT_CALLED, type=REFUSED, non_retryable=True)
        if handoff is None or not handoff.receive(step):
            raise ApplicationError("another activity may have made the call", type=NOT_LOST, non_retryable=True)
        return handoff

    @activity.defn(dynamic=True)
    async def recorded(self, given: Sequence[RawValue]) -> object:
        """Run an undo, a probe, a price, or a queued or scripted call, from the task queue that all processes share."""
        name, tool = self._resolve(given)
        served = activities_of([tool] if tool else [], self.pipeline)
        if name not in served:
            raise ApplicationError(
                f"this process has no tool for {name}, or several: {HOW_TO_REGISTER}",
                type=UNAVAILABLE,
                # Another process may have it.
                next_retry_delay=timedelta(milliseconds=100 * activity.info().attempt),
            )

        # A dynamic activity gets its input undecoded. The type to decode is that of the function's only parameter.
        function = served[name]
        input_type = next(iter(get_type_hints(function).values()))
        self.enter_application()
        return await function(activity.payload_converter().from_payload(given[0].payload, input_type))

    def enter_application(self) -> None:
        """Give the tool's functions in this activity the application's event loop, and the contexts of its calls."""
        application_loop.set(self.loop)
        saga_id = saga_id_of(activity.info().workflow_id or "")
        captured_contexts.set(CapturedContexts(self.contexts.get(saga_id, {}), self.listed))

    def tool_for(self, workflow_id: str, name: str) -> ToolSpec | None:
        """The tool with which this process undoes a saga's steps: the one that it has called, or the application's."""
        return self.used.get(saga_id_of(workflow_id), {}).get(name) or self.registry.find(name)

    def _resolve(self, given: Sequence[RawValue]) -> tuple[str, ToolSpec | None]:
        """The name under which this process serves the running activity, and the tool that it belongs to."""
        name = activity.info().activity_type
        workflow_id = activity.info().workflow_id or ""
        fields: JsonObject = activity.payload_converter().from_payload(given[0].payload)
        if "tool" in fields:
            # One undo may serve several tools, so its input names the tool.
            tool = self.tool_for(workflow_id, str(fields["tool"]))
            if tool and tool.undo_name and _is_undo():
                # The saga knows the undo by the name that it had at the call, and a release may have renamed it.
                name = tool.undo_name
            return name, tool
        # The type of any other activity is its tool's name, perhaps with a suffix such as ``.probe``.
        without_suffix = name.rpartition(".")[0]
        return name, self.tool_for(workflow_id, name) or self.tool_for(workflow_id, without_suffix)


class EnterApplication(Interceptor):
    """Gives the application's loop and ``undo_context`` to the activities that a worker has registered by name."""

    def __init__(self, activities: ToolActivities) -> None:
        self._activities = activities

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _EnteringApplication(next, self._activities)


class _EnteringApplication(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, activities: ToolActivities) -> None:
        super().__init__(inner)
        self._activities = activities

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        self._activities.enter_application()
        return await super().execute_activity(input)


class KeepEvidence(Interceptor):
    """Keeps the result of a call whose effect could not be found again, in case Temporal does not receive it.

    It is the first interceptor, so it does not see the results that a test drops on purpose.
    """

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
        if not _is_call():
            return output
        if output.result is None or output.failure:
            return output

        call = _step_in(input.args[0]).call
        handoff = self._handoffs.get(call.request or "")
        if handoff is None:
            return output
        tool = handoff.tool
        # An idempotent call can be sent again with the same key, and a probe can look its effect up.
        can_be_found_again = tool.repeatable or tool.probe
        # Only an undo has a use for the result.
        if tool.undo and not can_be_found_again:
            handoff.only_evidence = LateResult(tool=tool.name, call=call, result=output.result)
        return output


def _is_call() -> bool:
    """Whether the running activity is a step's call, and not its undo, probe or price."""
    step = STEP_ID.match(activity.info().activity_id)
    return step is not None and not step["undo"]


def _is_undo() -> bool:
    step = STEP_ID.match(activity.info().activity_id)
    return step is not None and bool(step["undo"])


def _step_in(given: Sequence[RawValue]) -> StepInput:
    return activity.payload_converter().from_payload(given[0].payload, StepInput)


class Engine(ABC):
    """An event loop with a client, on which the coroutines of transactions run.

    Attributes:
        task_queue: The queue of the application's sagas, and of the undos and probes of processes that have died.
        own_queue: The queue of the calls that this process makes, and of their undos and probes while it lives.
        admission: Paces this process's requests to Temporal.
        entrance: Delays the start of new runs while the process is overloaded.
        lock_queues: Line up this process's calls that need the same lock.
        environment: The digests of what another process must have in common with this one to undo its calls.
        before_exit: What has to be finished before the workers stop, by the saga or task that it is for.
        transactions: The transactions that are still referred to. An engine that has any is not idle.
        prices: The application's own prices of models, which replace the list prices; set once connected.
        limited_providers: The providers whose rate limits the pipeline gets once the engine is connected.
        limits_models: Whether model calls have a rate limit.
        model_rate: That limit; set once connected.
        checkpoints: The store of recorded runs; set once connected.
        is_development: Whether the application uses the embedded servers.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, tools: Toolset, activities: ToolActivities, queue: str) -> None:
        self._loop = loop
        self.tools = tools
        self.activities = activities
        self.task_queue = queue
        self.own_queue = f"{queue}-calls-{uuid.uuid4().hex[:12]}"
        self.admission = Admission(ADMISSION_TIMEOUT)
        self.entrance = Entrance(self.admission, ProcessorLoad().is_high)
        self.lock_queues = LockQueues(self.admission)
        self.environment: dict[str, str] = {}
        self.before_exit: dict[object, Callable[[], Awaitable[object]]] = {}
        self.options = SagaOptions()
        self.transactions = WeakSet[object]()
        self.prices: Prices = {}
        self.limited_providers = frozenset[str]()
        self.limits_models = False
        self.is_development = False
        self._warned_tools: set[str] = set()
        self.model_rate: SharedRate | None = None
        self.checkpoints: BaseCheckpointSaver[Any] | None = None

    @property
    def running(self) -> bool:
        """Whether the engine's loop is running, so that it accepts coroutines."""
        return self._loop.is_running()

    def warn_in_development(self, tool: str, advice: str) -> None:
        """Log advice about a tool's declaration, once for each tool."""
        if self.is_development and tool not in self._warned_tools:
            self._warned_tools.add(tool)
            logging.getLogger("countermand").warning("%s %s", tool, advice)

    def measure_with(self, client: Client) -> None:
        """Record the admission's metrics where a client records its own."""
        if (runtime := client.service_client.config.runtime) is not None:
            self.admission.meters = Meters(runtime.metric_meter)

    def submit(self, work: Coroutine[object, object, T]) -> Future[T]:
        """Run a coroutine on the engine's loop, without the caller's context variables."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, self._loop)

    async def prepare_rate_limit(self, tool: ToolSpec) -> None:
        """Connect if the tool's provider has a rate limit, which is kept in Redis. It may be called on any loop."""
        if tool.execution.provider not in self.limited_providers:
            return
        if asyncio.get_running_loop() is self._loop:
            await self.client()
        else:
            await asyncio.wrap_future(self.submit(self.client()))

    @asynccontextmanager
    async def admitted(self) -> AsyncGenerator[bool]:
        """On any loop, wait until a saga may begin, and hold its place for the body. Raises ``Overloaded``.

        Places exist only on the engine's loop. So a coroutine there holds the place, and two futures connect it with
        the body. Yields whether Temporal is congested.
        """
        entered = Future[bool]()
        accepted = Future[None]()

        async def hold_place() -> None:
            place = await self.admission.enter(is_new=True)
            with place.sending():
                entered.set_result(self.admission.is_congested)
                await asyncio.wrap_future(accepted)

        holding = asyncio.wrap_future(self.submit(hold_place()))
        try:
            await asyncio.wait([holding, asyncio.wrap_future(entered)], return_when=asyncio.FIRST_COMPLETED)
            if holding.done():
                # It ends this early only with an error, such as ``Overloaded``, which this raises.
                holding.result()
            yield entered.result()
        except BaseException:
            holding.cancel()
            raise
        if accepted.set_running_or_notify_cancel():  # It is cancelled if the engine has stopped meanwhile.
            accepted.set_result(None)

    def worker_for_calls(self, client: Client, interceptors: Sequence[Interceptor] = ()) -> Worker:
        """Create the worker of ``own_queue``."""
        # These two interceptors only carry what activities look up on their client: the tools, and the sagas' records.
        client_interceptors: list[ClientInterceptor] = [ToolsetInterceptor(self.tools)]
        if closed_sagas := closed_sagas_of(client):
            client_interceptors.append(closed_sagas)
        # The worker gets a client without our plugin. The plugin would register activities by name, and Temporal
        # prefers those to the dynamic ``own``, so a tool with such a name would never reach its handoff.
        plain = Client(
            client.service_client,
            namespace=client.namespace,
            data_converter=client.data_converter,
            interceptors=client_interceptors,
        )
        return Worker(
            plain,
            task_queue=self.own_queue,
            activities=[self.activities.own],
            interceptors=[KeepEvidence(self.activities), *interceptors],
            max_concurrent_activities=_CONCURRENT_CALLS,
            max_heartbeat_throttle_interval=HEARTBEAT_INTERVAL,
        )

    @abstractmethod
    async def client(self) -> Client:
        """Wait until the engine is connected to Temporal, and return its client."""
