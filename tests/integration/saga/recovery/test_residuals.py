import asyncio
import base64
import uuid
from contextlib import suppress
from functools import partial

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from temporalio.client import Client

from countermand import Countermand, SagaReport, SagaRolledBack, SagaState, compensable
from countermand.runtime.worker import build_worker
from countermand.saga.audit.keys import LocalSigner
from countermand.saga.history.load import load
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.search import SagaQuery
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.send import NoSuchResidual, ResidualsUnresponsive, decide
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.declarations import RAISES
from tests.support.plans import Plan, PlannedSaga
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import AUTHORIZE, ORDER_PLAN, ROUTE, active_kinds
from tests.support.sagas.segments import newest_segment, rolled_back, segment_ended

WAITING = (2, 4, 5, 6)
"""The steps whose undos wait for that of the route."""


async def failed_undo_of_route(env: DemoEnv) -> SagaReport:
    """An order that fails at its capture while the DNS route can't be undone."""
    await env.world.fault("payments.capture", "decline")
    await env.world.fault("dns.unregister", "decline")
    return await env.run_plan(*ORDER_PLAN)


def decision(choice: ResidualAction, reason: str = "") -> ResidualDecision:
    return ResidualDecision(step_no=ROUTE, choice=choice, by="grace", reason=reason)


async def is_listed(env: DemoEnv, saga_id: str, state: SagaState) -> bool:
    """Whether the list of sagas in a state has this one."""
    return saga_id in {line.id for line in await search_sagas(env.client, None, SagaQuery(state=state, limit=100))}


async def test_only_the_card_hold_is_released_behind_a_refused_undo(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)

    assert report.state is SagaState.NEEDS_ATTENTION
    assert [residual.step_no for residual in report.residuals] == [*WAITING, ROUTE]
    assert await active_kinds(saga_env) == ["cluster", "load_balancer", "load_balancer", "reservation", "route"]
    assert {step.no: step.compensation for step in report.steps}[ROUTE] is CompensationStatus.FAILED


@pytest.mark.smoke
async def test_a_retry_resolves_the_residual_once_the_provider_is_back(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)
    still_down = await decide(saga_env.client, report.id, decision(ResidualAction.RETRY))
    await until(lambda: is_listed(saga_env, report.id, SagaState.NEEDS_ATTENTION))
    await saga_env.world.clear_faults()

    retried = await decide(saga_env.client, report.id, decision(ResidualAction.RETRY))

    assert (still_down.settled, retried.settled) == (False, True)
    assert await saga_env.world.active_effects() == []
    detail = await read_saga(saga_env.client, report.id)
    assert detail.state is SagaState.COMPENSATED
    assert detail.residuals == ()
    undo_order = sorted((step.undo_no, step.no) for step in detail.steps if step.undo_no)
    assert undo_order == list(enumerate([ROUTE, AUTHORIZE, *reversed(WAITING)], 1)), "the retried undo keeps its place"
    assert detail.choices == {}


async def test_a_repeated_decision_is_carried_out_once(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)
    await saga_env.world.clear_faults()

    first, second = await asyncio.gather(
        *(decide(saga_env.client, report.id, decision(ResidualAction.RETRY)) for _ in range(2))
    )
    third = await decide(saga_env.client, report.id, decision(ResidualAction.RETRY))

    assert first == second == third
    assert (await saga_env.world.operations()).count("dns.unregister") == 1


async def test_giving_up_needs_a_reason_and_the_steps_that_wait_for_it_still_need_attention(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)
    with pytest.raises(NoSuchResidual, match="--reason"):
        await decide(saga_env.client, report.id, decision(ResidualAction.GIVE_UP))

    given_up = await decide(saga_env.client, report.id, decision(ResidualAction.GIVE_UP, "the zone was sold"))

    assert given_up.settled
    detail = await read_saga(saga_env.client, report.id)
    assert detail.state is SagaState.NEEDS_ATTENTION
    assert [residual.step_no for residual in detail.residuals] == [*WAITING, ROUTE]


async def failed_undo_of_route_and_hold(env: DemoEnv) -> SagaReport:
    """As ``failed_undo_of_route``, but the hold on the card can't be undone either."""
    await env.world.fault("payments.void", "decline")
    return await failed_undo_of_route(env)


async def test_terminated_residuals_are_resumed_with_their_decisions(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route_and_hold(saga_env)
    await decide(saga_env.client, report.id, decision(ResidualAction.GIVE_UP, "the zone was sold"))
    held = await newest_segment(saga_env.client, report.id)
    await held.terminate("to clean up")

    async def swept() -> bool:
        return report.id in (await sweep(saga_env.client, SweepInput(saga_id=report.id))).recovered

    await until(swept)
    assert not await recover(saga_env.client, report.id)

    await saga_env.world.clear_faults()
    hold = ResidualDecision(step_no=AUTHORIZE, choice=ResidualAction.RETRY, by="grace")
    assert (await decide(saga_env.client, report.id, hold)).settled
    for no in reversed(WAITING):
        await decide(saga_env.client, report.id, hold.model_copy(update={"step_no": no}))
    await segment_ended(saga_env.client, report.id)
    ledger = await load(saga_env.client, report.id)
    assert ledger is not None
    assert [one.decision.step_no for one in ledger.saga.decisions] == [ROUTE, AUTHORIZE, *reversed(WAITING)]
    assert await active_kinds(saga_env) == ["route"]


async def test_a_step_that_was_given_up_in_an_earlier_segment_is_not_called_undone(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)
    given_up = decision(ResidualAction.GIVE_UP, "the zone was sold")
    await decide(saga_env.client, report.id, given_up)
    await (await newest_segment(saga_env.client, report.id)).terminate("to clean up")
    await saga_env.world.clear_faults()

    answer = await decide(saga_env.client, report.id, decision(ResidualAction.RETRY))

    assert (answer.decision.choice, answer.detail) == (ResidualAction.GIVE_UP, "given up: it remains in effect")
    assert "route" in await active_kinds(saga_env)


async def test_a_step_that_was_accepted_and_then_revoked_is_called_undone(sagas: Countermand) -> None:
    booked: list[str] = []
    is_undoable = False

    @compensable(undo=lambda _: booked.clear(), undoable=lambda _: is_undoable, **RAISES)
    def book(what: str) -> dict[str, str]:
        """Book something."""
        booked.append(what)
        return {"booked": what}

    async with Countermand(book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        with suppress(SagaRolledBack):
            async with own.transaction() as saga:
                await asyncio.to_thread(book, "room")
                raise LookupError
        client = await own.client()
        accept = ResidualDecision(step_no=1, choice=ResidualAction.ACCEPT, by="grace", reason="it is in use")
        accepted = await decide(client, saga.id, accept)
        await segment_ended(client, saga.id)
        assert await decide(client, saga.id, accept) == accepted
        is_undoable = True
        await own.arevoke(saga.id, by="grace", reason="a mistake")

        assert ((await decide(client, saga.id, accept)).detail, booked) == ("it was already undone", [])


@pytest.mark.nightly
async def test_terminated_residuals_can_be_decided(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)
    await (await newest_segment(saga_env.client, report.id)).terminate("to clean up")
    await saga_env.world.clear_faults()

    assert (await decide(saga_env.client, report.id, decision(ResidualAction.RETRY))).settled
    assert await saga_env.world.active_effects() == []


async def test_a_cancel_does_not_release_residuals(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)
    held = await newest_segment(saga_env.client, report.id)
    await held.cancel()
    await saga_env.world.clear_faults()

    assert (await decide(saga_env.client, report.id, decision(ResidualAction.RETRY))).settled
    assert (await held.result()).saga.state is SagaState.COMPENSATED
    assert await saga_env.world.active_effects() == []


async def test_without_a_worker_nothing_is_decided(temporal_local: Client, world: WorldUnderTest) -> None:
    env = DemoEnv(client=temporal_local, task_queue=f"test-{uuid.uuid4().hex[:12]}", world=world)
    async with providers_at(world.url), build_worker(env.client, task_queue=env.task_queue):
        report = await failed_undo_of_route(env)

    with pytest.raises(ResidualsUnresponsive, match=f"start the worker of task queue '{env.task_queue}'"):
        await decide(env.client, report.id, decision(ResidualAction.RETRY))


async def test_a_step_without_a_residual_can_not_be_decided(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)

    with pytest.raises(NoSuchResidual, match="step 1 has no residual"):
        await decide(saga_env.client, report.id, ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="grace"))
    with pytest.raises(NoSuchResidual, match="no residuals"):
        await decide(saga_env.client, "no-such-saga", decision(ResidualAction.RETRY))

    await decide(saga_env.client, report.id, decision(ResidualAction.GIVE_UP, "it may stay"))


async def test_an_operator_vouches_with_a_note_and_not_against_the_probe(saga_env: DemoEnv) -> None:
    report = await failed_undo_of_route(saga_env)
    by_hand = decision(ResidualAction.DONE_BY_HAND, "removed in the console")

    with pytest.raises(NoSuchResidual, match="requires a --reason"):
        await decide(saga_env.client, report.id, decision(ResidualAction.DONE_BY_HAND))
    assert "still finds the effect" in (await decide(saga_env.client, report.id, by_hand)).detail
    await saga_env.world.clear_faults()
    await saga_env.world.call("dns.unregister", "by-hand", original_key=report.steps[ROUTE - 1].key)
    assert (await decide(saga_env.client, report.id, by_hand)).settled

    route = (await read_saga(saga_env.client, report.id)).steps[ROUTE - 1]
    assert (route.vouched_by, route.verified) == ("grace", True)


@pytest.mark.parametrize("ending", ["failed", "revoked", "terminated"])
async def test_a_decision_of_another_user_of_the_machine_is_refused(saga_env: DemoEnv, ending: str) -> None:
    client, world = saga_env.client, saga_env.world
    alice, mallory = (LocalSigner(Ed25519PrivateKey.generate()) for _ in range(2))
    options = saga_env.options.model_copy(update={"approver": base64.b64encode(alice.public).decode()})
    plan, saga_id = Plan(steps=ORDER_PLAN, options=options), saga_env.new_id()
    await world.fault("dns.unregister", "decline")
    start = partial(client.start_workflow, PlannedSaga.run, plan, id=saga_id, task_queue=saga_env.task_queue)
    if ending == "failed":
        await world.fault("payments.capture", "decline")
        await (await start()).result()
    elif ending == "revoked":
        await (await start()).result()
        await revoke(client, saga_id, by="alice", actor="operator:alice", reason="changed my mind")
    else:
        hang = await world.fault("payments.capture", "hang")
        handle = await start()
        await until(lambda: world.fired(hang))
        await handle.terminate()
        await recover(client, saga_id)
        await rolled_back(client, saga_id)

    given = decision(ResidualAction.GIVE_UP, "it may stay")
    for signer in (None, mallory):
        with pytest.raises(NoSuchResidual, match="not signed by the user who started the servers"):
            await decide(client, saga_id, given, signer)

    assert (await decide(client, saga_id, given, alice)).settled
