"""Each rule gives the same verdict, the same audit entries and the same effects at every entry point."""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from countermand import Limit, Limits, Money, Policy
from countermand.saga.policy.approvals import NotApprovable
from countermand.tools import JsonObject
from tests.support.audit.audited_sagas import in_the_log
from tests.support.providers.bank import booked
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.entry_points import EntryPoints, Groups, Job

DEBIT: tuple[str, JsonObject] = ("debit", {"amount": 100})
WIRE: tuple[str, JsonObject] = ("wire", {"amount": 9_000_000})
REDEEM: tuple[str, JsonObject] = ("debit", {"amount": 100, "voucher": "v1"})
READS: Groups = [[("get_voucher", {})], [("read_letter", {})]]
AT_ONCE = timedelta(milliseconds=1)


@dataclass(frozen=True)
class Case:
    """Calls under a policy; the rule that asks a person, the one that refuses, and how many calls have an effect."""

    groups: Groups
    policy: Policy = field(default_factory=Policy)
    asks: str | None = None
    refuses: str | None = None
    effects: int = 0


CASES = {
    "schema": Case([[("debit", {"amount": "much"})]], refuses="schema"),
    "allowlist": Case([[DEBIT]], Policy(tools=("run_plan_script",)), refuses="allowlist"),
    "ownership": Case([[REDEEM], [("get_voucher", {})], [REDEEM]], refuses="ownership", effects=1),
    "count of 16": Case(
        [[DEBIT] * 16], Policy(limits=Limits(tools={"debit": Limit(count=1)})), refuses="limit.tool", effects=1
    ),
    "money of 16": Case(
        [[DEBIT] * 16],
        Policy(limits=Limits(saga=Limit(money=Money(amount=250, currency="eur")))),
        refuses="limit.saga",
        effects=2,
    ),
    "day": Case([[DEBIT] * 2], Policy(limits=Limits(day=Limit(count=1))), refuses="limit.day", effects=1),
    "taint": Case([[("read_letter", {})], [DEBIT]], Policy(approval_within=AT_ONCE), asks="taint", refuses="taint"),
    "trusted value": Case([*READS, [("redeem", {"amount": 1, "voucher": "v1"})]], effects=1),
    "untrusted value": Case(
        [*READS, [("redeem", {"amount": 1, "voucher": "v2"})]],
        Policy(approval_within=AT_ONCE),
        asks="taint",
        refuses="taint",
    ),
    "owner": Case(
        [[("cash_in", {"amount": 1, "voucher": "grace"})], [("cash_in", {"amount": 1, "voucher": "ada"})]],
        refuses="ownership",
        effects=1,
    ),
    "above": Case(
        [[DEBIT]],
        Policy(approvals={"debit": "above 99"}, approval_within=AT_ONCE),
        asks="approval.above",
        refuses="approval.above",
    ),
    "four eyes": Case([[WIRE]], Policy(four_eyes=True), asks="approval.always", effects=1),
}


# A driven saga has no schemas: the graph's process checks them before it sends a call.
MATRIX = [
    pytest.param(case, entry_point, id=f"{name}-{entry_point}")
    for name, case in CASES.items()
    for entry_point in EntryPoints.NAMES
    if (name, entry_point) != ("schema", "driven")
]


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(("case", "entry_point"), MATRIX)
async def test_a_rule_holds_at_an_entry_point(
    entry_points: EntryPoints, account: str, entry_point: str, case: Case
) -> None:
    groups: Groups = [[(tool, {"account": account, **args}) for tool, args in group] for group in case.groups]
    job = Job(id=account, groups=groups, policy=case.policy)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(getattr(entry_points, entry_point)(job))
        saga_id = await entry_points.saga_id
        if case.policy.four_eyes:
            (request,) = await wait_for_approvals(entry_points.client.get_workflow_handle(saga_id))
            with pytest.raises(NotApprovable, match="another person must approve"):
                await entry_points.grant(request.id, by="ada")
            assert booked[account] == {}
            await entry_points.grant(request.id, by="grace")

    entries = await in_the_log(entry_points.settings.state_folder, saga_id)
    verdicts = [entry for entry in entries if entry.kind == "verdict"]
    assert {entry.rule for entry in verdicts if entry.verdict == "needs_approval"} == {case.asks} - {None}
    assert {entry.rule for entry in verdicts if entry.verdict == "refused"} == {case.refuses} - {None}
    assert all(entry.principal == job.principal for entry in verdicts)
    answer = ("guard", False) if case.refuses else ("operator:grace", True)
    assert {(entry.actor, entry.granted) for entry in entries if entry.kind == "approval"} == (
        {answer} if case.asks else set()
    )
    # A plan is all or nothing; the others continue after a refusal.
    assert len(booked[account]) == (0 if entry_point == "plan" and case.refuses else case.effects)
