"""What ``check`` and ``replay_bundle`` share: how to run a user's graph unattended, and intercept its activities.

Both run the application on servers of its own (``isolated_client``). An ``UnattendedConversation`` stands in for the
user: it sends the inputs, and answers approvals. A ``ToolInterceptor`` sits between Temporal and the tools, to inject a
fault or to return a recorded result.
"""

import asyncio
import uuid
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from typing import Any, cast

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, Interrupt, StateSnapshot
from temporalio import activity
from temporalio.client import Client
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor
from typing_extensions import override

from countermand.agents.chat.serving.graph_state import as_chat_graph
from countermand.agents.langgraph.approvals import is_approval
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.transaction.run_recorder import RecordedRunInput, RunRecorder
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.agents.langgraph.wrap import WrapArguments, wrap, wrapping_of
from countermand.application.client import Countermand
from countermand.application.loading import load_application
from countermand.saga.model.activity_inputs import UNAVAILABLE
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.types import FrozenModel, JsonObject, Principal
from countermand.saga.recovery.residuals_client import settled_or_watching
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing.isolation import isolated
from countermand.testing.servers import DEADLINE

_UNDO_ATTEMPTS = 3
"""Attempts after which an undo counts as failed. A real saga would retry it for hours."""


def application_of(graph: AnyGraph | str, resources: ExitStack, *, served: bool) -> tuple[Countermand, AnyGraph]:
    """Return a graph's ``Countermand``, and the graph as ``prepare_graph`` prepares it.

    Args:
        graph: A graph, or its name as ``--graph`` takes it.
        resources: Closes what the graph's factory opens.
        served: Whether the graph gets chat messages as its input, as it does on a worker.

    Raises:
        CountermandError: The graph is not found, or is not wrapped.
    """
    sagas = None
    if isinstance(graph, str):
        sagas, loaded, name = load_application(graph, resources)
        if loaded is None:
            raise CountermandError(f"{name} is a Countermand: name a graph, as in app:agent")
        graph = loaded
    graph = prepare_graph(graph, sagas, served=served)
    return _application_that_wrapped(graph), graph


def prepare_graph(graph: AnyGraph, sagas: Countermand | None, *, served: bool) -> AnyGraph:
    """Return a graph that is wrapped, and that takes chat messages if it is ``served``.

    Raises:
        CountermandError: The graph is not wrapped, and neither ``sagas`` nor a worker would wrap it.
    """
    if not wrapping_of(graph):
        if sagas:
            graph = sagas.wrap(graph)
        elif served:
            graph = Countermand(name="test").wrap(graph)
    wrapping = wrapping_of(graph)
    if wrapping is None:
        raise CountermandError("the graph is not wrapped, so its declared tools can't run: use sagas.wrap(graph)")

    if served:
        graph = as_chat_graph(graph)
    if wrapping_of(graph):
        return graph
    # An ``@entrypoint`` has become the only node of a new graph, which needs the same wrapping.
    return wrap(graph, wrapping)


def _application_that_wrapped(graph: AnyGraph) -> Countermand:
    wrapping = cast("WrapArguments", wrapping_of(graph))
    return cast("Countermand", wrapping.application)


@dataclass
class UnattendedConversation:
    """Runs a wrapped graph on a new thread in memory, and answers its interrupts as a user would.

    Each input has a ``state``, which starts a new run, or ``resume`` values for an interrupted one, or both.

    Attributes:
        context: The graph's runtime context.
        recorder: Records the runs, or replays them.
        principal: Replaces the principal with which the graph was wrapped.
        approves: Decides about a call that needs an approval, given its tool and its arguments.
        transactions: The transactions that the runs have begun.
    """

    graph: AnyGraph
    context: object = None
    recorder: RunRecorder | None = None
    principal: Principal | None = None
    approves: Callable[[str, JsonObject], bool] = lambda _tool, _args: True
    transactions: list[Transaction] = field(default_factory=list[Transaction])

    async def play(self, inputs: Sequence[RecordedRunInput]) -> None:
        """Run the graph with each input, and answer its interrupts. Raises what a run raises."""
        graph_loop = _application_that_wrapped(self.graph).graph_loop
        if graph_loop is None:
            await self._play(inputs)
            return
        # The graph was loaded on an event loop of its own, to which its connections belong.
        finished = await graph_loop.run(self._play(inputs), copy_context())
        finished.result()

    async def _play(self, inputs: Sequence[RecordedRunInput]) -> None:
        original = cast("WrapArguments", wrapping_of(self.graph))
        options = replace(original.options, principal=self.principal or original.options.principal)
        # Whatever the user's ``on_rollback`` says, a rollback must end the conversation: the later inputs assume that
        # the earlier ones have succeeded.
        wrapping = replace(original, options=options, always_raises=True, begin=self._begin)

        # LangGraph's server supplies a store to a graph that has none.
        store = InMemoryStore() if self.graph.store is None else self.graph.store
        # LangGraph's cache of nodes is off, since a node that is cached from an earlier run would not make its calls.
        graph: Any = self.graph.copy({"checkpointer": InMemorySaver(), "cache": None, "store": store})
        config: RunnableConfig = {"configurable": {"thread_id": uuid.uuid4().hex, **inputs[0].configurable}}

        unsent = deque(inputs)
        answered_approvals: list[object] = []
        while True:
            thread = await graph.aget_state(config)
            given = self._resume_command(thread, unsent, answered_approvals)
            if given is None:
                _skip_needless_continuations(thread, unsent)
                if not unsent:
                    return
                given = unsent.popleft().state
            await graph.ainvoke(given, config, context=self.context, _wrapping=wrapping)

    def _begin(self, options: TransactionOptions) -> Transaction:
        """Begin a run's transaction as the graph's own wrapping would, but with this conversation's recorder."""
        transaction = cast("WrapArguments", wrapping_of(self.graph)).begin(options)
        transaction.recorder = self.recorder
        self.transactions.append(transaction)
        return transaction

    def _resume_command(
        self, thread: StateSnapshot, unsent: deque[RecordedRunInput], answered_approvals: list[object]
    ) -> Command[Any] | None:
        """Return the command that resumes an interrupted thread; None if there is no interrupt, or no resume value.

        Uses the resume values of the next unsent input, if it has any. Otherwise ``approves`` decides the approvals.
        """
        approvals = {
            interrupt.id: interrupt.value for interrupt in thread.interrupts if _is_approval_request(interrupt)
        }

        if thread.interrupts and unsent and unsent[0].resume:
            # A text of ``check``, such as "Now add a hotel", resumes the graph's own interrupt if there is one. It does
            # not answer an approval request, so in that case it waits until it can be sent as a message.
            is_also_a_message = unsent[0].state is not None
            if not (is_also_a_message and approvals):
                interrupt_ids = dict.fromkeys(interrupt.id for interrupt in thread.interrupts)
                return Command(resume=dict(zip(interrupt_ids, unsent.popleft().resume, strict=False)))

        if not approvals:
            return None
        if approvals in answered_approvals:
            # We have answered this, and the graph asks again. So the policy has ``four_eyes``, under which users can't
            # approve their own calls, and answering again would loop forever.
            raise CountermandError("a call needs another person's approval: test with Policy(four_eyes=False)")
        answered_approvals.append(approvals)
        return Command(resume={interrupt_id: self._decide(request) for interrupt_id, request in approvals.items()})

    def _decide(self, request: Any) -> object:  # noqa: ANN401 - an interrupt's value
        """Answer an approval request, which is a text prompt or a list of calls."""
        if isinstance(request, str):
            return "yes"
        decisions: list[dict[str, str]] = []
        for action in request["action_requests"]:
            is_approved = self.approves(action["name"], action["args"])
            decisions.append({"type": "approve" if is_approved else "reject"})
        return {"decisions": decisions}


def _is_approval_request(interrupt: Interrupt) -> bool:
    """Whether an interrupt is Countermand's request for an approval, or that of LangChain's own middleware."""
    if is_approval(interrupt):
        return True
    return isinstance(interrupt.value, dict) and "action_requests" in interrupt.value


def _skip_needless_continuations(thread: StateSnapshot, unsent: deque[RecordedRunInput]) -> None:
    """Drop the next inputs that only continued a recorded run, if the current run has ended without needing them.

    Say a worker died during the recorded run, and another continued it from its checkpoint. The recording then has a
    second input, without a state. Now the first input runs to the end, and nothing is left to continue.
    """
    has_ended = not thread.next
    while has_ended and unsent and unsent[0].state is None:
        unsent.popleft()


class ToolInterceptor(Interceptor):
    """Lets a subclass run, modify or stub the activities of an application."""

    def __init__(self) -> None:
        self._failures_by_activity = Counter[tuple[str | None, str]]()

    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        """Run an activity. An undo's failure becomes non-retryable after ``_UNDO_ATTEMPTS`` attempts."""
        try:
            return await inner.execute_activity(given)
        except Exception as error:
            # Temporal's count of attempts is no use here: an undo's later attempts are activities of their own.
            info = activity.info()
            key = (info.workflow_id, info.activity_id)
            self._failures_by_activity[key] += 1
            if ":undo" in info.activity_id and self._failures_by_activity[key] >= _UNDO_ATTEMPTS:
                raise failure(_message_of(error)) from None
            raise

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _ToolActivityInbound(next, self)


class _ToolActivityInbound(ActivityInboundInterceptor):
    """The link in Temporal's chain of interceptors that passes each activity to ``ToolInterceptor.around``."""

    def __init__(self, inner: ActivityInboundInterceptor, outer: ToolInterceptor) -> None:
        super().__init__(inner)
        self._outer = outer

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        return await self._outer.around(input, self.next)


def input_of(given: ExecuteActivityInput, kind: type[FrozenModel]) -> Any:  # noqa: ANN401 - a ``kind``
    """Return an activity's input as a ``kind``.

    An application's tools are served by a dynamic activity, to which Temporal passes a list of undecoded payloads.
    """
    match given.args[0]:
        case [RawValue(payload)]:
            return activity.payload_converter().from_payload(payload, kind)
        case decoded:
            return decoded


def _message_of(error: Exception) -> str:
    """Describe an undo's error. The message of an unexpected one, such as a ``KeyError``, says little by itself."""
    if not isinstance(error, ApplicationError):
        return repr(error)
    return error.message if error.type in {None, UNAVAILABLE} else f"{error.type}: {error.message}"


def failure(message: str, kind: str = UNAVAILABLE, *details: object, final: bool = True) -> ApplicationError:
    """Build an ``ApplicationError`` that fails an activity without being logged by the worker."""
    return ApplicationError(message, *details, type=kind, non_retryable=final, category=ApplicationErrorCategory.BENIGN)


@asynccontextmanager
async def isolated_client(sagas: Countermand, *interceptors: Interceptor) -> AsyncGenerator[Client]:
    """Run an application ``isolated``, and yield its client. The first interceptor of activities is the outermost."""
    stack = ExitStack()
    try:
        await asyncio.to_thread(stack.enter_context, isolated(sagas))
        for interceptor in interceptors:
            sagas.interceptors.append(interceptor)
            stack.callback(sagas.interceptors.remove, interceptor)
        async with sagas:
            yield await sagas.client()
    finally:
        await asyncio.to_thread(stack.close)


async def final_report(
    client: Client, report: SagaReport | str, extra_seconds: float = 0, *, checked: bool = False
) -> SagaReport:
    """Wait until a saga's rollback has ended or only a long watch is left, and return the saga's report.

    After an unanswered call, the saga rechecks the undo periodically in case the request arrives late. A test does not
    wait for the end of a long watch.

    Args:
        client: Reads the saga.
        report: The saga's id, or its latest report. If the wait times out, the report from before it is returned.
        extra_seconds: Seconds to wait in addition to ``DEADLINE``.
        checked: Also wait for the first recheck of each watch.
    """
    if isinstance(report, str):
        report = (await read_saga(client, report)).as_report()
    with suppress(TimeoutError):
        return await asyncio.wait_for(settled_or_watching(client, report, checked=checked), DEADLINE + extra_seconds)
    return report
