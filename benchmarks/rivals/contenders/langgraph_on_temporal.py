# /// script
# requires-python = ">=3.14"
# dependencies = ["temporalio-langgraph==0.1.0", "temporalio==1.35.0", "langgraph==1.2.24"]
# [tool.uv]
# exclude-newer = "2026-12-17T00:00:00Z" # pins what these depend on
# ///
"""temporalio-langgraph: a graph whose node makes one step after the other, and one that undoes them if the first fails.

The plugin's documentation has no compensation: the failure is caught as in any workflow.
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, TypedDict

from temporalio import workflow
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import RetryPolicy, WorkflowIDConflictPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ActivityError, WorkflowAlreadyStartedError
from temporalio.langgraph import LangGraphPlugin, graph
from temporalio.worker import Worker

with workflow.unsafe.imports_passed_through():
    import providers
    from langgraph.graph import END, START, StateGraph

QUEUE = "langgraph"


class State(TypedDict):
    """The state of both graphs; ``made`` counts the calls."""

    order: str
    made: int


async def call_next(state: State) -> State:
    """Make the next step's call."""
    await asyncio.to_thread(providers.call, providers.STEPS[state["made"]], state["order"])
    return {**state, "made": state["made"] + 1}


async def undo_next(state: State) -> State:
    """Undo the last step that is not undone."""
    await asyncio.to_thread(providers.undo, providers.STEPS[::-1][state["made"]], state["order"])
    return {**state, "made": state["made"] + 1}


async def after_call(state: State) -> str:
    """Continue until all calls are made."""
    return "call" if state["made"] < len(providers.STEPS) else END


def repeated(node: StateGraph[State]) -> StateGraph[State]:
    """Repeat a graph's only node for all steps."""
    return node.add_edge(START, "call").add_conditional_edges("call", after_call)


@workflow.defn
class PlaceOrder:
    """Runs the graph of the steps and, if it fails, that of their undos."""

    @workflow.run
    async def run(self, order: str) -> None:
        """Place the order."""
        steps = asyncio.create_task(graph("steps").compile().ainvoke({"order": order, "made": 0}))
        try:
            await asyncio.shield(steps)
        except ActivityError, asyncio.CancelledError:
            # Without keys, an undo would miss a call that is still on its way.
            await workflow.wait([steps])
            await graph("undos").compile().ainvoke({"order": order, "made": 0})
            raise


class LangGraphDesk:
    """Starts workflows."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def place(self, order: str) -> None:
        """Run the workflow, once for each order."""
        with suppress(WorkflowFailureError, WorkflowAlreadyStartedError):
            await self._client.execute_workflow(
                PlaceOrder.run,
                order,
                id=order,
                task_queue=QUEUE,
                id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
                id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            )

    async def recover(self, order: str) -> None:
        """Wait: a running worker continues the workflow."""
        with suppress(WorkflowFailureError):
            await self._client.get_workflow_handle(order).result()

    async def cancel(self, order: str) -> None:
        """Cancel the workflow."""
        await self._client.get_workflow_handle(order).cancel()

    async def terminate(self, order: str) -> None:
        """Terminate the workflow."""
        await self._client.get_workflow_handle(order).terminate()


@asynccontextmanager
async def open_desk(_folder: Path) -> AsyncGenerator[LangGraphDesk]:
    """Run a worker."""
    activity: dict[str, Any] = {"execute_in": "activity", "start_to_close_timeout": timedelta(seconds=10)}
    limited = RetryPolicy(
        initial_interval=timedelta(seconds=providers.FIRST_DELAY_S),
        maximum_attempts=providers.ATTEMPTS,
        non_retryable_error_types=["Refused"],
    )
    steps = StateGraph(State).add_node("call", call_next, metadata={**activity, "retry_policy": limited})
    undos = StateGraph(State).add_node("call", undo_next, metadata=activity)
    plugin = LangGraphPlugin(graphs={"steps": repeated(steps), "undos": repeated(undos)})
    client = await Client.connect(os.environ["TEMPORAL_HOST"])
    async with Worker(client, task_queue=QUEUE, workflows=[PlaceOrder], plugins=[plugin]):
        yield LangGraphDesk(client)
