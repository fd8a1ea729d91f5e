"""A second check of the requests and responses of AWS: the tools against moto's server (``make shapes``).

It is not part of ``make test``, because moto is downloaded and has dozens of dependencies. Moto ignores client tokens
and can't filter by them, so only the world judges idempotency.
"""

import sys
from collections.abc import AsyncGenerator
from datetime import timedelta
from pathlib import Path
from subprocess import Popen

import httpx2
import pytest
from pydantic import SecretStr

from countermand.saga.model.types import ProbeAnswer
from countermand.testing import until
from countermand.testing.servers import servers_group
from countermand.tools.providers.aws.connection import AwsAccount, AwsResponse, account_toolset, call
from countermand.tools.providers.aws.tools import (
    AwaitLoadBalancer,
    BalanceInstances,
    LaunchInstances,
    ReadHostName,
    RouteHostName,
    await_load_balancer,
    balance_instances,
    delete_balancer,
    launch_instances,
    read_host_name,
    restore_host_name,
    route_host_name,
    terminate_instances,
)
from tests.support.finishing import finish_call
from tests.support.providers.tool_calls import a_call, as_call, finished, undo_of
from tests.support.servers.redis_servers import free_port

HOST = "ada.example.dev"
IMAGE = "ami-12c6146b"
"""One of moto's images."""


@pytest.fixture
async def moto() -> AsyncGenerator[str]:
    """The URL of a server, to which the tools are connected."""
    port, uv = str(free_port()), Path(sys.executable).with_name("uv")
    command = [uv, "tool", "run", "--from", "moto[server]>=5.2,<6", "moto_server", "-H", "127.0.0.1", "-p", port]
    url = f"http://127.0.0.1:{port}"
    secret = SecretStr("any")
    account = AwsAccount(
        endpoint_url=url,
        region="us-east-1",
        access_key_id="any",
        secret_access_key=secret,
        visible_within=timedelta(seconds=1),
    )
    with Popen(command, process_group=servers_group()) as server:  # noqa: ASYNC220 - it returns at once
        async with account_toolset(lambda: account).connected():
            yield url
        server.terminate()


async def has_started(url: str) -> bool:
    async with httpx2.AsyncClient() as client:
        try:
            return (await client.get(f"{url}/moto-api/data.json")).is_success
        except httpx2.TransportError:
            return False


async def test_moto_accepts_every_request_and_its_responses_are_understood(moto: str) -> None:
    await until(lambda: has_started(moto))
    await call("route53", "create_hosted_zone", AwsResponse, Name="example.dev", CallerReference="shapes")

    launching, launch = a_call(), LaunchInstances(image_id=IMAGE, instance_type="t3.small", count=2)
    instances = await launch_instances.declaration.forward(launching, launch)
    balancing, balance = a_call(), BalanceInstances(instance_ids=instances.instance_ids)
    balancer = await balance_instances.declaration.forward(balancing, balance)
    await finish_call(
        await_load_balancer.declaration, a_call(), AwaitLoadBalancer(load_balancer_arn=balancer.load_balancer_arn)
    )
    before = await read_host_name.declaration.forward(a_call(), ReadHostName(hostname=HOST))
    routing = a_call()
    route = RouteHostName(hostname=HOST, targets=(balancer.target,), replaces=before.records)
    routed = await route_host_name.declaration.forward(routing, route)

    assert balance_instances.declaration.probe is not None
    assert route_host_name.declaration.probe is not None
    assert (await balance_instances.declaration.probe(balancing, balance)).result == balancer
    assert (await route_host_name.declaration.probe(routing, route)).answer is ProbeAnswer.LANDED
    tools = (launch_instances, balance_instances, route_host_name)
    listed = [await tool.declaration.list_effects() for tool in tools if tool.declaration.list_effects is not None]
    assert [[effect.key for effect in effects] for effects in listed] == [
        [step.step_key] for step in (launching, balancing, routing)
    ]

    assert (await restore_host_name(as_call(undo_of(routing), route, routed))).effective
    assert finished(await delete_balancer(as_call(undo_of(balancing), balance, balancer))).effective
    assert finished(await terminate_instances(as_call(undo_of(launching), launch, instances))).effective
    left = [await tool.declaration.list_effects() for tool in tools if tool.declaration.list_effects is not None]
    assert left == [[], [], []]
