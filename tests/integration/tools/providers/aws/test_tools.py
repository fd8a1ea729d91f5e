"""The AWS tools against the world's AWS: nothing is launched twice, and nothing is lost sight of."""

import asyncio
import json
from collections.abc import Awaitable
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
import time_machine

from countermand import SagaState
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.pending import Pending
from countermand.saga.model.types import ProbeAnswer, UndoResult
from countermand.testing.servers import until
from countermand.tools.providers.aws.connection import AwsResponse
from countermand.tools.providers.aws.connection import call as aws
from countermand.tools.providers.aws.tools import (
    AwaitLoadBalancer,
    BalanceInstances,
    LaunchInstances,
    ReadHostName,
    RouteHostName,
    await_load_balancer,
    balance_instances,
    launch_instances,
    read_host_name,
    restore_host_name,
    route_host_name,
    terminate_instances,
)
from order_desk.testing import WorldUnderTest
from order_desk.world.wires.aws.endpoint import OPERATIONS
from tests.support.contract import check_tool
from tests.support.finishing import finish_call
from tests.support.plans import PlannedStep
from tests.support.providers.tool_calls import a_call, again, as_call, finished, polling, undo_of
from tests.support.providers.wires import WiresUnderTest
from tests.support.sagas.env import DemoEnv

HOST = "ada.example.dev"


async def a_launch() -> LaunchInstances:
    return LaunchInstances(image_id="ami-0abcdef1234567890", instance_type="t3.small", count=2)


async def launched() -> BalanceInstances:
    made = await launch_instances.declaration.forward(a_call(), await a_launch())
    return BalanceInstances(instance_ids=made.instance_ids)


async def a_route() -> RouteHostName:
    balancer = await balance_instances.declaration.forward(a_call(), await launched())
    found = await read_host_name.declaration.forward(a_call(), ReadHostName(hostname=HOST))
    return RouteHostName(
        hostname=HOST,
        targets=(balancer.target,),
        replaces=found.records,
    )


@pytest.mark.nightly
async def test_a_launch_fulfils_the_contract(world: WorldUnderTest) -> None:
    assert await check_tool(launch_instances, a_launch, WiresUnderTest(world)) == []


@pytest.mark.nightly
async def test_a_load_balancer_fulfils_the_contract(world: WorldUnderTest) -> None:
    assert await check_tool(balance_instances, launched, WiresUnderTest(world)) == []


async def test_a_route_fulfils_the_contract(world: WorldUnderTest) -> None:
    assert await check_tool(route_host_name, a_route, WiresUnderTest(world)) == []


async def test_an_instance_that_is_not_yet_visible_is_found_and_terminated(world: WorldUnderTest) -> None:
    args, call = await a_launch(), a_call()
    await world.fault("ec2.RunInstances", "drop", effect="after", nth=1)
    with pytest.raises(ToolUnavailable):
        await launch_instances.declaration.forward(call, args)
    hidden = await world.fault("ec2.DescribeInstances", "stale", times=2, delay_s=3600)
    undone = await terminate_instances(as_call(undo_of(call), args))
    assert isinstance(undone, UndoResult)
    assert undone.effective
    assert await world.fired(hidden) == 2
    assert await world.active_effects() == []


async def test_a_launch_after_its_undo_is_refused(world: WorldUnderTest) -> None:
    args, call = await a_launch(), a_call()
    made = await launch_instances.declaration.forward(call, args)
    await terminate_instances(as_call(undo_of(call), args, made))
    with pytest.raises(ToolRefused, match="terminated"):
        await launch_instances.declaration.forward(again(call), args)
    assert await world.active_effects() == []


async def test_an_undo_waits_until_the_instances_are_terminated(world: WorldUnderTest) -> None:
    args, call = await a_launch(), a_call()
    made = await launch_instances.declaration.forward(call, args)
    await world.seed(terminate_delay_s=40)
    assert isinstance(await terminate_instances(as_call(undo_of(call), args, made)), Pending)
    await world.advance_clock(60)
    assert isinstance(await terminate_instances(as_call(again(undo_of(call)), args, made)), UndoResult)


async def test_an_instance_that_is_long_gone_keeps_no_other_running(world: WorldUnderTest) -> None:
    args, call = await a_launch(), a_call()
    made = await launch_instances.declaration.forward(call, args)
    await aws("ec2", "terminate_instances", AwsResponse, InstanceIds=made.instance_ids[:1])
    await world.advance_clock(2 * 3600)

    waiting = await terminate_instances(as_call(undo_of(call), args, made))

    assert await world.active_effects() == []
    assert isinstance(waiting, Pending)
    with time_machine.travel(datetime.now(UTC) + timedelta(minutes=6)):
        assert finished(await terminate_instances(as_call(polling(call, waiting), args, made))).effective


async def test_an_undo_takes_no_new_instance_for_gone(world: WorldUnderTest) -> None:
    args, call = await a_launch(), a_call()
    made = await launch_instances.declaration.forward(call, args)
    await world.fault("ec2.DescribeInstances", "stale", delay_s=3600)
    waiting = await terminate_instances(as_call(undo_of(call), args, made))
    assert isinstance(waiting, Pending)

    await world.clear_faults()

    assert finished(await terminate_instances(as_call(polling(call, waiting), args, made))).effective
    assert await world.active_effects() == []


@pytest.mark.parametrize("lagging", ["ec2.DescribeInstances", "elbv2.DescribeLoadBalancers"])
async def test_a_saga_waits_for_what_aws_does_not_show_yet(lagging: str, saga_env: DemoEnv) -> None:
    await saga_env.world.fault(lagging, "stale", times=2, delay_s=3600)

    report = await saga_env.run_plan(
        PlannedStep(tool="launch_instances", args=(await a_launch()).model_dump()),
        PlannedStep(tool="balance_instances", results={"instance_ids": (1, "instance_ids")}),
        PlannedStep(tool="await_load_balancer", results={"load_balancer_arn": (2, "load_balancer_arn")}),
    )

    assert report.state is SagaState.COMMITTED, report.cause
    assert "elbv2.CreateLoadBalancer" in await saga_env.world.operations()


async def test_a_load_balancer_gets_one_subnet_in_each_zone(world: WorldUnderTest) -> None:
    ids: list[str] = []
    for subnet in ("subnet-0000001a", "subnet-0000002a", "subnet-0000001b"):
        args = (await a_launch()).model_copy(update={"subnet_id": subnet})
        ids += (await launch_instances.declaration.forward(a_call(), args)).instance_ids

    made = await balance_instances.declaration.forward(a_call(), BalanceInstances(instance_ids=tuple(ids)))

    assert made.load_balancer_arn in [effect.id for effect in await world.active_effects()]


async def test_a_request_that_has_timed_out_at_aws_may_have_had_its_effect(world: WorldUnderTest) -> None:
    await world.fault("ec2.RunInstances", "http_408", effect="after", nth=1)
    with pytest.raises(ToolUnavailable):
        await launch_instances.declaration.forward(a_call(), await a_launch())
    assert await world.active_effects()


def test_the_documented_policy_allows_every_request_and_what_aws_does_for_it() -> None:
    page = (Path(__file__).parents[5] / "examples/against_test_mode.md").read_text("utf-8")
    policy = json.loads(page.partition("```json")[2].partition("```")[0])
    allowed = [action for statement in policy["Statement"] for action in statement["Action"]]
    # The simulator rejects any other operation.
    requests = [name.replace("elbv2", "elasticloadbalancing").replace(".", ":") for name in OPERATIONS]
    for_tags = ["ec2:CreateTags", "elasticloadbalancing:AddTags"]
    network = ("AccountAttributes", "InternetGateways", "Subnets", "Vpcs")
    for_load_balancers = ["iam:CreateServiceLinkedRole", *(f"ec2:Describe{kind}" for kind in network)]
    needed = [*requests, *for_tags, *for_load_balancers]

    assert [action for action in needed if not any(fnmatchcase(action, each) for each in allowed)] == []
    assert [each for each in allowed if not any(fnmatchcase(action, each) for action in needed)] == []


@pytest.mark.parametrize("failing", ["elbv2.CreateLoadBalancer", "elbv2.CreateListener"])
async def test_a_partly_created_load_balancer_is_listed_and_completed_by_the_next_attempt(
    failing: str, world: WorldUnderTest
) -> None:
    args, call = await launched(), a_call()
    await world.fault(failing, "http_400", nth=1)
    with pytest.raises(ToolUnavailable, match="in part"):
        await balance_instances.declaration.forward(call, args)
    assert balance_instances.declaration.list_effects is not None
    assert [effect.key for effect in await balance_instances.declaration.list_effects()] == [call.step_key]
    assert balance_instances.declaration.probe is not None
    assert (await balance_instances.declaration.probe(call, args)).answer is ProbeAnswer.UNKNOWN
    made = await balance_instances.declaration.forward(again(call), args)
    assert (await balance_instances.declaration.probe(call, args)).result == made


async def test_a_record_that_was_changed_since_is_left_and_reported(world: WorldUnderTest) -> None:
    first, call = await a_route(), a_call()
    made = await route_host_name.declaration.forward(call, first)
    # Another saga routes the same host name before the first one is undone.
    second, other = await a_route(), a_call()
    await route_host_name.declaration.forward(other, second)
    with pytest.raises(ToolRefused, match="was changed since, and is left as it is"):
        await restore_host_name(as_call(undo_of(call), first, made))
    with pytest.raises(ToolRefused, match="InvalidChangeBatch"):
        await route_host_name.declaration.forward(a_call(), first)
    assert (await restore_host_name(as_call(undo_of(other), second))).effective
    assert (await restore_host_name(as_call(undo_of(call), first, made))).effective
    assert [one for one in await world.active_effects() if one.kind == "record"] == []


async def assert_polls(world: WorldUnderTest, operation: str, call: Awaitable[object]) -> None:
    """Assert that a call repeats an operation, and ends only once the provider's delays are over."""
    asked = await world.fault(operation, "slow", delay_s=0)
    waiting = asyncio.ensure_future(call)

    async def has_asked_again() -> bool:
        return await world.fired(asked) > 1

    await until(has_asked_again)
    assert not waiting.done()
    await world.seed(propagation_delay_s=0, provision_delay_s=0)
    await waiting


async def test_a_route_is_done_once_all_servers_have_it(world: WorldUnderTest) -> None:
    args = await a_route()
    await world.seed(propagation_delay_s=3600)
    await assert_polls(world, "route53.GetChange", finish_call(route_host_name.declaration, a_call(), args))


async def test_a_load_balancer_is_awaited(world: WorldUnderTest) -> None:
    args = await launched()
    await world.seed(provision_delay_s=3600)
    balancer = await balance_instances.declaration.forward(a_call(), args)
    wanted = AwaitLoadBalancer(load_balancer_arn=balancer.load_balancer_arn)
    await assert_polls(
        world, "elbv2.DescribeLoadBalancers", finish_call(await_load_balancer.declaration, a_call(), wanted)
    )


async def test_throttling_is_retried_later(world: WorldUnderTest) -> None:
    await world.fault("ec2.RunInstances", "http_503", nth=1)
    with pytest.raises(ToolUnavailable, match="RequestLimitExceeded") as throttled:
        await launch_instances.declaration.forward(a_call(), await a_launch())
    assert throttled.value.retry_after


async def test_a_route_replaces_no_record_of_another_host(world: WorldUnderTest) -> None:
    await route_host_name.declaration.forward(a_call(), await a_route())
    theirs = (await a_route()).model_copy(update={"hostname": "grace.example.dev"})
    before = await world.ledger()
    with pytest.raises(ToolRefused, match="is not an address of grace"):
        await route_host_name.declaration.forward(a_call(), theirs)
    assert await world.ledger() == before
