"""The page's application: files, live topics and actions."""

import json
import mimetypes
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pydantic import JsonValue
from sse_starlette.sse import EventSourceResponse
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import FileResponse, JSONResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from countermand.agents.conversation.client import Chat
from countermand.agents.team.packs import pack_of
from countermand.cache.feed import Feed
from countermand.saga.audit.chain import Signer
from countermand.saga.model.types import SagaState
from countermand.servers.web import inbox, swarms
from countermand.servers.web.access import COOKIE, Account, Guard, user_of
from countermand.servers.web.actions import Actions, failure
from countermand.servers.web.audit import read_receipts
from countermand.servers.web.live import Reader, Topics, repeated
from countermand.servers.web.protocols.routes import protocol_routes
from countermand.servers.web.protocols.turns import Turns
from countermand.servers.web.sagas import follow_page
from countermand.servers.web.sessions import SessionReader

STATIC = Path(__file__).parent / "static"

MAX_TOPICS = 8
"""Topics that one page follows."""

# The system's table may be missing or wrong, and browsers run modules only with this type.
mimetypes.add_type("text/javascript", ".js")


PAGES = (
    "/",
    "/chat",
    "/chat/{session}",
    "/sagas",
    "/sagas/{saga:path}",
    "/approvals",
    "/residuals",
    "/swarms",
    "/swarms/{batch}",
)
"""The page's own addresses; its script shows what they name."""


@dataclass(frozen=True)
class Site:
    """The page, and where it finds what it shows.

    Attributes:
        template: A conversation with the settings of new ones.
        feed: The sessions' feed.
        state_folder: The folder with the audit log.
        accounts: The users by name.
        hosts: The names and addresses under which the page is served.
        approver: Signs the decisions on approvals and residuals, where sagas require it.
        temporal_ui: The URL of the namespace in Temporal's web UI, if known.
        audit_database: Path or URL of the audit log, if it is not in the state folder.
    """

    template: Chat
    feed: Feed
    state_folder: Path
    accounts: dict[str, Account]
    hosts: frozenset[str]
    approver: Signer | None = None
    temporal_ui: str | None = None
    audit_database: str = ""

    def app(self) -> Starlette:
        """The application."""
        topics = Topics(self._reader)

        async def live(request: Request) -> Response:
            names = list(dict.fromkeys(request.query_params.getlist("topic")))[:MAX_TOPICS]
            try:
                for name in names:
                    self._reader(name)
            except (KeyError, ValueError):
                return failure(f"unknown topic in {names}", 404)
            return EventSourceResponse(_events(topics, names), headers={"cache-control": "no-store"})

        return Starlette(
            routes=[
                Route("/api/live", _for_users(live)),
                Route("/api/me", _for_users(self._me)),
                Route("/api/audit/{saga:path}", _for_users(self._audit)),
                Route("/api/login", _for_users(_login), methods=["POST"]),
                Route("/api/logout", _logout, methods=["POST"]),
                *Actions(self.template, self.approver).routes(),
                *protocol_routes(Turns(self.template, topics, self.approver)),
                Mount("/static", StaticFiles(directory=STATIC)),
                *(Route(path, _page) for path in PAGES),
            ],
            middleware=[Middleware(Guard, accounts=self.accounts, hosts=self.hosts)],
        )

    def _reader(self, name: str) -> Reader:
        """The reader of a topic. Raises ``KeyError`` if there is none, ``ValueError`` if an argument is invalid."""
        client = self.template.client
        kind, _, given = name.partition(":")
        match kind:
            case "session":
                return lambda table: SessionReader(client, self.feed, given, table).run()
            case "saga":
                return lambda table: follow_page(client, given, table)
            case "sagas":
                state, _, prefix = given.partition(":")
                return repeated(partial(inbox.sagas, client, SagaState(state) if state else None, prefix))
            case "swarm":
                return partial(swarms.follow_batch, client, given)
            case _:
                lists = {
                    "approvals": inbox.approvals,
                    "residuals": inbox.residuals,
                    "conversations": inbox.conversations,
                    "swarms": swarms.listed,
                }
                return repeated(partial(lists[name], client))

    async def _me(self, request: Request) -> Response:
        user = user_of(request)
        pack = pack_of(self.template.client)
        fields: dict[str, JsonValue] = {
            "name": user.name if user else "",
            "role": user.role if user else "",
            "temporal": self.temporal_ui,
            "model": self.template.model,
            "teams": [*pack.teams],
            "examples": [*pack.examples],
        }
        return JSONResponse(fields)

    async def _audit(self, request: Request) -> Response:
        saga = request.path_params["saga"]
        return JSONResponse(await run_in_threadpool(read_receipts, self.state_folder, saga, self.audit_database))


async def _login(request: Request) -> Response:
    """Keep the token of the authorization header in a cookie, which a browser sends by itself."""
    response = JSONResponse({})
    token = request.headers.get("authorization", "").partition(" ")[2]
    response.set_cookie(COOKIE, token, httponly=True, samesite="strict", secure=request.url.scheme == "https")
    return response


async def _logout(_request: Request) -> Response:
    response = JSONResponse({})
    response.delete_cookie(COOKIE, httponly=True, samesite="strict")
    return response


async def _page(_request: Request) -> Response:
    return FileResponse(STATIC / "index.html", headers={"cache-control": "no-cache"})


def _for_users(endpoint: Callable[[Request], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
    """The endpoint, for users of every role."""

    async def handle(request: Request) -> Response:
        return await endpoint(request) if user_of(request) else failure("log in with a valid token", 401)

    return handle


async def _events(topics: Topics, names: list[str]) -> AsyncGenerator[dict[str, str]]:
    async for change in topics.follow(names):
        head = json.dumps({"topic": change.topic, "key": change.key})
        yield {"data": f'{head[:-1]},"value":{change.value}}}'}
