"""A customer answers their graph's questions, and sees the outcome of their order."""

import json
import uuid
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any

import httpx2
import pytest

from countermand import Countermand, Policy, TenantScope
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.policy.approvals import pending_approvals
from countermand.testing.servers import until
from tests.support.own_graphs import Desk, simulated_settings
from tests.support.servers.callers import bearer
from tests.support.servers.web_shop import Shop


@dataclass(frozen=True)
class Agency:
    """A page with ``--users-answer``, for a graph that stops before its tools, and whose policy has an approval."""

    page: Shop
    sagas: Countermand
    desk: Desk

    async def waiting(self, rule: str) -> ApprovalRequest:
        async def requests() -> list[ApprovalRequest]:
            found = await pending_approvals(await self.sagas.client(), owner=TenantScope(tenant=self.page.tenant))
            return [request for request in found.requests if rule in request.rule]

        await until(requests)
        return (await requests())[0]

    async def grant(self, path: str, request: ApprovalRequest, caller: str) -> int:
        body = {"id": request.id, "digest": request.digest, "granted": True}
        return (await self.page.post(path, {**body}, caller)).status_code


async def ended_turns(events: httpx2.Response) -> AsyncGenerator[dict[str, Any]]:
    """Yield the first turn each time that it is sent to the page, once it has ended."""
    async for line in events.aiter_lines():
        if line.startswith("data: "):
            event = json.loads(line.removeprefix("data: "))
            if event["key"] == "turn/1" and not event["value"]["running"]:
                yield event["value"]


@pytest.fixture
async def agency(shop: Shop, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Agency]:
    desk = Desk()
    settings = simulated_settings(tmp_path_factory.mktemp("agency"))
    async with Countermand(desk.book, name=uuid.uuid4().hex, settings=settings) as sagas:
        agent = desk.agent("book:flight", interrupt_before=["tools"])
        served = sagas.serve(sagas.wrap(agent, policy=Policy(approvals={"book": "always"})), name="travel")
        async with shop.serving(sagas, served, users_answer=True) as page:
            yield Agency(page, sagas, desk)


async def test_a_customer_answers_their_own_graph_but_not_its_policy_and_sees_a_later_revocation(
    agency: Agency,
) -> None:
    saga = await agency.page.say("trip", "go", wait=False)

    question = await agency.waiting("interrupt")
    assert await agency.grant("/api/answers", question, "customer-other") == 404
    assert await agency.grant("/api/answers", question, "customer-own") == 200
    approval = await agency.waiting("always")
    assert await agency.grant("/api/answers", approval, "customer-own") == 403
    assert await agency.grant("/api/approvals", approval, "operator-own") == 200

    topic = {"topic": f"session:{saga.partition('/')[0]}"}
    async with agency.page.http.stream("GET", "/api/live", params=topic, headers=bearer("customer-own")) as events:
        turns = ended_turns(events)
        assert ((await anext(turns))["state"], agency.desk.booked) == ("committed", ["flight"])

        await agency.sagas.arevoke(saga, by="grace", reason="a fraud", scope=TenantScope(tenant=agency.page.tenant))
        revoked = await anext(turn async for turn in turns if turn["state"] == "compensated")

    assert agency.desk.booked == []
    assert "fraud" not in json.dumps(revoked)
