"""One worker runs our agents, and a user's graph that Temporal's LangGraph plugin serves."""

import dataclasses
from typing import TypedDict

import pytest
from langgraph.graph import START, StateGraph
from temporalio import workflow
from temporalio.client import Client
from temporalio.langgraph import LangGraphPlugin, graph
from temporalio.worker import Worker

from countermand import CountermandPlugin, SagaState
from order_desk.toolset import DEMO
from tests.support.sagas.env import DemoEnv


class Greeting(TypedDict):
    text: str


async def greet(state: Greeting) -> Greeting:
    return {"text": f"Hello, {state['text']}"}


@workflow.defn(sandboxed=False)
class OwnGraph:
    @workflow.run
    async def run(self) -> str:
        return (await graph("own").compile().ainvoke({"text": "Ada"}))["text"]


@pytest.mark.parametrize("order", [1, -1], ids=["ours first", "theirs first"])
async def test_both_graphs_run(saga_env: DemoEnv, order: int) -> None:
    own = StateGraph(Greeting).add_node("greet", greet, metadata={"execute_in": "workflow"}).add_edge(START, "greet")
    plugins = [CountermandPlugin(DEMO), LangGraphPlugin(graphs={"own": own})][::order]
    client = await Client.connect(saga_env.client.service_client.config.target_host, plugins=plugins)
    env = dataclasses.replace(saga_env, client=client, task_queue=f"{saga_env.task_queue}-own")

    async with Worker(client, task_queue=env.task_queue, workflows=[OwnGraph]):
        assert await client.execute_workflow(OwnGraph.run, id=env.new_id(), task_queue=env.task_queue) == "Hello, Ada"
        assert (await (await env.start_turn("hello")).result()).saga.state is SagaState.COMMITTED
