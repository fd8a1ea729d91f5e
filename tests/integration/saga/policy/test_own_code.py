"""The policy in plans and in hand-written workflows: waivers, principals, and what a refusal ends as."""

import pytest
from temporalio.client import WorkflowHandle

from countermand import Limit, Limits, Policy, SagaReport, SagaState
from countermand.saga import CauseKind, SagaOptions
from countermand.saga.policy.approvals import pending_approvals
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing.servers import until
from countermand.tools import JsonObject
from tests.support.audit.audited_sagas import in_the_log
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.providers.bank import DECLINED, UNANSWERED, booked, principals
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.entry_points import EntryPoints, Groups, Job, OwnWorkflow
from tests.support.sagas.segments import rolled_back


def in_turn(account: str, *tools: str, amount: int = 100) -> Groups:
    return [[(tool, {"account": account, "amount": amount})] for tool in tools]


async def start(entry_points: EntryPoints, saga_id: str, plan: Plan) -> WorkflowHandle[PlannedSaga, SagaReport]:
    return await entry_points.client.start_workflow(PlannedSaga.run, plan, id=saga_id, task_queue=entry_points.queue)


@pytest.mark.parametrize("entry_point", ["plan", "transaction"])
async def test_a_waiver_is_in_the_audit_log(entry_points: EntryPoints, account: str, entry_point: str) -> None:
    await getattr(entry_points, entry_point)(
        Job(id=account, groups=in_turn(account, "debit", "wire"), waiver="payroll")
    )

    entries = await in_the_log(entry_points.settings.state_folder, account)
    assert [(entry.step_no, entry.actor) for entry in entries if entry.kind == "approval" and entry.reason] == [
        (2, "waiver")
    ]
    assert len(booked[account]) == 2


async def test_an_approval_that_the_policy_lifts_is_in_the_audit_log(entry_points: EntryPoints, account: str) -> None:
    await entry_points.plan(
        Job(id=account, groups=in_turn(account, "wire"), policy=Policy(approvals={"wire": "never"}))
    )

    entries = await in_the_log(entry_points.settings.state_folder, account)
    assert [entry.rule for entry in entries if entry.kind == "verdict"] == ["approval.lifted"]


async def test_a_plan_that_is_refused_after_its_pivot_does_not_commit(entry_points: EntryPoints, account: str) -> None:
    once = Policy(limits=Limits(tools={"wire": Limit(count=1)}))
    job = Job(id=account, groups=in_turn(account, "wire", "wire"), policy=once, waiver="payroll")

    report = await (await start(entry_points, account, job.plan())).result()

    assert (report.state, len(booked[account])) == (SagaState.NEEDS_ATTENTION, 1)


async def test_a_rule_for_a_misspelled_tool_stops_the_saga(entry_points: EntryPoints, account: str) -> None:
    job = Job(id=account, groups=in_turn(account, "debit"), policy=Policy(approvals={"debitt": "always"}))

    report = await (await start(entry_points, account, job.plan())).result()

    assert report.cause is not None
    assert (report.cause.kind, booked[account]) == (CauseKind.INVALID, {})


async def test_a_plan_keeps_its_numbers_under_a_daily_limit(entry_points: EntryPoints, account: str) -> None:
    job = Job(
        id=account, groups=in_turn(account, "debit", "get_voucher"), policy=Policy(limits=Limits(day=Limit(count=2)))
    )
    redeem = PlannedStep(tool="debit", args={"account": account}, results={"voucher": (2, "code")})
    plan = job.plan().model_copy(update={"steps": (*job.plan().steps, redeem)})

    report = await (await start(entry_points, account, plan)).result()

    assert (report.state, len(booked[account])) == (SagaState.COMMITTED, 2)


async def test_a_delivery_waits_for_its_parallel_payment(entry_points: EntryPoints, account: str) -> None:
    declined: JsonObject = {"account": account, "amount": DECLINED}

    await entry_points.transaction(Job(id=account, groups=[[("buy", declined), ("deliver", {"account": account})]]))

    assert booked[account] == {}


async def test_a_workflow_keeps_its_own_handlers_and_its_request_is_in_the_inbox(
    entry_points: EntryPoints, account: str
) -> None:
    job, client = Job(id=account, groups=in_turn(account, "wire")), entry_points.client
    handle = await client.start_workflow(OwnWorkflow.run, job, id=account, task_queue=entry_points.queue)
    (request,) = await wait_for_approvals(handle)

    async def listed() -> bool:
        return request in (await pending_approvals(client)).requests

    await until(listed)
    assert (await handle.query("status"), await handle.execute_update("approve")) == ("own status", "own approval")
    assert booked[account] == {}
    await entry_points.grant(request.id)
    assert (await handle.result()).state is SagaState.COMMITTED


async def test_a_call_its_probe_and_its_revocation_get_the_principal(entry_points: EntryPoints, account: str) -> None:
    job = Job(id=account, groups=in_turn(account, "debit", amount=UNANSWERED))
    await entry_points.chat(job)

    saga_id = await entry_points.saga_id
    await revoke(
        entry_points.client, saga_id, by="grace", actor="operator:grace", reason="mistake", scope=job.principal
    )

    assert principals[account] == {(role, job.principal) for role in ("call", "probe", "undo")}
    assert booked[account] == {}


async def test_the_undo_of_a_recovery_gets_the_principal(entry_points: EntryPoints, account: str) -> None:
    job = Job(id=account, groups=in_turn(account, "debit", "wire"))
    handle = await start(entry_points, account, job.plan())
    await wait_for_approvals(handle)

    await handle.terminate()
    await recover(entry_points.client, account, SagaOptions())
    await rolled_back(entry_points.client, account)

    assert principals[account] == {(role, job.principal) for role in ("call", "probe", "undo")}
    assert booked[account] == {}
