"""What a saga asks of Temporal, on the bare SDK and with none of Countermand's code: the floor of its latency.

A write is an update that runs an activity, so that its intent and its result are both durable before the graph goes on.
The commit is another update, after which an activity would append to the audit log.
"""

import uuid
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from own_graph_app import START_STATE, State, book, build, think, use_tool
from temporalio import activity, workflow
from temporalio.client import Client, WithStartWorkflowOperation
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.worker import Worker

_QUEUE = "protocol"
_TIMEOUT = timedelta(seconds=10)


@activity.defn
async def write(state: State) -> State:
    return await use_tool(state)


@activity.defn
async def append() -> None:
    pass


@workflow.defn(sandboxed=False)
class BareSaga:
    """It has no policy, lease, undo or record."""

    def __init__(self) -> None:
        self._has_ended = False

    @workflow.run
    async def run(self) -> None:
        """Wait for the commit."""
        await workflow.wait_condition(lambda: self._has_ended)
        await workflow.execute_activity(append, start_to_close_timeout=_TIMEOUT)

    @workflow.update
    async def call(self, state: State) -> State:
        """Make a write."""
        return await workflow.execute_activity(write, state, start_to_close_timeout=_TIMEOUT)

    @workflow.update
    def end(self) -> None:
        """Commit."""
        self._has_ended = True


def worker(client: Client) -> Worker:
    """A call has to run in its caller's process, so it can't be an eager activity on the workflow's shared queue."""
    return Worker(
        client,
        task_queue=_QUEUE,
        workflows=[BareSaga],
        activities=[write, append],
        disable_eager_activity_execution=True,
    )


async def send(client: Client, saga_id: str, call: State) -> State:
    """Make a write, and start its saga if that is the first."""
    start = WithStartWorkflowOperation(
        BareSaga.run, id=saga_id, task_queue=_QUEUE, id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING
    )
    return await client.execute_update_with_start_workflow(BareSaga.call, call, start_workflow_operation=start)


def runner(client: Client, saver: BaseCheckpointSaver[Any]) -> Callable[[], Awaitable[object]]:
    async def tools(state: State, config: RunnableConfig) -> State:
        if state["messages"][-1]["call"] != book.name:
            return await use_tool(state)
        return await send(client, config.get("configurable", {})["thread_id"], {"messages": state["messages"][-1:]})

    graph = build(think, tools).compile(checkpointer=saver)

    async def run() -> object:
        saga = client.get_workflow_handle(uuid.uuid4().hex)
        await graph.ainvoke(START_STATE, {"configurable": {"thread_id": saga.id}})
        await saga.execute_update(BareSaga.end)
        return saga

    return run
