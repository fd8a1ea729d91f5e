"""The demo's order on Stripe, AWS and SMTP: it is placed, or nothing of it remains."""

from collections.abc import Iterator

from countermand import SagaState
from countermand.operations import ResidualAction, ResidualDecision, decide, settled
from countermand.testing import InjectedFault, until
from countermand.tools.providers.aws.load_balancers import AliasTarget
from countermand.tools.providers.aws.tools import ReadHostName, RouteHostName, read_host_name, route_host_name
from order_desk.agent_real import desk
from order_desk.testing import WorldUnderTest
from tests.integration.tools.providers.conftest import connected, real_tools, saga_env
from tests.support.plans import PlannedStep
from tests.support.providers.tool_calls import a_call
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.segments import segment_ended
from tests.support.served_tools import check_plan

__all__ = ["connected", "real_tools", "saga_env"]

ORDER = "a small environment in eu-west for ada@example.com at ada.example.dev, two load balancers"
QUOTE, HOLD, LAUNCH, BALANCER, BALANCER_2, RECORDS, ROUTE, _CAPTURE = range(1, 9)

OF_QUOTE: dict[str, tuple[int, str] | list[tuple[int, str]]] = {"quote_id": (QUOTE, "quote_id")}
BALANCE = PlannedStep(tool="balance_instances", results={"instance_ids": (LAUNCH, "instance_ids")})
UNTIL_THE_MAIL = (
    PlannedStep(
        tool="quote_order",
        args={"plan": "small", "region": "eu-west", "email": "ada@example.com", "hostname": "ada.example.dev"},
    ),
    PlannedStep(tool="hold_order_payment", results=OF_QUOTE),
    PlannedStep(tool="launch_environment", results=OF_QUOTE),
    (BALANCE, BALANCE),
    PlannedStep(tool="read_host_name", args={"hostname": "ada.example.dev"}),
    PlannedStep(
        tool="route_host_name",
        args={"hostname": "ada.example.dev"},
        results={"targets": [(BALANCER, "target"), (BALANCER_2, "target")], "replaces": (RECORDS, "records")},
    ),
    PlannedStep(tool="capture_card_payment", results={"payment_id": (HOLD, "payment_id")}),
)
PLACED = [
    ("ec2", "instance"),
    ("elbv2", "load_balancer"),
    ("elbv2", "load_balancer"),
    ("elbv2", "target_group"),
    ("elbv2", "target_group"),
    ("route53", "record"),
    ("stripe", "charge"),
]

EFFECTS = (
    "stripe.create_payment_intent",
    "ec2.RunInstances",
    "elbv2.CreateTargetGroup",
    "elbv2.CreateLoadBalancer",
    "elbv2.CreateListener",
    "route53.ChangeResourceRecordSets",
    "stripe.capture_payment_intent",
)


async def in_effect(env: DemoEnv) -> list[tuple[str, str]]:
    return sorted((one.provider, one.kind) for one in await env.world.active_effects())


async def test_the_agent_places_the_order(saga_env: DemoEnv) -> None:
    result = await (await saga_env.start_turn(ORDER, graph=desk)).result()
    assert result.saga.state is SagaState.COMMITTED, result.text
    assert await in_effect(saga_env) == sorted([*PLACED, ("smtp", "message")])


async def test_the_agent_neither_takes_a_host_name_nor_cancels_unasked(saga_env: DemoEnv) -> None:
    ada, eve = saga_env.chat(graph=desk), saga_env.chat(graph=desk)
    await ada.say(ORDER, confirmed=True)
    placed = await saga_env.world.active_effects()

    refused = await eve.say(ORDER.replace("ada@", "eve@"), confirmed=True)
    preview = await ada.say("cancel my order")

    assert "ada.example.dev is in use" in refused.text
    assert "ada.example.dev" in preview.text
    assert await saga_env.world.active_effects() == placed


async def test_a_rejected_mail_rolls_the_order_back(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("smtp.send", "http_503")
    result = await (await saga_env.start_turn(ORDER, graph=desk)).result()
    assert result.saga.state is SagaState.COMPENSATED, result.text
    assert await in_effect(saga_env) == []


async def test_a_host_name_that_was_changed_meanwhile_is_a_residual_of_its_saga(saga_env: DemoEnv) -> None:
    waiting = await saga_env.world.fault("stripe.capture_payment_intent", "http_429", retry_after_s=60)
    order = await saga_env.patient().start_plan(*UNTIL_THE_MAIL)
    await until(lambda: saga_env.world.fired(waiting))
    found = await read_host_name.declaration.forward(a_call(), ReadHostName(hostname="ada.example.dev"))
    elsewhere = AliasTarget(address="other.example.net", zone_id="Z2FDTNDATAQYW2")
    changed = RouteHostName(hostname="ada.example.dev", targets=(elsewhere,), replaces=found.records)
    await route_host_name.declaration.forward(a_call(), changed)

    await order.cancel()
    report = await order.result()

    assert report.state is SagaState.NEEDS_ATTENTION
    *earlier, refused = report.residuals
    assert (refused.step_no, {residual.status for residual in earlier}) == (ROUTE, {"waiting"})
    assert "was changed since, and is left as it is" in refused.message
    await decide(
        saga_env.client,
        report.id,
        ResidualDecision(step_no=ROUTE, choice=ResidualAction.DONE_BY_HAND, by="grace", reason="removed"),
    )
    await segment_ended(saga_env.client, report.id)
    assert await in_effect(saga_env) == [("route53", "record")]
    now = await read_host_name.declaration.forward(a_call(), ReadHostName(hostname="ada.example.dev"))
    assert "other.example.net." in str(now.records)


def faults(*, full: bool) -> Iterator[tuple[str, str, str]]:
    """Each fault at each effect; the sample has a lost response from each service of AWS."""
    kinds = [("http_500", "before"), ("http_500", "after"), ("http_503", "before"), ("http_503", "after")]
    kinds += [("drop", "before"), ("drop", "after"), ("hang", "after"), ("http_429", "before"), ("decline", "before")]
    for number, operation in enumerate(EFFECTS):
        for place, (kind, effect) in enumerate(kinds):
            # Nothing ever shows that this hold has failed, so its undo waits for a day, and then for a person.
            if (operation, kind, effect) == ("stripe.create_payment_intent", "http_500", "before"):
                continue
            if full or (place == number and number in {1, 3, 5}):
                yield operation, kind, effect


async def test_a_fault_leaves_a_whole_order_or_nothing(saga_env: DemoEnv, full: bool) -> None:
    """Once, or for longer than a call is retried; an undo needs its provider again."""
    for operation, kind, effect in faults(full=full):
        for times in (1, 5) if full else (1,):
            await saga_env.world.reset()
            fault = await saga_env.world.fault(operation, kind, effect=effect, times=times)
            report = await settled(saga_env.client, await saga_env.run_plan(*UNTIL_THE_MAIL))
            found, shown = await in_effect(saga_env), f"{operation} {kind} {effect} {times}: {report}"
            assert await saga_env.world.fired(fault), shown
            assert (report.state, found) in [(SagaState.COMMITTED, PLACED), (SagaState.COMPENSATED, [])], shown


async def test_the_order_leaves_nothing_wherever_it_fails(world: WorldUnderTest, full: bool) -> None:
    steps, faults = (
        (UNTIL_THE_MAIL, [*InjectedFault])
        if full
        else (UNTIL_THE_MAIL[:3], [InjectedFault.LATE_REQUEST, InjectedFault.KILL])
    )

    report = await check_plan(world, *steps, faults=faults)

    injected = [run.fault for run in report.runs if not run.is_skipped]
    assert injected.count(InjectedFault.KILL) == (6 if full else 2)
