"""Every route, topic and cache tool, for every role, with the user's own things, another user's and another tenant's.

The cases are checked against the servers' own tables: a route without a line here fails.
"""

import json
import uuid
from contextlib import AsyncExitStack

import httpx2
from pydantic import JsonValue
from starlette.routing import Route
from temporalio.client import Client

from countermand import Policy, Principal
from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.mcp_server import create_server
from countermand.cache.session_feed import SessionFeed
from countermand.cli.options.http_server import listen, serve_app, url_of
from countermand.saga.model.types import JsonObject
from countermand.servers.access.mcp import http_config
from countermand.servers.mcp_sessions import TOOL_RULES, TemporalSessionReader
from countermand.servers.web.app import PAGES, create_app
from countermand.servers.web.events import TOPICS
from countermand.testing.servers import until
from tests.support.contexts import settled_context
from tests.support.plans import Plan, PlannedSaga, PlannedStep, execute_plan
from tests.support.sagas.planned_orders import ORDER_PLAN
from tests.support.servers.callers import EVERYONE, access_for, bearer, callers
from tests.support.servers.redis_servers import PATIENT, RedisServer
from tests.support.servers.web_servers import Served, with_policy
from tests.support.servers.web_shop import Shop

OWNER = callers("customer operator", "own")
STAFF = callers("viewer approver operator")
OPERATORS = callers("operator")
ALL_OPERATORS = OPERATORS | {"operator-foreign"}

PUBLIC = {
    *("POST /callbacks/{token}", "POST /webhooks/stripe"),
    *(f"GET {page}" for page in PAGES),
    "GET /static/{file}",
    *("GET /api/login", "POST /api/login", "POST /api/logout", "GET /auth/login", "GET /auth/callback"),
    "POST /api/login/renew",
}

OF_REVOCATIONS = {
    "GET /api/revocations/{job}": False,
    "GET /api/revocations/{job}/csv": False,
    "POST /api/revocations/stop": True,
    "POST /api/revocations/confirm": True,
}
"""The routes of a job, and whether each has a body."""


def rpc(method: str, params: JsonObject) -> JsonObject:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


async def test_every_route_admits_exactly_its_callers(shop: Shop) -> None:
    saga = await shop.say("talk", "hello")
    session = saga.partition("/")[0]
    file: JsonObject = {"name": "orders.jsonl", "content": '{"text": "hello"}'}
    batch = (await shop.post("/api/batches", file, "operator-own")).json()["batch"]
    # It repeats the first turn's key, so that those who are admitted start nothing new.
    said: JsonObject = {"id": "1", "role": "user", "content": "hello"}
    run: JsonObject = {"threadId": session, "runId": "t5", "messages": [said]}
    resume: JsonObject = {"interruptId": f"{saga}:1@digest", "status": "resolved", "payload": {"approved": True}}
    cases: list[tuple[str, JsonValue, frozenset[str]]] = [
        ("GET /api/me", None, EVERYONE),
        ("GET /api/sagas", None, EVERYONE),
        ("GET /api/live", None, EVERYONE),
        ("GET /api/audit", None, STAFF | callers("viewer approver operator", "foreign")),
        ("GET /api/audit/{saga:path}", None, STAFF),
        ("POST /api/say", {"session": session, "text": "hi"}, OWNER),
        ("POST /api/edit/check", {"session": session, "turn": 1}, OWNER),
        ("POST /api/edit", {"session": session, "turn": 1, "newest": 1, "text": "hi"}, OWNER),
        ("POST /api/stop", {"saga": saga}, OWNER | OPERATORS),
        ("POST /api/stop", {"saga": session}, frozenset()),
        ("POST /api/stop", {"saga": f"batch/{batch}"}, frozenset()),
        ("POST /api/approvals", {"id": f"{saga}:1", "digest": "d", "granted": True}, callers("approver operator")),
        ("POST /api/answers", {"id": f"{saga}:1", "digest": "d", "granted": True}, frozenset()),
        ("POST /api/residuals", {"saga": saga, "step": 1, "choice": "retry"}, OPERATORS),
        ("GET /api/retries", None, ALL_OPERATORS),
        ("POST /api/retries", {"failure": "0" * 12, "sagas": [saga]}, ALL_OPERATORS),
        ("POST /api/batches/control", {"batch": batch, "action": "resume"}, OPERATORS),
        ("GET /api/batches/{batch}/{form}", None, STAFF),
        ("POST /api/batches/check", file, ALL_OPERATORS),
        ("POST /api/batches", {**file, "content": ""}, ALL_OPERATORS),
        ("POST /api/faults", {"fault": "dns", "on": True}, frozenset()),
        ("POST /agui", run, OWNER),
        ("POST /agui", {**run, "resume": [resume]}, callers("operator", "own")),
    ]

    routes = {route.name if isinstance(route, Route) else repr(route) for route in create_app(shop.served.site).routes}
    assert routes == PUBLIC | OF_REVOCATIONS.keys() | {"POST /api/revocations", *(address for address, _, _ in cases)}
    for address, body, expected in cases:
        path = address.replace("{saga:path}", saga).format(batch=batch, form="csv")
        path += f"?failure={'0' * 12}" if address == "GET /api/retries" else ""
        assert await shop.admitted(path, body) == expected, (address, body)


async def test_only_its_customer_and_operators_reach_a_revocation(served: Served) -> None:
    tenant = f"acme-{uuid.uuid4().hex[:8]}"
    async with (
        with_policy(served, Policy(), access_for(tenant)) as own,
        httpx2.AsyncClient(base_url=own.url, timeout=120) as http,
    ):
        shop = Shop(own, http, tenant)
        await shop.say("order", own.order())
        saga = await shop.say("order", "yes")
        previews = {caller: await shop.post("/api/revocations", {"id": saga}, caller) for caller in EVERYONE}
        job = previews["customer-own"].json()["job"]

        assert {caller for caller, answer in previews.items() if answer.is_success} == OWNER | OPERATORS
        for address, has_body in OF_REVOCATIONS.items():
            admitted = await shop.admitted(address.replace("{job}", job), {"job": job} if has_body else None)
            assert admitted == OWNER | OPERATORS, address


async def test_a_customer_cannot_revoke_what_was_done_for_them_outside_their_conversations(served: Served) -> None:
    tenant = f"acme-{uuid.uuid4().hex[:8]}"
    async with (
        with_policy(served, Policy(), access_for(tenant)) as own,
        httpx2.AsyncClient(base_url=own.url, timeout=120) as http,
    ):
        shop = Shop(own, http, tenant)
        plan = Plan(steps=ORDER_PLAN[:2], principal=Principal(tenant=tenant, user="ada"))
        saga = (await execute_plan(own.client, plan, task_queue=own.site.template.task_queue, idempotency_key="1")).id

        selections: list[JsonValue] = [{"id": saga}, {"tool": "reserve_stock"}, {"last": True}]
        for selection in selections:
            assert not (await shop.post("/api/revocations", selection, "customer-own")).is_success
            assert (await shop.post("/api/revocations", selection, "operator-other")).is_success


async def test_every_topic_shows_things_to_exactly_their_readers(shop: Shop) -> None:
    async def check(topic: str, text: str, expected: frozenset[str]) -> None:
        checked.add(topic.partition(":")[0])
        for caller in expected:
            await until(lambda caller=caller: shop.sees(caller, topic, text))
        assert [caller for caller in EVERYONE - expected if await shop.sees(caller, topic, text)] == [], topic

    checked: set[str] = set()
    await shop.served.world.fault("inventory.release", "decline")
    await shop.say("order", shop.served.order())
    saga = await shop.say("order", "yes", wait=False)
    session = saga.partition("/")[0]
    file: JsonObject = {"name": "orders.jsonl", "content": '{"text": "hello"}'}
    batch = (await shop.post("/api/batches", file, "operator-own")).json()["batch"]

    await check("approvals", "ada@example.com", STAFF)  # from the quote of the turn before
    await check(f"session:{session}", "", OWNER | STAFF)
    await check(f"saga:{saga}", "", OWNER | STAFF)
    await check("sagas:", saga, OWNER | STAFF)
    await check("health", "", callers("viewer approver operator", "own other foreign"))
    await check("conversations", session, OWNER)
    await check("batches", batch, STAFF)
    await check(f"batch:{batch}", "", STAFF)
    await check("revocations", "", ALL_OPERATORS)
    await check("simulator", "", frozenset())
    await shop.post("/api/stop", {"saga": saga})
    await check("residuals", saga, STAFF)
    await check("overview", '"needs_attention": 1', OWNER | STAFF)
    await check("overview", '"of": "undo"', STAFF)
    await shop.served.world.clear_faults()
    (row,) = (await shop.http.get("/api/sagas", params={"id": saga}, headers=bearer("operator-own"))).json()["sagas"]
    retry: JsonObject = {"failure": row["failure"]["id"], "sagas": [saga]}
    assert "not retried" in (await shop.post("/api/retries", retry, "operator-foreign")).text
    assert "inventory.release" not in await shop.served.world.operations()
    await shop.post("/api/retries", retry, "operator-other")
    await check(f"sagas:state=compensated&user=ada&id={saga}", saga, OWNER | STAFF)
    lists = {caller: await shop.http.get("/api/sagas?user=ada", headers=bearer(caller)) for caller in EVERYONE}
    assert {caller for caller, answer in lists.items() if saga in answer.text} == OWNER | STAFF
    assert checked == TOPICS.keys()


async def test_every_tool_of_the_cache_admits_exactly_its_callers(shop: Shop, page_valkey: RedisServer) -> None:
    saga = await shop.say("talk", "hello")
    session = saga.partition("/")[0]
    await settled_context(shop.served.client, session)
    cases: dict[str, tuple[JsonObject, str, frozenset[str]]] = {
        "get_context": ({"session": session}, "hello", STAFF),
        "read_feed": ({"session": session}, "available", STAFF),
        "put_fact": ({"session": session, "name": "a", "value": "Bonn", "expected_version": 0}, "version", OPERATORS),
        "get_facts": ({"session": session}, "Bonn", STAFF),
        "saga_status": ({"saga_id": saga}, "committed", STAFF),
        "list_sessions": ({}, session, STAFF),
    }
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(RedisConnection(page_valkey.url, PATIENT))
        server = create_server(TemporalSessionReader(shop.served.client), ContextCache(redis), SessionFeed(redis))
        assert {tool.name for tool in await server.list_tools()} == TOOL_RULES.keys() == cases.keys()
        listener = stack.enter_context(listen())
        config = http_config(server, shop.served.site.access, TOOL_RULES)
        await stack.enter_async_context(serve_app(config, listener))
        await until(TemporalSessionReader(shop.served.client, tenant=shop.tenant).list_sessions)

        async def readers(request: JsonObject, text: str) -> set[str]:
            url = f"{url_of(listener)}/mcp"
            return {caller for caller in EVERYONE if text in (await shop.post(url, request, caller)).text}

        for tool, (arguments, text, expected) in cases.items():
            assert await readers(rpc("tools/call", {"name": tool, "arguments": arguments}), text) == expected, tool
        context = rpc("resources/read", {"uri": f"countermand://sessions/{session}/context"})
        assert await readers(context, "hello") == STAFF
        assert await SessionFeed(redis).read(session) == (), "the worker wrote nothing under the default tenant"
        assert await ContextCache(redis).latest(session) is None


async def test_users_who_choose_the_same_name_have_separate_conversations(shop: Shop) -> None:
    await shop.say("thread-1", shop.served.order())
    for stranger in ("customer-other", "operator-foreign"):
        assert (await shop.say("thread-1", "yes", stranger)).endswith("/t1")

    assert await shop.served.world.ledger() == []


async def test_a_key_is_its_users_own(shop: Shop) -> None:
    message: JsonObject = {"session": "keyed", "text": "hello"}
    file: JsonObject = {"name": "keyed.jsonl", "content": '{"text": "hello"}'}
    cases: list[tuple[str, JsonObject, JsonObject, str]] = [
        ("/api/say", message, {**message, "text": "hi"}, "saga_id"),
        ("/api/batches", file, {**file, "content": '{"text": "hi"}'}, "batch"),
    ]
    for path, body, other, field in cases:
        # Guessing the key in advance blocks nothing; guessing it afterwards reveals nothing.
        early = await shop.post(path, other, "operator-other", key="event 1")
        first, repeat = [await shop.post(path, body, "operator-own", key="event 1") for _ in range(2)]
        late = await shop.post(path, other, "operator-foreign", key="event 1")

        assert first.json()[field] == repeat.json()[field]
        assert len({answer.json()[field] for answer in (early, first, late)}) == 3
        reused = await shop.post(path, other, "operator-own", key="event 1")
        assert (reused.status_code, "'event 1' was used" in reused.text) == (422, True)
        assert (await shop.post(path, body, "operator-own", key="k" * 256)).status_code == 422
    session = (await shop.turn_of(await shop.post("/api/say", message, key="event 1"))).partition("/")[0]
    for text in "hello", "hi":
        guess = await shop.post("/api/say", {"session": session, "text": text}, "operator-other", key="event 1")
        assert guess.status_code == 404


async def test_the_saga_of_a_key_is_shown_and_revoked_like_any_other(shop: Shop) -> None:
    served, owner = shop.served, Principal(tenant=shop.tenant, user="ada")
    plan, queue = Plan(steps=ORDER_PLAN[:2], principal=owner), served.site.template.task_queue
    saga = (await execute_plan(served.client, plan, task_queue=queue, idempotency_key="order-7")).id

    assert saga.startswith("request/")
    assert {caller for caller in EVERYONE if await shop.sees(caller, f"saga:{saga}", "")} == OWNER | STAFF
    await until(lambda: shop.sees("customer-own", "sagas:", saga))
    assert await shop.admitted(f"GET /api/audit/{saga}", None) == STAFF
    assert (await shop.post("/api/revocations", {"id": saga}, "operator-other")).is_success


async def test_no_field_widens_what_the_server_was_started_with(shop: Shop, served: Served) -> None:
    message: JsonObject = {"session": "wide", "text": served.order()}
    wider: JsonObject = {"team": "four", "model": "stub", "policy": {}, "tenant": "a", "confirmed": True, "by": "bob"}
    for field, value in wider.items():
        assert (await shop.post("/api/say", {**message, field: value})).status_code == 422, field
    file: JsonObject = {"name": "a.jsonl", "content": json.dumps({"text": served.order(), "model": "stub:twice"})}
    assert "the server chooses it" in (await shop.post("/api/batches", file, "operator-own")).text

    async with with_policy(served, Policy(), shop.served.site.access) as earlier:
        (await shop.post(f"{earlier.url}/api/say", message)).raise_for_status()
    assert "start a new one" in (await shop.post("/api/say", {**message, "text": "yes"})).text
    assert await served.world.ledger() == []


async def test_cookies_sizes_and_rates(shop: Shop, served: Served) -> None:
    session = (await shop.http.post("/api/login", headers=bearer("viewer-own"))).cookies["countermand"]
    for other in ('prefs={"a": 1, "b": [2]}', "a b=c d", 'quote="', "=;;"):
        answer = await shop.http.get("/api/me", headers={"cookie": f"{other}; countermand={session}"})
        assert answer.json()["name"] == "ada"
    assert (await shop.post("/api/say", {"session": "large", "text": "a" * 2**20})).status_code == 413

    async with with_policy(served, Policy(), access_for(shop.tenant, per_minute=1)) as tight:
        order = ("viewer-own", "viewer-own", "viewer-other")
        answers = [await shop.http.get(f"{tight.url}/api/me", headers=bearer(caller)) for caller in order]
    assert [answer.status_code for answer in answers] == [200, 429, 200]
    assert int(answers[1].headers["retry-after"]) > 0


async def test_a_batch_of_a_laxer_policy_is_not_continued(shop: Shop) -> None:
    file: JsonObject = {"name": "old.jsonl", "content": '{"text": "hello"}'}
    async with with_policy(shop.served, Policy()) as before:
        batch = (await shop.post(f"{before.url}/api/batches", file, "operator-own")).json()["batch"]
        retry: JsonObject = {"batch": batch, "action": "retry"}

        for path, body in ("/api/batches/control", retry), ("/api/batches", file):
            assert "began under another policy" in (await shop.post(path, body, "operator-own")).text
        assert (await shop.post(f"{before.url}/api/batches", file, "operator-own")).is_success


async def test_nobody_learns_which_conversations_another_user_has(shop: Shop) -> None:
    used = (await shop.say("used", "hello")).partition("/")[0]

    assert [await shop.sees("customer-foreign", f"session:{name}", "") for name in (used, f"un{used}")] == [False] * 2


async def test_tenants_who_use_the_same_saga_id_do_not_see_each_others_receipts(shop: Shop, served: Served) -> None:
    saga = f"order-{shop.tenant}"
    look_up = PlannedStep(tool="look_up_domain", args={"hostname": "ada.example.dev"})
    # Without our plugin, a client reuses an id at once; with it, only after Temporal's retention.
    client = Client(served.client.service_client, data_converter=served.client.data_converter)
    for owner in Principal(tenant="rival", user="grace"), Principal(tenant=shop.tenant, user="ada"):
        plan = Plan(steps=(look_up,), principal=owner)
        await client.execute_workflow(PlannedSaga.run, plan, id=saga, task_queue=served.site.template.task_queue)

    answer = await shop.http.get(f"/api/audit/{saga}", headers=bearer("viewer-own"))

    assert '"ada"' in answer.text
    assert "grace" not in answer.text
