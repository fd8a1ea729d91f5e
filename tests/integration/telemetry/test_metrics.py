"""The metrics of a worker, as Prometheus reads them."""

import re
import uuid
from pathlib import Path

import httpx2
import pytest
from temporalio.client import Client

from countermand import Countermand, SagaState
from countermand.cli.options.http_server import listen
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.janitor import JANITOR, full_sweep
from countermand.saga.recovery.retry_activity import RetryActivity
from countermand.telemetry.runtimes import MetricsUnavailable, create_runtime
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.own_graphs import NO_REDIS, Desk, settings_for
from tests.support.sagas.env import DemoEnv
from tests.support.toolset import SHARED

ROOT = Path(__file__).parents[3]
ORDER = "a small environment in eu-west for ada@example.com at ada.example.dev"


async def test_a_worker_reports_every_metric_of_the_documentation(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    with listen() as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    client = await Client.connect(
        temporal_local.service_client.config.target_host,
        namespace=temporal_local.namespace,
        plugins=[CountermandPlugin(SHARED)],
        runtime=create_runtime(metrics=address),
    )
    env = DemoEnv(client=client, task_queue=f"metrics-{uuid.uuid4().hex[:8]}", world=world)
    await world.fault("dns.register", "decline")
    async with providers_at(world.url), build_worker(client, task_queue=env.task_queue):
        talk = env.chat()
        await talk.say("hello")
        result = await talk.say(ORDER, confirmed=True)
        await client.execute_workflow(
            RetryActivity.run, full_sweep(SagaOptions()), id=f"{JANITOR}-x", task_queue=env.task_queue
        )
        async with httpx2.AsyncClient() as http:
            served = (await http.get(f"http://{address}/metrics")).text

    assert result.saga.state is SagaState.COMPENSATED
    assert re.search(r'countermand_sagas_total\{.*state="compensated".*\} 1\n', served)
    assert re.search(r'countermand_undos_total\{.*outcome="done".*tool="reserve_stock".*\} 1\n', served)
    documented = re.findall(r"`(countermand_\w+)`", (ROOT / "docs/reference/operations.md").read_text("utf-8"))
    alerting = re.findall(r"countermand_\w+", (ROOT / "deploy/observe/alerts.yaml").read_text("utf-8"))
    assert len(documented) > 5
    assert {name for name in {*documented, *alerting} if name not in served} <= {"countermand_model_cost_micros_total"}


async def test_an_application_reports_its_queues(temporal_local: Client, tmp_path: Path) -> None:
    with listen() as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    settings = settings_for(temporal_local, tmp_path).model_copy(update={"redis_url": NO_REDIS})

    async with Countermand(metrics=address, settings=settings) as sagas, httpx2.AsyncClient() as http:
        async with sagas.transaction():
            await Desk().book.ainvoke({"what": "seat"})
        served = (await http.get(f"http://{address}/metrics")).text

    assert re.search(r'countermand_admission_wait_seconds_count\{.*queue="new".*\} 1\n', served)
    assert re.search(r"countermand_admission_rejections_total\{.*\} 0\n", served)


def test_an_unusable_address_is_an_error() -> None:
    with pytest.raises(MetricsUnavailable, match="metrics at nowhere "):
        create_runtime(metrics="nowhere")
    with listen() as used, pytest.raises(MetricsUnavailable, match="use a free host:port"):
        create_runtime(metrics=f"127.0.0.1:{used.getsockname()[1]}")
