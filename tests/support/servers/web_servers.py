"""The page on real servers."""

import uuid
from collections.abc import AsyncGenerator, Generator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import uvicorn
from temporalio.client import Client

from countermand import Policy
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.chat.session_state import AcceptedTurn, SendMessageRequest
from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.cache.sql_checkpointer import SqlCheckpointer
from countermand.cli.options.http_server import listen, serve_app, url_of
from countermand.runtime.worker import run_workers
from countermand.saga import SagaOptions
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import LOG_FILE, AuditLog
from countermand.servers.access.control import AccessControl
from countermand.servers.access.sign_ins import BrowserSessionStore
from countermand.servers.access.users import AuthenticatedUser, RequestQuotas, UserRole, token_hash
from countermand.servers.web.app import create_app
from countermand.servers.web.site import SiteContext
from order_desk.client import providers_at
from order_desk.simulator import WorldSimulator
from order_desk.testing import WorldUnderTest
from tests.support.plans import PlansPlugin
from tests.support.sagas.env import SagaEnv
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program
from tests.support.toolset import SHARED

TOKEN = "page" * 8
HEADERS = {"authorization": f"Bearer {TOKEN}"}

DEADLINE = 180_000
"""Milliseconds that a browser waits for something to appear, on a busy machine."""

ORDER = "a small environment in eu-west for ada@example.com at {}.example.dev, two load balancers"


@dataclass(frozen=True)
class Served:
    """The page, as a server of its own serves it.

    Attributes:
        url: Its address.
        site: Its application.
        world: The simulated providers.
    """

    url: str
    site: SiteContext
    world: WorldUnderTest

    @property
    def client(self) -> Client:
        return self.site.template.client

    async def say(self, text: str, *, graph: ChatGraph | None = None, model: str = "stub") -> AcceptedTurn:
        """Start a conversation whose customer has confirmed in advance."""
        template = self.site.template
        served = SagaEnv(self.client, template.task_queue).serve(graph) if graph else template.graph
        chat = replace(template, session=f"chat-{uuid.uuid4().hex[:8]}", graph=served, model=model)
        return await chat.say(SendMessageRequest(turn_id="one", text=text, confirmed=True, by="owner"))

    def order(self) -> str:
        """An order for a host name that no other test uses."""
        return ORDER.format(f"h{uuid.uuid4().hex[:8]}")


@asynccontextmanager
async def serve(site: SiteContext, port: int = 0) -> AsyncGenerator[str]:
    """Serve the page inside the context; returns its address."""
    config = uvicorn.Config(create_app(site), log_config=None, lifespan="off", timeout_graceful_shutdown=1)
    with listen(port=port) as listener:
        async with serve_app(config, listener):
            yield url_of(listener)


@asynccontextmanager
async def with_policy(served: Served, policy: Policy, access: AccessControl | None = None) -> AsyncGenerator[Served]:
    """Another server for the same workers, whose graph has this policy."""
    template = served.site.template
    graph = template.graph.model_copy(update={"policy": policy})
    site = replace(served.site, template=replace(template, graph=graph), access=access or served.site.access)
    async with serve(site) as url:
        yield Served(url, site, served.world)


@pytest.fixture(scope="package")
def page_valkey(tmp_path_factory: pytest.TempPathFactory) -> Generator[RedisServer]:
    with RedisServer(valkey_program(), tmp_path_factory.mktemp("valkey")) as server:
        yield server


@pytest.fixture
async def site(
    temporal_local: Client, world: WorldUnderTest, page_valkey: RedisServer, tmp_path: Path
) -> AsyncGenerator[SiteContext]:
    """The page's application, with workers for chats and batches and with an audit log."""
    queue = f"web-{uuid.uuid4().hex[:8]}"
    create_development_key(tmp_path)
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(RedisConnection(page_valkey.url, PATIENT))
        feed = SessionFeed(redis)
        log = AuditLog.in_folder(tmp_path)
        stack.callback(log.close)
        threads = stack.enter_context(closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)))
        config = temporal_local.config()
        config["plugins"] = [PlansPlugin(SHARED, cache=ContextCache(redis), feed=feed, audit=log, checkpointer=threads)]
        client = Client(**config)
        await stack.enter_async_context(providers_at(world.url))
        await stack.enter_async_context(run_workers(client, task_queue=queue))
        template = ChatClient(
            client=client,
            task_queue=queue,
            session="",
            model="stub",
            graph=SagaEnv(client, queue).serve(),
            options=SagaOptions(),
            feed=feed,
        )
        yield SiteContext(
            template=template,
            feed=feed,
            state_folder=tmp_path,
            access=AccessControl(
                {token_hash(TOKEN): AuthenticatedUser(name="owner", role=UserRole.OPERATOR)},
                RequestQuotas(per_minute=10**6),
            ),
            secret=uuid.uuid4().hex,
            sign_ins=stack.enter_context(closing(BrowserSessionStore(tmp_path / LOG_FILE))),
            simulator=await stack.enter_async_context(aclosing(WorldSimulator(world.url))),
            hosts=frozenset({"127.0.0.1"}),
        )


@pytest.fixture
async def served(site: SiteContext, world: WorldUnderTest) -> AsyncGenerator[Served]:
    async with serve(site) as url:
        yield Served(url, site, world)
