"""The ``saga_env`` of a test: plans and conversations on real servers."""

import gc
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import lru_cache
from typing import Self

from temporalio.client import Client, WorkflowHandle, WorkflowHistory
from temporalio.worker import Replayer

from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.serving.graph_host import HostedGraph
from countermand.agents.chat.serving.graph_state import describe_graph
from countermand.agents.chat.session_state import AcceptedTurn, SendMessageRequest
from countermand.agents.chat.turn_io import TurnInput, TurnResult
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.agents.langgraph.internals import AnyGraph
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import plugin_of
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import Principal, SagaOptions
from order_desk.testing import WorldUnderTest
from tests.support.models.desks import PARTIAL_ORDERS
from tests.support.plans import Plan, PlannedSaga, PlannedStep, PlansPlugin

Steps = PlannedStep | tuple[PlannedStep, ...]

_LEASE = timedelta(seconds=30)


@dataclass(frozen=True)
class SagaEnv:
    """A Temporal server and a worker.

    Attributes:
        client: Connected, with ``CountermandPlugin``.
        task_queue: Used by this test only.
        visibility: Whether the server knows the search attribute ``SagaState``.
        recovery_timeout: How long a call may take to recover from a fault; None for the default.
        retransmission_time: Zero by default, because the providers are on loopback.
        started: The ids of the workflows that ``replay`` checks.
    """

    client: Client
    task_queue: str
    visibility: bool = True
    recovery_timeout: timedelta | None = None
    retransmission_time: timedelta = timedelta()
    started: list[str] = field(default_factory=list)

    @property
    def options(self) -> SagaOptions:
        """Options for sagas in this environment."""
        return SagaOptions(
            visibility=self.visibility,
            recovery_timeout=self.recovery_timeout,
            retransmission_time=self.retransmission_time,
        )

    def patient(self) -> Self:
        """This environment, with calls that wait for a ``Retry-After`` of an hour. That holds a saga between steps."""
        return replace(self, recovery_timeout=timedelta(hours=2))

    def new_id(self, kind: str = "saga") -> str:
        """Return a new workflow id that begins with ``kind``. ``replay`` checks that workflow's history."""
        name = f"{kind}-{uuid.uuid4().hex[:12]}"
        self.started.append(name)
        return name

    async def start_plan(
        self, *steps: Steps, run_timeout: timedelta | None = None
    ) -> WorkflowHandle[PlannedSaga, SagaReport]:
        """Start a fixed plan, and return its workflow's handle. All rules of the policy apply except ownership.

        Args:
            steps: The calls in order; those in a tuple run in parallel.
            run_timeout: When Temporal times the workflow out, to test recovery.
        """
        # The rule of ownership keeps a model from using others' ids. Here the test itself chooses the arguments.
        plan = Plan(steps=steps, policy=Policy(check_ownership=False), options=self.options)
        return await self.client.start_workflow(
            PlannedSaga.run, plan, id=self.new_id(), task_queue=self.task_queue, run_timeout=run_timeout
        )

    async def run_plan(self, *steps: Steps) -> SagaReport:
        """Run the steps as ``start_plan`` does, and return the saga's report, even after a rollback."""
        handle = await self.start_plan(*steps)
        return await handle.result()

    def serve(self, graph: AnyGraph | None = None) -> ServedGraph:
        """Let the environment's worker run a graph, and return its description for a conversation or a batch.

        Args:
            graph: A compiled graph, wrapped or not; by default ``PARTIAL_ORDERS``.
        """
        toolset = tools_of(self.client)
        name = f"{id(graph):x}.agent"
        if graph is None:
            graph = PARTIAL_ORDERS
            name = "tests.support.models.desks.PARTIAL_ORDERS"
        served = describe_graph(graph, name, _LEASE, toolset)
        plugin_of(self.client).graphs.add(name, HostedGraph(graph))
        # Normally a graph's runs have a task queue of their own, so that they can't take all the slots that their calls
        # need. A test has too few runs for that, and its one worker serves only this queue.
        return served.model_copy(update={"run_queue": self.task_queue})

    async def start_turn(
        self, text: str, *, model: str = "stub", graph: AnyGraph | None = None, tenant: str = "default"
    ) -> WorkflowHandle[GraphTurn, TurnResult]:
        """Start one turn without a session, confirmed in advance. The keywords are those of ``chat``."""
        turn = TurnInput(
            text=text,
            model=model,
            graph=self.serve(graph),
            principal=Principal(tenant=tenant),
            confirmed=True,
            options=self.options,
        )
        return await self.client.start_workflow(GraphTurn.run, turn, id=self.new_id(), task_queue=self.task_queue)

    def chat(self, *, model: str = "stub", graph: AnyGraph | None = None, tenant: str = "default") -> Talk:
        """Begin a conversation.

        Args:
            model: A name that ``--model`` accepts, for a graph with a ``TurnContext``.
            graph: As in ``serve``.
            tenant: The tenant that it belongs to.
        """
        session = self.new_id("session")
        return Talk(
            ChatClient(
                client=self.client,
                task_queue=self.task_queue,
                session=session,
                model=model,
                graph=self.serve(graph),
                tenant=tenant,
                options=self.options,
            )
        )

    async def replay(self) -> None:
        """Replay the histories of all workflows started here, without the workflow cache."""
        await replay_workflows(self.client, self.started)


@dataclass(frozen=True, kw_only=True)
class DemoEnv(SagaEnv):
    """A test's servers, with a world that is empty when the test starts."""

    world: WorldUnderTest


@dataclass(frozen=True)
class Talk:
    """A conversation in a test; see ``SagaEnv.chat``.

    Attributes:
        chat: The client of its session.
    """

    chat: ChatClient

    async def say(self, text: str, *, confirmed: bool = False, idempotency_key: str | None = None) -> TurnResult:
        """Send a message and wait for the turn's result.

        Args:
            text: The user's message.
            confirmed: Confirm the request in advance, as ``chat --yes`` does.
            idempotency_key: A message that is sent again with the same key runs only once.
        """
        ticket = await self.begin(text, confirmed=confirmed, idempotency_key=idempotency_key)
        return await self.chat.result(ticket)

    async def begin(self, text: str, *, confirmed: bool = False, idempotency_key: str | None = None) -> AcceptedTurn:
        """Send a message as ``say`` does, but return a ticket instead of waiting for the result."""
        return await self.chat.say(SendMessageRequest(text=text, confirmed=confirmed), idempotency_key)


MAX_REPLAYED = 10
"""The number of a task queue's histories of one workflow type that ``replay_all`` replays."""


async def replay_all(client: Client, task_queue: str) -> list[WorkflowHistory]:
    """Replay the histories of a task queue's closed workflows, without the workflow cache, and return them.

    Of each type, the newest ``MAX_REPLAYED`` are replayed: a batch has hundreds that differ in their data only.
    """
    listed = Counter[str]()
    histories: list[WorkflowHistory] = []
    async for execution in client.list_workflows(f"TaskQueue = '{task_queue}' AND ExecutionStatus != 'Running'"):
        listed[execution.workflow_type] += 1
        if listed[execution.workflow_type] <= MAX_REPLAYED:
            histories.append(await client.get_workflow_handle(execution.id, run_id=execution.run_id).fetch_history())
    await _replay(histories, client)
    return histories


async def replay_workflows(
    client: Client, workflow_ids: Iterable[str], workflows: Sequence[type] = ()
) -> list[WorkflowHistory]:
    """Replay the newest run of each workflow, without the workflow cache, and return the histories.

    Args:
        client: Reads the histories.
        workflow_ids: The workflows to replay.
        workflows: Their classes, if they are not Countermand's.
    """
    histories = [await client.get_workflow_handle(workflow_id).fetch_history() for workflow_id in workflow_ids]
    await _replay(histories, client, workflows)
    return histories


@lru_cache(maxsize=4)
def _replay_plugin(client: Client) -> CountermandPlugin:
    """Return a plugin with the client's tools. Cached, since defining the activities takes longer than most replays."""
    return PlansPlugin(tools_of(client))


async def _replay(histories: Sequence[WorkflowHistory], client: Client, workflows: Sequence[type] = ()) -> None:
    """Replay histories with the current workflow code. Raises ``AssertionError`` for the first that fails."""

    async def each() -> AsyncIterator[WorkflowHistory]:
        for history in histories:
            yield history

    if not histories:
        return
    # One replayer for all: it starts a worker, which loads every workflow.
    replayer = Replayer(workflows=workflows, plugins=[_replay_plugin(client)])
    # A stopped worker leaves its running workflows to the garbage collector. If that ran within a replayed workflow,
    # LangGraph's cleanup would start tasks there, and the replay would wait for them forever.
    gc.disable()
    try:
        results = await replayer.replay_workflows(each(), raise_on_replay_failure=False)
    finally:
        gc.enable()
    for run_id, failure in results.replay_failures.items():
        raise AssertionError(f"the history of run {run_id} does not replay: {failure}") from failure
