"""``countermand web``: the web page."""

import logging
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated
from urllib.parse import quote

import uvicorn
from cyclopts import Parameter
from sse_starlette.sse import AppStatus

from countermand.agents.conversation.client import Chat
from countermand.agents.team.loading import load_tools
from countermand.cache.connection import Connection
from countermand.cache.feed import Feed
from countermand.cli.console import USAGE, CommandError, print_json, print_progress, stderr
from countermand.cli.listening import listen_on, serve_http
from countermand.cli.logs import log_to_stderr
from countermand.cli.models import check_team, choose_model
from countermand.cli.teams import resolve_team
from countermand.payloads.encryption import load_cipher
from countermand.runtime.approver import load_approver, options_of
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.runtime.embedded.endpoints import Endpoints
from countermand.runtime.embedded.state_folder import access_secret, make_folder
from countermand.runtime.http_server import url_of
from countermand.servers.web import PORT
from countermand.servers.web.access import load_users, owner_account
from countermand.servers.web.app import Site
from countermand.settings import Settings

_LOOPBACK = frozenset({"127.0.0.1", "localhost"})


async def web(
    *,
    host: Annotated[str, Parameter(help="Address to listen on. Any but 127.0.0.1 requires --users.")] = "127.0.0.1",
    port: Annotated[int, Parameter(help="Port to listen on; 0 selects a free one.")] = PORT,
    users: Annotated[
        Path | None, Parameter(help="YAML file of users: 'ada: {role: viewer|approver|operator, token: ...}'.")
    ] = None,
    allow_host: Annotated[
        tuple[str, ...], Parameter(help="Another name under which browsers reach the page; can be repeated.")
    ] = (),
    model: Annotated[str | None, Parameter(help="The model of new conversations.")] = None,
    team: Annotated[str | None, Parameter(help="The team of new conversations.")] = None,
    json_output: Annotated[bool, Parameter(name="--json", help="Print the page's address and token as JSON.")] = False,
) -> int:
    """Serve the page until a signal stops the command."""
    if host not in _LOOPBACK and users is None:
        raise CommandError(f"--host {host}: others can reach this address: add --users with their tokens", USAGE)
    log_to_stderr()
    # uvicorn reports every page that is still open when the server stops.
    logging.getLogger("uvicorn.error").addFilter(lambda line: "without completing response" not in line.getMessage())
    settings = Settings()
    make_folder(settings.state_folder)
    accounts = load_users(users) if users else owner_account(access_secret(settings.state_folder))
    agents = check_team(resolve_team(team, settings), settings)
    chosen = choose_model(model, settings)
    cipher = load_cipher(settings.state_folder)
    async with AsyncExitStack() as stack:
        listener = stack.enter_context(listen_on(host, port))
        endpoints = await stack.enter_async_context(use_servers(settings, notify=print_progress))
        redis = await stack.enter_async_context(Connection(endpoints.redis_url, cipher=cipher))
        feed = Feed(redis)
        template = Chat(
            client=await connect(endpoints, tools=load_tools(settings.tools)),
            task_queue=endpoints.task_queue,
            session="",
            model=chosen,
            team=agents,
            options=options_of(settings),
            feed=feed,
        )
        site = Site(
            template=template,
            feed=feed,
            state_folder=settings.state_folder,
            accounts=accounts,
            approver=load_approver(settings),
            hosts=_LOOPBACK | {host, *allow_host},
            temporal_ui=_namespace_page(endpoints),
            audit_database=settings.audit_database,
        )
        url = url_of(listener, host)
        token = "" if users else next(iter(accounts.values())).token

        def announce() -> None:
            if json_output:
                print_json({"url": url, "token": token or None})
                return
            stderr().print(f"Open {url} (Ctrl-C stops the page; sagas continue)", soft_wrap=True)
            if token:
                stderr().print(f"Log in with {token}", soft_wrap=True)

        # Pages stay connected until the server closes their connection.
        config = uvicorn.Config(
            site.app(),
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            timeout_graceful_shutdown=1,
        )
        await serve_http(config, listener, announce, on_stop=_end_streams)
    return 0


def _end_streams() -> None:
    """End the responses that stream events, as sse-starlette does on signals that uvicorn handles."""
    AppStatus.should_exit = True


def _namespace_page(endpoints: Endpoints) -> str | None:
    """The namespace's page in Temporal's web UI."""
    return endpoints.temporal_ui and f"{endpoints.temporal_ui}/namespaces/{quote(endpoints.namespace, safe='')}"
