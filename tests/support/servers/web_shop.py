"""A tenant's server, and requests to it by all callers."""

import json
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import httpx2
import pytest
from pydantic import JsonValue

from countermand import Countermand, Policy
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import AcceptedTurn
from tests.support.servers.callers import EVERYONE, access_for, bearer
from tests.support.servers.web_servers import Served, serve, with_policy


@dataclass(frozen=True)
class Shop:
    """A server for a new tenant, whose payments need an approval."""

    served: Served
    http: httpx2.AsyncClient
    tenant: str

    async def post(self, path: str, body: JsonValue, caller: str = "customer-own", *, key: str = "") -> httpx2.Response:
        keyed = {"idempotency-key": key} if key else {}
        return await self.http.post(path, json=body, headers={**bearer(caller), **keyed})

    @asynccontextmanager
    async def serving(
        self, sagas: Countermand, graph: ServedGraph, *, users_answer: bool = False
    ) -> AsyncGenerator[Shop]:
        """Another server for the same users, with an application's own graph."""
        site = self.served.site
        chat = replace(site.template, client=await sagas.client(), task_queue=sagas.task_queue, graph=graph, model="")
        async with (
            serve(replace(site, template=chat, users_answer=users_answer)) as url,
            httpx2.AsyncClient(base_url=url, timeout=60) as http,
        ):
            yield replace(self, http=http)

    async def say(self, session: str, text: str, caller: str = "customer-own", *, wait: bool = True) -> str:
        """Returns the turn's saga."""
        answer = await self.post("/api/say", {"session": session, "text": text}, caller, key=f"t{len(text)}")
        return await self.turn_of(answer, wait=wait)

    async def turn_of(self, answer: httpx2.Response, *, wait: bool = True) -> str:
        assert answer.is_success, answer.text
        ticket = AcceptedTurn.model_validate(answer.json())
        if wait:
            await replace(self.served.site.template, session=ticket.saga_id.partition("/")[0]).result(ticket)
        return ticket.saga_id

    async def admitted(self, address: str, body: JsonValue) -> set[str]:
        """The callers whom a route lets through. The others learn nothing."""
        method, _, path = address.partition(" ")
        assert (await self.http.request(method, path, json=body)).status_code == 401, address
        admitted: set[str] = set()
        for caller in sorted(EVERYONE):
            async with self.http.stream(method, path, json=body, headers=bearer(caller)) as answer:
                assert answer.status_code in {200, 403, 404, 409}, (address, caller, await answer.aread())
                if answer.status_code in {200, 409}:
                    admitted.add(caller)
        return admitted

    async def sees(self, caller: str, topic: str, text: str) -> bool:
        return await sees(self.http, caller, topic, text)


async def sees(http: httpx2.AsyncClient, caller: str, topic: str, text: str) -> bool:
    async with http.stream("GET", "/api/live", params={"topic": topic}, headers=bearer(caller)) as answer:
        if answer.status_code in {403, 404} or not text:
            return answer.is_success
        async for line in answer.aiter_lines():
            if line.startswith("data: "):
                event = json.loads(line.removeprefix("data: "))
                assert not (event["key"] == "problem" and event["value"]), event
                if event["key"] == topic.partition(":")[0]:
                    return text in json.dumps(event["value"])
    raise AssertionError(f"{topic} has no events")


@pytest.fixture
async def shop(served: Served) -> AsyncGenerator[Shop]:
    tenant = f"acme-{uuid.uuid4().hex[:8]}"
    async with (
        with_policy(served, Policy(approvals={"authorize_payment": "always"}), access_for(tenant)) as strict,
        httpx2.AsyncClient(base_url=strict.url, timeout=120) as http,
    ):
        yield Shop(strict, http, tenant)
