"""A saga over several messages is approved, stopped and erased through the ids of its turns."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx2
import pytest

from countermand import Policy, SagaState, TenantScope
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.cache.connection import RedisConnection
from countermand.cache.sql_checkpointer import SqlCheckpointer
from countermand.runtime.erasure import ErasureRefused, forget
from countermand.saga.audit.log import SALTS_FILE, SaltStore
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.policy.approvals import pending_approvals
from countermand.testing.servers import until
from countermand.tools import JsonObject
from tests.support.models.travel import GRAPH
from tests.support.providers.slow_bank import SLOW_BANK
from tests.support.sagas.env import SagaEnv
from tests.support.servers.redis_servers import PATIENT, RedisServer
from tests.support.servers.web_servers import serve
from tests.support.servers.web_shop import Shop

SERVED = SLOW_BANK


async def test_an_open_order_is_approved_and_stopped(
    shop: Shop, saga_env: SagaEnv, page_valkey: RedisServer, tmp_path: Path
) -> None:
    client, site = saga_env.client, shop.served.site
    served = saga_env.serve(GRAPH).model_copy(update={"policy": Policy(approvals={"book_item": "always"})})
    template = replace(site.template, client=client, task_queue=saga_env.task_queue, graph=served)
    async with (
        serve(replace(site, template=template)) as url,
        httpx2.AsyncClient(base_url=url, timeout=60, headers=shop.http.headers) as http,
        RedisConnection(page_valkey.url, PATIENT) as redis,
    ):
        desk, turn = replace(shop, http=http), ""
        for item in "flight", "hotel":
            turn = await desk.say("trip", f"book_item:{item}", wait=False)

            async def requests() -> list[ApprovalRequest]:
                return (await pending_approvals(client, owner=TenantScope(tenant=shop.tenant))).requests

            await until(requests)
            (request,) = await requests()
            grant: JsonObject = {"status": "resolved", "payload": {"approved": True}}
            run: JsonObject = {"threadId": "trip", "runId": item, "messages": []}
            run["resume"] = [{**grant, "interruptId": f"{request.id}@{request.digest}"}]
            assert f"{turn}:saga" in (await desk.post("/agui", run, "operator-own")).text
        with (
            closing(SaltStore(tmp_path / SALTS_FILE)) as salts,
            closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)) as threads,
            pytest.raises(ErasureRefused),
        ):
            await forget(client, redis, salts, threads, user="ada", tenant=shop.tenant)

        assert (await desk.post("/api/stop", {"saga": turn})).is_success

    ended = await client.get_workflow_handle_for(GraphTurn.run, turn.replace("/t2", "/t1")).result()
    assert (ended.saga.state, len(ended.saga.steps)) == (SagaState.COMPENSATED, 2)
