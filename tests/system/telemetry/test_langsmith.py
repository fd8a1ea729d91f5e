"""LangChain traces a served graph. The worker is a process of its own, since LangSmith reads its variables once."""

import asyncio
import os
import sys
from typing import Any

import uvicorn
from fastapi import FastAPI

from countermand.cli.options.http_server import listen, serve_app, url_of

TURN = """
import asyncio, os
from langsmith.run_trees import get_cached_client
from temporalio.worker import Worker
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.world.server import serve_world
from countermand.testing import temporal_local
from tests.support.sagas.env import SagaEnv
from tests.support.models.chat_orders import TEXT

async def main():
    async with serve_world() as world, providers_at(world.url), temporal_local() as client:
        await WorldUnderTest(world.url).fault("payments.authorize", "decline")
        async with Worker(client, task_queue="traced"):
            env = SagaEnv(client, "traced")
            await (await env.start_turn(TEXT)).result()
        await env.replay()
    get_cached_client().flush()

asyncio.run(main())
os._exit(0)
"""


async def test_the_run_of_a_served_graph_is_one_trace() -> None:
    runs: dict[str, dict[str, Any]] = {}

    def receive(batch: dict[str, list[dict[str, Any]]]) -> None:
        for run in (*batch.get("post", ()), *batch.get("patch", ())):
            runs.setdefault(run["id"], {}).update({field: value for field, value in run.items() if value})

    app = FastAPI()
    app.post("/runs/batch")(receive)
    app.get("/info")(lambda: {"batch_ingest_config": {"use_multipart_endpoint": False, **_BATCHES}})
    with listen() as listener:
        tracing = {"LANGSMITH_TRACING": "true", "LANGSMITH_ENDPOINT": url_of(listener), "LANGSMITH_API_KEY": "none"}
        async with serve_app(uvicorn.Config(app, log_level="warning", ws="none"), listener):
            worker = await asyncio.create_subprocess_exec(
                sys.executable, "-c", TURN, env=os.environ | tracing, stderr=asyncio.subprocess.PIPE
            )
            _, errors = await worker.communicate()

    assert (worker.returncode, b"Error" in errors) == (0, False), errors.decode()
    (root,) = [run for run in runs.values() if "parent_run_id" not in run]
    assert {run["trace_id"] for run in runs.values()} == {root["id"]}
    assert {"StubModel", "reserve_stock"} <= {run["name"] for run in runs.values()}


_BATCHES = {
    "size_limit": 100,
    "scale_up_nthreads_limit": 1,
    "scale_up_qsize_trigger": 1_000,
    "scale_down_nempty_trigger": 4,
}
