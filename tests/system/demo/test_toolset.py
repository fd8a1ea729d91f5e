"""The contract of every tool with an effect, against the simulated providers."""

import pytest

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.saga.model.types import EffectKind, ProbeAnswer, ProbeResult
from order_desk.inventory import quote_order
from order_desk.testing import WorldUnderTest
from order_desk.toolset import DEMO
from tests.support.providers.demo_tools import (
    COMPENSABLE,
    IRREVERSIBLE,
    Arguments,
    forward,
    probe,
    reservation_args,
    step,
    undo,
)

pytestmark = pytest.mark.usefixtures("providers")

each_compensable = pytest.mark.parametrize(
    ("tool", "operation", "arguments"), COMPENSABLE, ids=[case[0].declaration.name for case in COMPENSABLE]
)
each_effect = pytest.mark.parametrize(
    ("tool", "operation", "arguments"),
    COMPENSABLE + IRREVERSIBLE,
    ids=[case[0].declaration.name for case in COMPENSABLE + IRREVERSIBLE],
)


async def keys_of(world: WorldUnderTest, operation: str) -> list[str | None]:
    return [entry.key for entry in await world.ledger() if entry.operation == operation]


def test_every_tool_with_an_effect_is_tested() -> None:
    # Other tests load more toolsets into this process.
    ours = list(DEMO.values())

    effects = {tool.name for tool in ours if tool.effect is not EffectKind.READ}
    # test_after_sales.py has the tools without keys.
    assert effects - {"open_ticket", "schedule_backups"} == {
        tool.declaration.name for tool, _, _ in COMPENSABLE + IRREVERSIBLE
    }


@each_effect
async def test_a_duplicate_call_has_one_effect_and_the_same_result(
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments
) -> None:
    args = await arguments()

    first = await forward(tool, step(9), args)
    second = await forward(tool, step(9), args)

    assert first == second
    assert await keys_of(world, operation) == [step(9).key]


@each_effect
async def test_the_probe_reports_not_landed_then_landed_with_the_result(
    tool: DeclaredTool, operation: str, arguments: Arguments
) -> None:
    args = await arguments()
    assert await probe(tool, step(9), args) == ProbeResult(ProbeAnswer.NOT_LANDED)

    result = await forward(tool, step(9), args)

    assert await probe(tool, step(9), args) == ProbeResult(ProbeAnswer.LANDED, result), operation


@each_effect
async def test_the_probe_reports_unknown_after_a_500_during_execution(
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments
) -> None:
    args = await arguments()
    await world.fault(operation, "http_500", effect="after")
    with pytest.raises(ToolUnavailable):
        await forward(tool, step(9), args)

    assert await probe(tool, step(9), args) == ProbeResult(ProbeAnswer.UNKNOWN)


@each_compensable
@pytest.mark.parametrize("known", [True, False])
async def test_an_undo_restores_the_previous_state_and_a_second_one_changes_nothing(
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments, *, known: bool
) -> None:
    args = await arguments()
    before = await world.active_effects()
    result = await forward(tool, step(9), args)

    first = await undo(tool, step(9), args, result if known else None)
    effects = len(await world.ledger())
    second = await undo(tool, step(9), args, result if known else None)

    assert first.effective
    assert second == first
    assert len(await world.ledger()) == effects
    after = await world.active_effects()
    # A refunded payment can't be authorized again, so nothing of it remains.
    assert after == [effect for effect in before if operation != "payments.capture" or effect.kind != "payment"]


@each_compensable
async def test_an_undo_before_the_call_is_a_no_op_and_the_late_call_is_refused(
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments
) -> None:
    args = await arguments()

    assert not (await undo(tool, step(9), args)).effective
    with pytest.raises(ToolRefused):
        await forward(tool, step(9), args)

    assert await keys_of(world, operation) in ([], [step(2).key], [step(3).key, step(4).key])
    assert step(9).key not in {effect.key for effect in await world.active_effects()}


@each_compensable
async def test_a_call_after_its_undo_is_refused(
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments
) -> None:
    args = await arguments()
    await forward(tool, step(9), args)
    await undo(tool, step(9), args)
    effects = await world.ledger()

    with pytest.raises(ToolRefused):
        await forward(tool, step(9), args)

    assert await world.ledger() == effects, operation


@each_compensable
async def test_a_retried_undo_reports_the_original_outcome(
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments
) -> None:
    args = await arguments()
    await forward(tool, step(9), args)
    undoing = {
        "inventory.reserve": "inventory.release",
        "payments.authorize": "payments.void",
        "payments.capture": "payments.refund",
        "cloud.create_cluster": "cloud.terminate_cluster",
        "cloud.create_load_balancer": "cloud.delete_load_balancer",
        "dns.register": "dns.unregister",
    }[operation]
    await world.fault(undoing, "drop", effect="after", nth=1)

    with pytest.raises(ToolUnavailable):
        await undo(tool, step(9), args)

    assert (await undo(tool, step(9), args)).effective


@pytest.mark.sampled(every=5)
@each_effect
@pytest.mark.parametrize("kind", ["http_500", "http_502", "http_503", "http_429", "drop", "reset"])
@pytest.mark.parametrize("effect", ["before", "after"])
async def test_a_call_that_may_have_had_an_effect_is_unavailable_and_never_refused(  # noqa: PLR0917 - a grid of cases
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments, kind: str, effect: str
) -> None:
    args = await arguments()
    await world.fault(operation, kind, effect=effect)

    with pytest.raises(ToolUnavailable, match=operation):
        await forward(tool, step(9), args)


@pytest.mark.sampled(every=3)
@each_effect
@pytest.mark.parametrize("kind", ["decline", "http_400", "http_404", "http_422"])
async def test_a_refusal_is_trusted_only_if_the_provider_recorded_no_effect(
    world: WorldUnderTest, tool: DeclaredTool, operation: str, arguments: Arguments, kind: str
) -> None:
    args = await arguments()
    await world.fault(operation, kind, effect="before", times=1)
    with pytest.raises(ToolRefused):
        await forward(tool, step(9), args)

    await world.fault(operation, kind, effect="after", times=1)
    with pytest.raises(ToolUnavailable, match="may have landed"):
        await forward(tool, step(9), args)


def test_every_argument_has_a_description_and_unknown_ones_are_refused() -> None:
    for tool, _, _ in [*COMPENSABLE, *IRREVERSIBLE, (quote_order, "", reservation_args)]:
        schema = tool.declaration.args.model_json_schema()
        assert schema["additionalProperties"] is False, tool.declaration.name
        assert all("description" in field for field in schema["properties"].values()), tool.declaration.name
