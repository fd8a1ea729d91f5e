"""What the page's server was started with. No request can change any of it."""

from dataclasses import dataclass, field
from pathlib import Path

from starlette.requests import Request
from temporalio.client import Client

from countermand.agents.chat.client import Chat
from countermand.cache.feed import Feed
from countermand.saga.audit.chain import Signer
from countermand.saga.model.extensions import Simulator
from countermand.servers.access.control import AccessControl
from countermand.servers.access.sign_ins import SignIns
from countermand.servers.access.users import User
from countermand.servers.web.live import Topics


@dataclass(frozen=True, kw_only=True)
class Site:
    """The web server's configuration, and its connections to the data that the page shows.

    Attributes:
        template: The ``Chat`` whose graph, model and options are used for everything that the page starts.
        feed: The sessions' feed.
        access: Authenticates users and enforces their quotas.
        secret: Signs the cookies.
        sign_ins: The sessions of the browsers that are signed in.
        callback_secret: Verifies callback URLs.
        hosts: The names and addresses under which the page is served.
        url: The page's address behind a proxy.
        state_folder: The folder with the audit log.
        audit_database: Path or URL of the audit log, if it is not in the state folder.
        approver: Signs the decisions on approvals and residuals, where sagas require it.
        temporal_ui: The URL of the namespace in Temporal's web UI, if known.
        simulator: The graph's providers, if they are simulated.
        users_answer: Whether users may answer the graph's own interrupts in their conversations.
        topics: The live topics that open pages are subscribed to.
    """

    template: Chat
    feed: Feed
    access: AccessControl
    secret: str = field(repr=False)
    sign_ins: SignIns
    callback_secret: str = field(default="", repr=False)
    hosts: frozenset[str]
    url: str = ""
    state_folder: Path
    audit_database: str = field(default="", repr=False)
    approver: Signer | None = None
    temporal_ui: str | None = None
    simulator: Simulator | None = None
    users_answer: bool = False
    topics: Topics = field(default_factory=Topics, init=False)

    @property
    def client(self) -> Client:
        """The client of Temporal."""
        return self.template.client

    def url_for(self, request: Request) -> str:
        """The page's address, as the client of a request knows it."""
        return self.url or str(request.base_url).rstrip("/")


@dataclass(frozen=True)
class Call:
    """A request that was admitted, and its user."""

    site: Site
    user: User
    request: Request
