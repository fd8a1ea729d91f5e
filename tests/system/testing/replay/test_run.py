"""Bundles run again offline, with the recorded responses and optionally with additional faults."""

import dataclasses
import json
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from countermand import SagaState, StepContext, Toolset, Undone
from countermand.agents.packs import Pack
from countermand.saga import CauseKind
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.options import Monitoring
from countermand.testing.replay.bundle import Bundle, BundleInvalid, load, record, save
from countermand.testing.replay.check import check
from order_desk.inventory import Reservation, ReserveStock, reserve_stock
from order_desk.pack import DEMO
from order_desk.rerun import WorldRerun, run_in_world
from order_desk.testing import DemoEnv
from order_desk.world.faults import FaultRequest
from tests.integration.testing.replay.make_bundles import FOLDER, ORDER
from tests.support.commands import Commands
from tests.support.sagas.planned_orders import ORDER_PLAN
from tests.support.toolset import SHARED

STATES = {
    "refused": SagaState.COMPENSATED,
    "unavailable": SagaState.COMPENSATED,
    "cancelled": SagaState.COMPENSATED,
    "needs-attention": SagaState.NEEDS_ATTENTION,
}


async def rerun(name: str, *faults: FaultRequest) -> WorldRerun:
    return await run_in_world(FOLDER / f"{name}.json", SHARED, faults=faults)


@pytest.mark.parametrize("name", STATES)
async def test_a_rerun_ends_in_the_recorded_state(name: str) -> None:
    result = await rerun(name)

    assert result.saga.state is STATES[name]
    assert not result.differences


async def test_a_bundle_always_gives_the_same_ledger() -> None:
    first, second = await rerun("revoked"), await rerun("revoked")

    assert first.saga.state is SagaState.COMMITTED
    assert [line.operation for line in first.ledger][-1] == "payments.capture"
    assert not first.differences
    assert first.ledger == second.ledger


async def test_a_lost_response_is_lost_again_after_the_effect() -> None:
    result = await rerun("lost-answer")

    assert result.saga.state is SagaState.COMPENSATED
    assert not result.differences
    assert [line.step_no for line in result.ledger if line.direction == "do"] == [2, 3]
    assert [line.step_no for line in result.ledger if line.direction == "undo"] == [3, 2]


async def test_an_undo_that_failed_fails_again(saga_env: DemoEnv, tmp_path: Path) -> None:
    await saga_env.world.fault("payments.capture", "decline")
    await saga_env.world.fault("inventory.release", "decline")
    recorded = await saga_env.run_plan(*ORDER_PLAN)

    result = await run_in_world(saved(await record(saga_env.client, recorded.id), tmp_path), SHARED)

    assert recorded.state is result.saga.state is SagaState.NEEDS_ATTENTION
    assert not result.differences


async def test_a_later_turn_runs_again_without_its_conversation(saga_env: DemoEnv, tmp_path: Path) -> None:
    talk = saga_env.chat()
    await talk.say("hello")
    recorded = (await talk.say(ORDER, confirmed=True)).saga

    result = await run_in_world(saved(await record(saga_env.client, recorded.id), tmp_path), SHARED)

    assert recorded.state is result.saga.state is SagaState.COMMITTED
    assert "payments.capture" in [line.operation for line in result.ledger]
    assert not result.differences


async def test_an_additional_fault_changes_the_outcome() -> None:
    result = await rerun("revoked", FaultRequest(operation="payments.capture", kind="http_503"))

    assert result.saga.state is SagaState.COMPENSATED
    assert "step 4 (capture_payment): outcome was done, is unknown" in result.differences


async def test_a_request_without_a_recorded_response_rolls_back() -> None:
    result = await rerun("committed", FaultRequest(operation="payments.capture", kind="decline"))

    assert result.saga.state is SagaState.COMPENSATED
    assert result.saga.cause is not None
    assert result.saga.cause.kind is CauseKind.MODEL
    assert "no recorded response for this request" in result.saga.cause.message


async def test_a_terminated_saga_can_not_run_again() -> None:
    with pytest.raises(BundleInvalid, match="was terminated or timed out"):
        await rerun("recovered")


async def test_the_exit_code_reflects_the_state_and_only_json_is_printed() -> None:
    code, out, _ = await command("run", str(FOLDER / "revoked.json"), "--fault", "payments.capture:decline", "--json")

    assert code == 3
    assert json.loads(out)["saga"]["state"] == "compensated"


async def test_the_text_output_lists_the_effects() -> None:
    code, out, err = await command("run", str(FOLDER / "committed.json"))

    assert (code, err) == (0, "")
    assert out.splitlines()[:3] == [
        "golden-committed: committed",
        "  inventory.reserve (step 2)",
        "  payments.authorize (step 3) 67.00 USD",
    ]
    assert out.splitlines()[-1] == "The steps are the same as recorded."


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ("payments.steal", "unknown operation 'payments.steal'"),
        ("payments.capture:explode", "'explode' is not a fault kind: use http_NNN"),
    ],
)
async def test_an_unknown_fault_is_rejected_in_one_line(fault: str, problem: str) -> None:
    code, out, complaint = await command("run", str(FOLDER / "revoked.json"), "--fault", fault)

    assert (code, out) == (2, "")
    assert complaint.startswith(f"error: --fault: {problem}")
    assert complaint.count("\n") == 1


def saved(bundle: Bundle, folder: Path) -> Path:
    save(bundle, folder / "bundle.json")
    return folder / "bundle.json"


def calling(tool: str) -> Bundle:
    """A bundle whose saga reserves stock with another tool."""
    text = (FOLDER / "revoked.json").read_text()
    return Bundle.model_validate_json(text.replace('{"name":"reserve_stock"}', f'{{"name":"{tool}"}}'))


async def test_a_custom_tool_does_not_run_without_the_option(tmp_path: Path) -> None:

    async def reserve(call: StepContext, args: ReserveStock) -> Reservation:
        return await reserve_stock.declaration.forward(call, args)

    tools = Pack(
        SHARED,
        dataclasses.replace(
            reserve_stock.declaration, name="reserve_in_our_store", forward=reserve, monitoring=Monitoring()
        ),
    )

    with pytest.raises(BundleInvalid, match=r"step 2 calls the custom tool reserve_in_our_store, .* --own-tools"):
        await run_in_world(saved(calling("reserve_in_our_store"), tmp_path), tools)


async def test_a_bundle_that_hides_its_steps_undoes_nothing_without_the_option(tmp_path: Path) -> None:
    undone: list[str] = []

    async def undo(call: StepContext, _args: object, _result: object) -> Undone:
        undone.append(call.key)
        return Undone(effective=True)

    tools = Toolset(*(dataclasses.replace(tool, undo=undo) for tool in DEMO.values() if tool.undo))
    # Only the start of the revocation, whose input has the steps to undo.
    revocation = load(FOLDER / "revoked.json").runs[1]
    events = revocation.history["events"]
    assert isinstance(events, list)
    forged = Bundle(saga_id="forged", runs=(revocation.model_copy(update={"history": {"events": events[:1]}}),))

    with pytest.raises(BundleInvalid, match="--own-tools"):
        await run_in_world(saved(forged, tmp_path), tools)

    assert undone == []


async def test_a_missing_tool_is_named(tmp_path: Path) -> None:
    bundle, problem = calling("reserve_elsewhere"), r"unknown tool 'reserve_elsewhere': .* COUNTERMAND_TOOLS="

    with pytest.raises(ToolMissing, match=problem):
        await run_in_world(saved(bundle, tmp_path), SHARED)
    with pytest.raises(ToolMissing, match=problem):
        await check(bundle, SHARED)


async def command(*arguments: str) -> tuple[int, str, str]:
    with TemporaryDirectory() as folder:
        ran = await Commands(Path(folder) / "state").run("replay", *arguments)
    return ran.code or 0, ran.out, ran.err
