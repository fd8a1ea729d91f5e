"""Sagas with an audit log, on real servers."""

import dataclasses
from collections.abc import AsyncGenerator, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import override

import pytest
from temporalio import activity
from temporalio.client import Client
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor

from countermand import Policy, SagaState
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.runtime.worker import build_worker
from countermand.saga.audit.database import read_log
from countermand.saga.audit.keys import KEYRING_FILE, create_development_key, read_keyring
from countermand.saga.audit.log import HEADS_FILE, LOG_FILE, SALTS_FILE
from countermand.saga.audit.verify import reconcile, verify
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.default_timeouts import APPEND
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.recovery.reconcile import Discrepancy, DiscrepancyKind, ReconciliationReport, repair
from countermand.saga.recovery.saga_reader import final_states
from countermand.saga.recovery.send import decide
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.audit.audited_sagas import audited_sagas, entries_of, in_the_log
from tests.support.keys import call_key, parsed
from tests.support.models.chat_orders import BYE, QUOTE, calls
from tests.support.models.desks import PARTIAL_ORDERS, order_desk
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv, Talk
from tests.support.sagas.histories import check_workflows
from tests.support.sagas.planned_orders import ORDER_PLAN, ROUTE
from tests.support.sagas.segments import rolled_back, segment_ended

ORDER_TEXT = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers, tok_visa"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    create_development_key(tmp_path)
    return tmp_path


@pytest.fixture
async def audited(temporal_local: Client, world: WorldUnderTest, folder: Path) -> AsyncGenerator[DemoEnv]:
    async with audited_sagas(temporal_local, world, folder) as env:
        yield env


def assert_verified(folder: Path) -> None:
    with read_log(folder / LOG_FILE) as reader:
        checked = verify(reader, read_keyring(folder / KEYRING_FILE), [])
    assert checked.ok, checked


async def test_every_decision_and_effect_of_an_agents_order_is_in_the_log_without_its_secrets(
    audited: DemoEnv, folder: Path
) -> None:
    result = await (await audited.start_turn(ORDER_TEXT)).result()

    entries = await in_the_log(folder, result.saga.id, SagaState.COMMITTED)

    steps = [entry.tool for entry in entries if entry.kind == "step"]
    assert steps == [step.tool for step in result.saga.steps]
    verdicts = [entry for entry in entries if entry.kind == "verdict"]
    assert [entry.tool for entry in verdicts] == steps
    assert len([entry for entry in entries if entry.kind == "outcome"]) == len(steps)
    assert all(entry.actor == "agent:order" for entry in entries if entry.kind == "decision")
    assert_verified(folder)
    for file in (LOG_FILE, HEADS_FILE):
        content = (folder / file).read_bytes()
        assert b"ada@example.com" not in content
        assert b"tok_visa" not in content


async def test_a_refused_call_is_in_the_log_with_its_rule(
    audited: DemoEnv, folder: Path, script: Callable[..., str]
) -> None:
    model = script(QUOTE, calls(("wire_ada_at_example_com", {})), calls(("reserve_stock", {"quote_id": [1]})), BYE)
    result = await (await audited.start_turn(ORDER_TEXT, model=model)).result()

    entries = await in_the_log(folder, result.saga.id, result.saga.state)

    refused = [entry for entry in entries if entry.kind == "verdict" and entry.verdict == "refused"]
    assert [(entry.tool, entry.rule) for entry in refused] == [("reserve_stock", "schema")]
    assert_verified(folder)


@pytest.mark.parametrize("granted", [True, False])
async def test_an_approval_is_in_the_log_with_the_person_who_decided(
    audited: DemoEnv, folder: Path, granted: bool
) -> None:
    desk = order_desk(Policy(approvals={"authorize_payment": "always"}))
    turn = await audited.start_turn(ORDER_TEXT, graph=desk)
    (request,) = await wait_for_approvals(turn)
    await decide_approval(audited.client, request.id, granted=granted, by="grace")
    report = (await turn.result()).saga

    entries = await in_the_log(folder, report.id, report.state)

    approvals = [(entry.actor, entry.granted) for entry in entries if entry.kind == "approval"]
    assert approvals == [("operator:grace", granted)]
    assert_verified(folder)


@pytest.mark.smoke
async def test_a_rollback_is_in_the_log_in_order(audited: DemoEnv, folder: Path) -> None:
    await audited.world.fault("dns.register", "http_503", retry_after_s=3600)
    report = await audited.run_plan(*ORDER_PLAN)

    entries = await in_the_log(folder, report.id, SagaState.COMPENSATED)

    undone = [entry.step_no for entry in entries if entry.kind == "undo"]
    assert undone == sorted(undone, reverse=True)
    assert len(undone) == len([step for step in report.steps if step.undo_no])
    assert_verified(folder)


async def test_a_terminated_saga_is_in_the_log_through_its_recovery(audited: DemoEnv, folder: Path) -> None:
    fault = await audited.world.fault("dns.register", "hang", effect="after")
    handle = await audited.start_plan(*ORDER_PLAN)
    await until(lambda: audited.world.fired(fault))
    await handle.terminate("a mistake")
    await audited.world.clear_faults()

    await recover(audited.client, handle.id, audited.options)
    await rolled_back(audited.client, handle.id)

    entries = await in_the_log(folder, handle.id, SagaState.COMPENSATED)
    assert entries[0].kind == "recovery"
    assert_verified(folder)


async def test_an_operators_decision_and_a_revocation_are_in_the_log_with_the_operator(
    audited: DemoEnv, folder: Path
) -> None:
    await audited.world.fault("payments.capture", "decline")
    await audited.world.fault("dns.unregister", "decline")
    left = await audited.run_plan(*ORDER_PLAN)
    await audited.world.clear_faults()
    await decide(audited.client, left.id, ResidualDecision(step_no=ROUTE, choice=ResidualAction.RETRY, by="grace"))
    await segment_ended(audited.client, left.id)
    placed = await audited.run_plan(*ORDER_PLAN)
    await in_the_log(folder, placed.id, SagaState.COMMITTED)

    await revoke(audited.client, placed.id, by="1", actor="operator:grace", reason="fraud")

    resolved = await in_the_log(folder, left.id, SagaState.COMPENSATED)
    revoked = await in_the_log(folder, placed.id, SagaState.PARTLY_COMPENSATED)
    assert [entry.actor for entry in resolved if entry.kind == "residual" and entry.decision == "retry"] == [
        "operator:grace"
    ]
    assert [entry.actor for entry in revoked if entry.kind == "revoke"] == ["operator:grace"]
    assert_verified(folder)


async def test_findings_of_reconcile_that_an_operator_decides_are_in_the_log(audited: DemoEnv, folder: Path) -> None:
    placed = await audited.run_plan(*ORDER_PLAN)
    cluster = (await audited.world.state()).cloud.clusters[0]
    stray = call_key(placed.id, 77, parsed(placed.steps[0].key).execution)
    await audited.world.call("cloud.create_load_balancer", stray, cluster_id=cluster.id)
    orphan = Discrepancy(
        kind=DiscrepancyKind.ORPHAN,
        tool="create_load_balancer",
        key=stray,
        saga_id=placed.id,
        step_no=77,
        id=None,
        amount=None,
        currency=None,
        args={"cluster_id": cluster.id},
        detail="no such step",
    )
    found = ReconciliationReport(began=datetime.now(UTC), effects=1, sagas=1, findings=(orphan,))

    await repair(audited.client, found, task_queue=audited.task_queue, options=audited.options)
    await decide(audited.client, placed.id, ResidualDecision(step_no=77, choice=ResidualAction.RETRY, by="grace"))
    await segment_ended(audited.client, placed.id)

    async def logged() -> bool:
        decisions = [entry for entry in entries_of(folder, placed.id) if entry.kind == "residual"]
        return [(entry.actor, entry.decision) for entry in decisions] == [
            ("executor", "left"),
            ("operator:grace", "retry"),
        ]

    await until(logged)
    assert_verified(folder)


async def test_an_unavailable_log_delays_no_saga_and_loses_no_entry(audited: DemoEnv, folder: Path) -> None:
    whole, away = folder / LOG_FILE, folder / "away"
    (folder / SALTS_FILE).rename(away)
    (folder / SALTS_FILE).mkdir()

    report = await audited.run_plan(*ORDER_PLAN[:2])
    (folder / SALTS_FILE).rmdir()
    away.rename(folder / SALTS_FILE)

    assert report.state is SagaState.COMMITTED
    assert whole.exists()
    await in_the_log(folder, report.id, SagaState.COMMITTED)
    assert_verified(folder)


async def test_a_saga_that_is_in_temporal_but_not_in_the_log_is_reported(
    audited: DemoEnv, saga_env: DemoEnv, folder: Path
) -> None:
    known = await audited.run_plan(*ORDER_PLAN[:2])
    await in_the_log(folder, known.id, SagaState.COMMITTED)
    missing = await saga_env.run_plan(*ORDER_PLAN[:2])

    async def listed() -> bool:
        return {known.id, missing.id} <= {saga_id for saga_id, _ in await final_states(audited.client)}

    await until(listed)
    states = [one for one in await final_states(audited.client) if one[0] in {known.id, missing.id}]
    with read_log(folder / LOG_FILE) as reader:
        findings = reconcile(verify(reader, read_keyring(folder / KEYRING_FILE), []).closed, states)

    assert [missing.id in str(finding) for finding in findings] == [True]


async def test_a_chat_is_audited_without_asking_for_it_and_replays_without_a_log(
    audited: DemoEnv, folder: Path
) -> None:
    chat = ChatClient(
        client=audited.client,
        task_queue=audited.task_queue,
        session=audited.new_id(),
        model="stub:cashier",
        graph=audited.serve(PARTIAL_ORDERS),
    )
    result = await Talk(chat).say(ORDER_TEXT, confirmed=True)

    entries = await in_the_log(folder, result.saga.id, SagaState.COMMITTED)

    assert "capture_payment" in [entry.tool for entry in entries if entry.kind == "step"]
    await check_workflows(audited.client, [result.saga.id])


async def test_a_turn_without_a_saga_is_audited(audited: DemoEnv, folder: Path) -> None:
    chat = audited.chat().chat
    result = await chat.result(await chat.say(SendMessageRequest(text="hello", by="ada")))

    entries = entries_of(folder, result.saga.id)

    assert [(entry.kind, entry.actor) for entry in entries] == [
        ("message", "customer:ada"),
        ("decision", "agent:order"),
    ]
    assert result.usage["stub"].requests == 1


class _TerminatesBeforeAppend(ActivityInboundInterceptor):
    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        info = activity.info()
        if (info.activity_type, info.workflow_type) == (APPEND, "PlannedSaga"):
            return await activity.client().get_workflow_handle(info.workflow_id or "").terminate()
        return await super().execute_activity(input)


class _Operator(Interceptor):
    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _TerminatesBeforeAppend(next)


async def test_a_saga_that_is_terminated_between_its_commit_and_its_append_is_logged(
    audited: DemoEnv, folder: Path
) -> None:
    env = dataclasses.replace(audited, task_queue=f"{audited.task_queue}-terminating")
    async with build_worker(env.client, task_queue=env.task_queue, interceptors=[_Operator()]):
        saga = await env.start_plan(*ORDER_PLAN[:2])

        async def logged() -> bool:
            await sweep(env.client, SweepInput(saga_id=saga.id))
            return any(entry.kind == "close" for entry in entries_of(folder, saga.id))

        await until(logged)
