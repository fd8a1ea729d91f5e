"""The web server's shared context, and a request with its authenticated user."""

from dataclasses import dataclass, field
from pathlib import Path

from starlette.requests import Request
from temporalio.client import Client

from countermand.agents.chat.client import ChatClient
from countermand.cache.session_feed import SessionFeed
from countermand.servers.access.control import AccessControl
from countermand.servers.access.sign_ins import BrowserSessionStore
from countermand.servers.access.users import AuthenticatedUser
from countermand.servers.web.live_topics import TopicBroker
from countermand.tools.demo import Simulator


@dataclass(frozen=True, kw_only=True)
class SiteContext:
    """The web server's configuration, and its connections to the data that the page shows.

    Attributes:
        template: The ``ChatClient`` whose graph, model and options are used for everything that the page starts.
        feed: The sessions' feed.
        access: Authenticates users and enforces their quotas.
        secret: Encrypts the cookies.
        sign_ins: The sessions of the browsers that are signed in.
        callback_secret: Verifies callback URLs.
        hosts: The names and addresses under which the page is served.
        url: The page's address behind a proxy.
        state_folder: The folder with the audit log.
        audit_database: Path or URL of the audit log, if it is not in the state folder.
        temporal_ui: The URL of the namespace in Temporal's web UI, if known.
        simulator: The graph's providers, if they are simulated.
        users_answer: Whether users may answer the graph's own interrupts in their conversations.
        topics: The live topics that open pages are subscribed to.
    """

    template: ChatClient
    feed: SessionFeed
    access: AccessControl
    secret: str = field(repr=False)
    sign_ins: BrowserSessionStore
    callback_secret: str = field(default="", repr=False)
    hosts: frozenset[str]
    url: str = ""
    state_folder: Path
    audit_database: str = field(default="", repr=False)
    temporal_ui: str | None = None
    simulator: Simulator | None = None
    users_answer: bool = False
    topics: TopicBroker = field(default_factory=TopicBroker, init=False)

    @property
    def client(self) -> Client:
        """The client of Temporal."""
        return self.template.client

    def url_for(self, request: Request) -> str:
        """The page's address, as the client of a request knows it."""
        return self.url or str(request.base_url).rstrip("/")


@dataclass(frozen=True)
class RequestContext:
    """A request that was admitted, and its user."""

    site: SiteContext
    user: AuthenticatedUser
    request: Request
