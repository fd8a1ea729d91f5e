"""Who can do what, for each operation of Python, HTTP and MCP. A route, tool or method without a row fails here.

Olga has a conversation, and a batch whose line acts for Ada. The application also makes a run of its own for Ada.
``test_access.py`` has the roles of the staff.
"""

import asyncio
import inspect
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field, replace
from datetime import timedelta
from enum import StrEnum
from functools import partial
from typing import Any

import httpx2
import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from langgraph.types import interrupt
from pydantic import JsonValue

from countermand import AccessDenied, Countermand, CountermandError, Principal, Selection, TenantScope, operations
from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.state import BatchSettings
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.application.conversation import Conversation
from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.mcp_server import create_server
from countermand.cache.session_feed import SessionFeed
from countermand.cli.options.http_server import listen, serve_app, url_of
from countermand.operations import NotRevocable
from countermand.saga import SagaNotFound
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.history.load import all_steps, read_report
from countermand.saga.model.access import Scope
from countermand.saga.model.ids import JOB, queue_of_batches
from countermand.saga.model.types import JsonObject
from countermand.servers.access.control import AccessControl
from countermand.servers.access.mcp import http_config
from countermand.servers.access.sign_ins import BrowserSessionStore
from countermand.servers.access.users import AuthenticatedUser, RequestQuotas, UserRole, token_hash
from countermand.servers.mcp_sessions import TOOL_RULES, TemporalSessionReader
from countermand.servers.web.app import ENDPOINTS
from countermand.servers.web.events import TOPICS
from countermand.servers.web.site import SiteContext
from countermand.testing import until
from tests.support.contexts import settled_context
from tests.support.own_graphs import Desk, chain, simulated_settings
from tests.support.servers.callers import bearer
from tests.support.servers.redis_servers import PATIENT, RedisServer
from tests.support.servers.web_servers import serve
from tests.support.servers.web_shop import sees


class Caller(StrEnum):
    OWNER = "olga"
    ACTED_FOR = "ada"
    OTHER_USER = "bob"
    OPERATOR = "grace"
    OTHER_TENANT = "olga@globex"
    OTHER_TENANTS_OPERATOR = "grace@globex"

    @property
    def user(self) -> AuthenticatedUser:
        name, _, tenant = self.partition("@")
        role = UserRole.OPERATOR if name == "grace" else UserRole.CUSTOMER
        return AuthenticatedUser(name=name, tenant=tenant or "acme", role=role)

    @property
    def scope(self) -> Scope:
        return TenantScope(tenant=self.user.tenant) if self.user.role is UserRole.OPERATOR else self.user.principal


OWNER, ACTED_FOR, OPERATOR = Caller.OWNER, Caller.ACTED_FOR, Caller.OPERATOR


@dataclass(frozen=True)
class Agency:
    sagas: Countermand
    desk: Desk
    graph: Any
    site: SiteContext
    http: httpx2.AsyncClient
    mcp_url: str


@dataclass(frozen=True)
class Order:
    """A saga that has booked something. ``answer`` is the body that answers its question, and ``job`` its preview."""

    saga: str
    answer: JsonObject = field(default_factory=JsonObject)
    job: str = ""

    @property
    def parent(self) -> str:
        """Its conversation or batch."""
        return self.saga.partition("/")[0]


@pytest.fixture(scope="module")
async def agency(tmp_path_factory: pytest.TempPathFactory, page_valkey: RedisServer) -> AsyncGenerator[Agency]:
    desk = Desk()

    def book(_state: MessagesState) -> None:
        desk.book("room")

    def review(state: MessagesState) -> None:
        if state["messages"][-1].text == "ask":
            interrupt("Is this right?")

    folder = tmp_path_factory.mktemp("agency")
    settings = simulated_settings(folder).model_copy(update={"redis_url": page_valkey.url})
    graph = chain(book, review, checkpointer=InMemorySaver())
    access = AccessControl({token_hash(caller): caller.user for caller in Caller}, RequestQuotas(10**6))
    async with AsyncExitStack() as stack:
        sagas = await stack.enter_async_context(Countermand(desk.book, name="a", settings=settings))
        client = await sagas.client()
        redis = await stack.enter_async_context(RedisConnection(page_valkey.url, PATIENT))
        served = sagas.serve(sagas.wrap(graph, on_interrupt="hold"), name="desk")
        # The page lets customers revoke if their agent could.
        served = served.model_copy(update={"tools": ("revoke_transaction",)})
        site = SiteContext(
            template=ChatClient(client=client, task_queue=sagas.task_queue, session="", graph=served, tenant="acme"),
            feed=SessionFeed(redis),
            access=access,
            secret=uuid.uuid4().hex,
            sign_ins=stack.enter_context(closing(BrowserSessionStore(folder / LOG_FILE))),
            hosts=frozenset({"127.0.0.1"}),
            state_folder=folder,
            users_answer=True,
        )
        url = await stack.enter_async_context(serve(site))
        http = await stack.enter_async_context(httpx2.AsyncClient(base_url=url, timeout=120))

        reader = TemporalSessionReader(client)
        mcp = http_config(create_server(reader, ContextCache(redis), site.feed), access, TOOL_RULES)
        listener = stack.enter_context(listen())
        await stack.enter_async_context(serve_app(mcp, listener))
        yield Agency(sagas, desk, graph, site, http, f"{url_of(listener)}/mcp")


# The orders.


async def turn(agency: Agency) -> Order:
    chat = agency.sagas.chat(agency.site.template.graph, principal=OWNER.user.principal)
    result = await chat.asay("hello")
    await settled_context(agency.site.client, chat.session)
    return Order(result.saga.id)


async def waiting_turn(agency: Agency) -> Order:
    chat = replace(agency.site.template, session=uuid.uuid4().hex)
    ticket = await chat.say(SendMessageRequest(text="ask", by=OWNER.user.name))
    return await with_question(agency, ticket.saga_id)


async def start_line(agency: Agency, text: str, name: str = "", *, user: str = ACTED_FOR.user.name) -> str:
    batch = name or uuid.uuid4().hex
    lines = [BatchLine(number=1, id="fee", text=text, user=user)]
    settings = BatchSettings(graph=agency.site.template.graph, principal=OWNER.user.principal)
    queue = queue_of_batches(agency.sagas.task_queue)
    await batches.start(agency.site.client, batch, lines, settings, task_queue=queue)
    return f"{batch}/fee"


async def line(agency: Agency, *, user: str = ACTED_FOR.user.name) -> Order:
    order = Order(await start_line(agency, "hello", user=user))
    await batches.handle_of(agency.site.client, order.parent).result()
    return order


async def waiting_line(agency: Agency) -> Order:
    return await with_question(agency, await start_line(agency, "ask"))


async def run(agency: Agency, text: str = "hello", *, user: str = ACTED_FOR.user.name) -> Order:
    agent = agency.sagas.wrap(agency.graph, on_interrupt="hold", principal=Principal(user=user, tenant="acme"))
    thread: Any = {"configurable": {"thread_id": uuid.uuid4().hex}}
    await agent.ainvoke({"messages": [text]}, thread)
    report = await agency.sagas.areport(agent, thread)
    assert report is not None
    return Order(report.id)


async def waiting_run(agency: Agency) -> Order:
    return await run(agency, "ask")


async def preview(agency: Agency) -> Order:
    saga = (await turn(agency)).saga
    job = await agency.sagas.apreview_revoke(Selection(id=saga), by="web", scope=OWNER.scope)
    return Order(saga, job=job.id.removeprefix(JOB))


async def operators_preview(agency: Agency) -> Order:
    saga = (await line(agency)).saga
    job = await agency.sagas.apreview_revoke(Selection(id=saga, user="ada"), by="web", scope=OPERATOR.scope)
    return Order(saga, job=job.id.removeprefix(JOB))


async def with_question(agency: Agency, saga: str) -> Order:
    answer: JsonObject = {}

    async def has_asked() -> bool:
        report = await read_report(agency.site.client, saga, within=timedelta(seconds=5))
        for question in report.approvals if report else ():
            answer.update(id=question.id, digest=question.digest, granted=True)
        return bool(answer)

    await until(has_asked)
    return Order(saga, answer)


# The operations. Each attempt returns whether its caller got through.

Attempt = Callable[[Agency, Order, Caller], Awaitable[bool]]
Operation = tuple[str, Attempt]


def python(name: str, call: Callable[[Agency, Order, Caller], Awaitable[object]]) -> Operation:
    async def attempt(agency: Agency, order: Order, caller: Caller) -> bool:
        try:
            await call(agency, order, caller)
        except AccessDenied, NotRevocable, SagaNotFound:
            return False
        return True

    return name, attempt


def route(address: str, body: Callable[[Order], JsonValue] = lambda _: None, *, lists: bool = False) -> Operation:
    """With ``lists``, the response has to name the saga."""

    async def attempt(agency: Agency, order: Order, caller: Caller) -> bool:
        method, path = (
            address.replace("{saga:path}", order.saga).format(job=order.job, batch=order.parent, form="csv").split()
        )
        response = await agency.http.request(method, path, json=body(order), headers=bearer(caller))
        assert response.status_code in {200, 403, 404, 409}, response.text
        # No order here has a residual, so a caller who may decide one gets that answer.
        admitted = 409 if path == "/api/residuals" else 200
        return response.status_code == admitted and (order.saga in response.text or not lists)

    return address, attempt


def topic(name: str, shows: str = "") -> Operation:
    async def attempt(agency: Agency, order: Order, caller: Caller) -> bool:
        return await sees(agency.http, caller, name.format(order), shows.format(order))

    return f"topic {name.partition(':')[0]}", attempt


def mcp(tool: str, shows: str, arguments: Callable[[Order], JsonObject]) -> Operation:
    async def attempt(agency: Agency, order: Order, caller: Caller) -> bool:
        params = {"name": tool, "arguments": arguments(order)}
        request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
        response = await agency.http.post(agency.mcp_url, json=request, headers=bearer(caller))
        return shows.format(order) in response.text

    return f"mcp {tool}", attempt


def session(**fields: JsonValue) -> Callable[[Order], JsonObject]:
    return lambda order: {"session": order.parent, **fields}


async def edit(agency: Agency, order: Order, caller: Caller) -> bool:
    """Confirm the preview that the owner has seen."""
    preview = await agency.http.post("/api/edit/check", json=session(turn=1)(order), headers=bearer(OWNER))
    _, attempt = route("POST /api/edit", session(turn=1, newest=1, text="hi", digest=preview.json()["digest"]))
    return await attempt(agency, order, caller)


async def say(agency: Agency, order: Order, caller: Caller) -> None:
    await agency.sagas.chat(agency.site.template.graph, session=order.parent, principal=caller.user.principal).asay(
        "hi"
    )


async def report(agency: Agency, order: Order, caller: Caller) -> None:
    await agency.sagas.areport(order.saga, scope=caller.scope)


async def revoke(agency: Agency, order: Order, caller: Caller) -> None:
    await agency.sagas.arevoke(order.saga, by="web", reason="unwanted", scope=caller.scope)


async def revoke_by_client(agency: Agency, order: Order, caller: Caller) -> None:
    await operations.revoke(agency.site.client, order.saga, by="web", actor="user", reason="no", scope=caller.scope)


async def preview_revoke(agency: Agency, order: Order, caller: Caller) -> None:
    await agency.sagas.apreview_revoke(Selection(id=order.saga), by="web", scope=caller.scope)


async def confirm_revoke(agency: Agency, order: Order, caller: Caller) -> None:
    await agency.sagas.aconfirm_revoke(JOB + order.job, by="web", reason="unwanted", scope=caller.scope)


def agui_run(order: Order) -> JsonObject:
    return {"threadId": order.parent, "runId": "2", "messages": [{"id": "2", "role": "user", "content": "hi"}]}


Permitted = dict[Callable[[Agency], Awaitable[Order]], set[Caller]]

READERS: Permitted = {turn: {OWNER, OPERATOR}, line: {OWNER, ACTED_FOR, OPERATOR}, run: {ACTED_FOR, OPERATOR}}
LISTED_FOR: Permitted = {turn: {OWNER, OPERATOR}, line: {ACTED_FOR, OPERATOR}}
# In Python, the application that has made a run for a user may also offer that user to revoke it.
REVOKERS: Permitted = {turn: {OWNER, OPERATOR}, line: {OWNER, OPERATOR}, run: {ACTED_FOR, OPERATOR}}
JOB_OWNERS: Permitted = {preview: {OWNER, OPERATOR}, operators_preview: {OPERATOR}}

TABLE: list[tuple[Operation, Permitted]] = [
    (python("say", say), {turn: {OWNER}}),
    (python("report", report), READERS),
    (python("revoke", revoke), REVOKERS),
    (python("preview_revoke", preview_revoke), REVOKERS),
    (python("confirm_revoke", confirm_revoke), JOB_OWNERS),
    (python("operations.revoke", revoke_by_client), {line: {OWNER, OPERATOR}}),
    (route("POST /api/say", session(text="hi")), {turn: {OWNER}}),
    (route("POST /agui", agui_run), {turn: {OWNER}}),
    (route("POST /api/edit/check", session(turn=1)), {turn: {OWNER}}),
    (("POST /api/edit", edit), {turn: {OWNER}}),
    (
        route("POST /api/stop", lambda order: {"saga": order.saga}),
        {waiting_turn: {OWNER, OPERATOR}, waiting_line: {OPERATOR}, waiting_run: {OPERATOR}},
    ),
    (route("POST /api/answers", lambda order: order.answer), {waiting_turn: {OWNER}, waiting_line: set()}),
    (route("POST /api/approvals", lambda order: order.answer), {waiting_turn: {OPERATOR}, waiting_line: {OPERATOR}}),
    (
        route("POST /api/residuals", lambda order: {"saga": order.saga, "step": 1, "choice": "retry"}),
        {line: {OPERATOR}},
    ),
    (route("POST /api/batches/control", lambda order: {"batch": order.parent, "action": "retry"}), {line: {OPERATOR}}),
    (
        route("POST /api/revocations", lambda order: {"id": order.saga}),
        {turn: {OWNER, OPERATOR}, line: {OPERATOR}, run: {OPERATOR}},
    ),
    (route("POST /api/revocations/confirm", lambda order: {"job": order.job}), JOB_OWNERS),
    (route("POST /api/revocations/stop", lambda order: {"job": order.job}), JOB_OWNERS),
    (route("GET /api/revocations/{job}"), JOB_OWNERS),
    (route("GET /api/revocations/{job}/csv"), JOB_OWNERS),
    (route("GET /api/batches/{batch}/{form}"), {line: {OPERATOR}}),
    (route("GET /api/sagas", lists=True), LISTED_FOR),
    (route("GET /api/audit/{saga:path}"), {line: {OPERATOR}}),
    (route("GET /api/audit", lists=True), {line: {OPERATOR}}),
    (topic("saga:{0.saga}"), READERS),
    (topic("sagas:text={0.saga}", "{0.saga}"), LISTED_FOR),
    (topic("sagas:id={0.saga}", "{0.saga}"), LISTED_FOR),
    (topic("session:{0.parent}"), {turn: {OWNER, OPERATOR}}),
    (topic("conversations", "{0.parent}"), {turn: {OWNER}}),
    (topic("approvals", "{0.saga}"), {waiting_line: {OPERATOR}}),
    (topic("batches", "{0.parent}"), {line: {OPERATOR}}),
    (topic("batch:{0.parent}"), {line: {OPERATOR}}),
    (mcp("list_sessions", "{0.parent}", lambda _: {}), {turn: {OPERATOR}}),
    (mcp("get_context", "hello", session()), {turn: {OPERATOR}}),
    (mcp("get_facts", "version", session()), {turn: {OPERATOR}}),
    (mcp("read_feed", "{0.saga}", session()), {turn: {OPERATOR}}),
    (mcp("put_fact", "version", session(name="city", value="Bonn", expected_version=0)), {turn: {OPERATOR}}),
    (mcp("saga_status", "committed", lambda order: {"saga_id": order.saga}), {line: {OPERATOR}}),
]

NAMES_NO_ORDER = {
    # These start something for the caller, or set the application up.
    *("add", "chat", "client", "close", "describe", "run_batch", "serve", "transaction", "wrap"),
    *("POST /api/batches", "POST /api/batches/check"),
    # These are about the server, or a whole scope. ``test_access.py`` tries them with each role.
    *("GET /api/me", "GET /api/live", "POST /api/faults"),
    *("topic health", "topic overview", "topic residuals", "topic revocations", "topic simulator"),
    *("GET /api/retries", "POST /api/retries"),
}
HAS_NO_CALLER = {"operations.complete", "operations.decide", "operations.revocation_lines", "operations.settled"}
"""Like the command line, these are for whoever holds the keys."""


def test_every_operation_has_a_row() -> None:
    members = {name for kind in (Countermand, Conversation) for name, _ in inspect.getmembers(kind, callable)}
    async_variants = {f"a{name}" for name in members}
    offered = {
        *(name for name in members - async_variants if not name.startswith("_")),
        *(f"operations.{name}" for name, _ in inspect.getmembers(operations, inspect.isfunction)),
        *(endpoint.address for endpoint in ENDPOINTS if endpoint.permission),
        *(f"topic {name}" for name in TOPICS),
        *(f"mcp {name}" for name in TOOL_RULES),
    }

    assert offered == {name for (name, _), _ in TABLE} | NAMES_NO_ORDER | HAS_NO_CALLER


@pytest.mark.parametrize(
    ("attempt", "place_order", "permitted"),
    [
        pytest.param(attempt, place_order, callers, id=f"{name}: {place_order.__name__}")
        for (name, attempt), permitted in TABLE
        for place_order, callers in permitted.items()
    ],
)
async def test_an_operation_admits_exactly_its_callers(
    agency: Agency, attempt: Attempt, place_order: Callable[[Agency], Awaitable[Order]], permitted: set[Caller]
) -> None:
    order = await place_order(agency)
    (step,) = await all_steps(agency.site.client, order.saga)

    assert [caller for caller in Caller if caller not in permitted and await attempt(agency, order, caller)] == []
    assert step.result not in [{"number": number} for number in agency.desk.cancelled]
    for caller in permitted:
        # Each gets an order of its own, which it may use up. A list may take a moment to show that.
        await until(partial(attempt, agency, await place_order(agency), caller), within=timedelta(seconds=20))


@pytest.mark.parametrize("scope", [Principal(user=None), Principal(tenant="acme"), None])
async def test_a_scope_without_a_user_is_an_error(agency: Agency, scope: Principal) -> None:
    order = await preview(agency)
    sagas = agency.sagas
    outcomes = await asyncio.gather(
        sagas.areport(order.saga, scope=scope),
        sagas.arevoke(order.saga, by="web", reason="unwanted", scope=scope),
        sagas.apreview_revoke(Selection(id=order.saga), by="web", scope=scope),
        sagas.aconfirm_revoke(JOB + order.job, by="web", reason="unwanted", scope=scope),
        return_exceptions=True,
    )

    assert all(isinstance(outcome, ValueError) and "names no user" in str(outcome) for outcome in outcomes), outcomes


async def test_a_users_last_order_is_not_an_operators_fee(agency: Agency) -> None:
    # Other tests leave runs of Ada open, and ``last`` is refused while one is.
    own = await run(agency, user="cleo")
    await line(agency, user="cleo")

    found = await agency.sagas.apreview_revoke(
        Selection(last=True), by="cleo", scope=Principal(user="cleo", tenant="acme")
    )

    assert [saga.id for saga in found.sagas] == [own.saga]


async def test_of_several_first_messages_at_once_only_one_users_is_accepted(agency: Agency) -> None:
    chat = partial(agency.sagas.chat, agency.site.template.graph, session=uuid.uuid4().hex)
    senders = [Principal(tenant="acme"), *(caller.user.principal for caller in Caller)]

    outcomes = await asyncio.gather(*(chat(principal=each).asay("hi") for each in senders), return_exceptions=True)

    assert sum(isinstance(outcome, AccessDenied) for outcome in outcomes) == len(senders) - 1


async def test_a_conversation_cannot_take_the_name_of_a_run_or_a_batch(agency: Agency) -> None:
    for order in (await run(agency), await waiting_line(agency)):
        with pytest.raises(CountermandError, match="is taken: choose another"):
            await say(agency, order, Caller.OTHER_TENANT)


async def test_a_batch_cannot_take_the_name_of_a_conversation(agency: Agency) -> None:
    conversation = (await turn(agency)).parent

    with pytest.raises(CountermandError, match="is the name of a conversation"):
        await start_line(agency, "hello", conversation)
