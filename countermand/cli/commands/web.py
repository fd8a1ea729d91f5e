"""``countermand web``: the web page."""

import hmac
import logging
import os
import re
from contextlib import AsyncExitStack, closing
from datetime import timedelta
from typing import Annotated
from urllib.parse import quote, urlsplit

import uvicorn
from cyclopts import Parameter
from sse_starlette.sse import AppStatus

from countermand.agents.chat.client import ChatClient
from countermand.cache.session_feed import SessionFeed
from countermand.cli.options.conversations import open_connections
from countermand.cli.options.graphs import load_selected_graph
from countermand.cli.options.http_server import UsersFile, listen_on, load_access_control, serve_http, url_of
from countermand.cli.options.parameters import Configurable, GraphChoice
from countermand.cli.options.sagas import local_user
from countermand.cli.terminal.console import USAGE, CommandError, print_json, stderr
from countermand.cli.terminal.streams import log_to_stderr
from countermand.runtime.client import options_of
from countermand.runtime.databases import log_location
from countermand.runtime.embedded.endpoints import ServerEndpoints, access_secret, make_folder
from countermand.saga.client.admission import AdmissionController
from countermand.servers.access.sign_ins import BrowserSessionStore
from countermand.servers.access.users import AuthenticatedUser, UserRole
from countermand.servers.web import PORT
from countermand.servers.web.app import create_app
from countermand.servers.web.site import SiteContext
from countermand.settings import Settings

_SHORTEST_KEY = 32
_LOOPBACK = frozenset({"127.0.0.1", "localhost"})


async def web(
    *,
    host: Annotated[str, Parameter(help="Address to listen on. Any but 127.0.0.1 requires users.")] = "127.0.0.1",
    port: Annotated[int, Parameter(help="Port to listen on; 0 selects a free one.")] = PORT,
    users: UsersFile = None,
    url: Annotated[str | None, Parameter(help="The page's address behind a proxy: https://shop.example.com.")] = None,
    allow_host: Annotated[
        tuple[str, ...], Parameter(help="Another name under which browsers reach the page; can be repeated.")
    ] = (),
    model: Annotated[str | None, Parameter(help="The model of new conversations.")] = None,
    graph: GraphChoice = None,
    configurable: Configurable = (),
    users_answer: Annotated[
        bool, Parameter(help="Let users answer the graph's interrupts and breakpoints in their own conversations.")
    ] = False,
    json_output: Annotated[bool, Parameter(name="--json", help="Print the page's address and token as JSON.")] = False,
) -> int:
    """Serve the page until a signal stops the command."""
    selected = load_selected_graph(graph, leave_to_workers=True).configured(configurable)
    settings = selected.settings
    served = selected.graph
    chosen = selected.choose_model(model)

    has_users = users is not None or bool(settings.oidc_issuer)
    is_reachable_by_others = bool(url) or host not in _LOOPBACK
    if is_reachable_by_others and not has_users:
        option = f"--url {url}" if url else f"--host {host}"
        raise CommandError(
            f"{option}: others can reach this address: add --users, or set COUNTERMAND_OIDC_ISSUER", USAGE
        )
    public_url = _checked_url(url) if url else ""

    log_to_stderr()
    # Otherwise uvicorn logs an error for every page that is still open when the server stops.
    logging.getLogger("uvicorn.error").addFilter(lambda line: "without completing response" not in line.getMessage())

    secret = _cookie_secret(settings)
    # Without configured users, whoever runs this command is the operator, and gets a token. Even loopback needs one,
    # because every user of the machine can reach it.
    token = "" if has_users else hmac.new(secret.encode(), b"countermand web", "sha256").hexdigest()
    access = load_access_control(settings, users, {token: AuthenticatedUser(name=local_user(), role=UserRole.OPERATOR)})

    selected.start()
    async with AsyncExitStack() as stack:
        listener = stack.enter_context(listen_on(host, port))
        endpoints, client, redis = await open_connections(stack, settings, tools=selected.tools)
        feed = SessionFeed(redis)

        # The page copies this for each conversation.
        template = ChatClient(
            client=client,
            task_queue=selected.task_queue,
            session="",
            model=chosen,
            graph=served,
            options=options_of(settings),
            feed=feed,
            admission=AdmissionController(timedelta(seconds=settings.admission_seconds)),
        )
        site = SiteContext(
            template=template,
            feed=feed,
            state_folder=settings.state_folder,
            access=access,
            secret=secret,
            sign_ins=stack.enter_context(closing(BrowserSessionStore(log_location(settings)))),
            callback_secret=settings.callback_secret.get_secret_value(),
            url=public_url,
            simulator=selected.open_simulator(endpoints.world_url, stack),
            hosts=_LOOPBACK | {host, *allow_host, urlsplit(public_url).hostname or host},
            temporal_ui=_namespace_page(endpoints),
            audit_database=settings.audit_database,
            users_answer=users_answer,
        )
        address = public_url or url_of(listener, host)

        def announce() -> None:
            if json_output:
                print_json({"url": address, "token": token or None})
                return
            # Browsers don't send what follows "#", so the token is in no request's address.
            link = f"{address}/#token={token}" if token else address
            # Only the user's own graph has a task queue. On a cluster, workers serve that graph too.
            graph_runs_here = served.task_queue and settings.embedded
            after_stop = "running turns wait for its next start" if graph_runs_here else "sagas continue"
            stderr().print(f"Open {link}\nCtrl-C stops the page; {after_stop}.", soft_wrap=True)

        config = uvicorn.Config(
            create_app(site),
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            # Open pages never disconnect by themselves, so a shutdown must not wait long for them.
            timeout_graceful_shutdown=1,
        )
        await serve_http(config, listener, announce, on_stop=_end_streams)
    return 0


def _cookie_secret(settings: Settings) -> str:
    """Return the key that encrypts cookies: the configured one, which replicas share, or the state folder's secret."""
    secret = os.environ.get("COUNTERMAND_SESSION_KEY")
    if not secret:
        make_folder(settings.state_folder)
        return access_secret(settings.state_folder)
    if len(secret) < _SHORTEST_KEY:
        raise CommandError("COUNTERMAND_SESSION_KEY is too short: generate one with: openssl rand -hex 32", USAGE)
    return secret


def _checked_url(url: str) -> str:
    if not re.fullmatch(r"https?://[\w.-]+(:\d+)?/?", url):
        raise CommandError(f"--url {url!r}: give an address without a path, such as https://shop.example.com", USAGE)
    return url.rstrip("/")


def _end_streams() -> None:
    """End the responses that stream events, as sse-starlette does on signals that uvicorn handles."""
    AppStatus.should_exit = True


def _namespace_page(endpoints: ServerEndpoints) -> str | None:
    """The namespace's page in Temporal's web UI."""
    if not endpoints.temporal_ui:
        return None
    return f"{endpoints.temporal_ui}/namespaces/{quote(endpoints.namespace, safe='')}"
