"""The protocols' routes. AG-UI and A2A are served if their packages are installed: ``countermand[protocols]``."""

import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from importlib.util import find_spec

from pydantic import ValidationError
from sse_starlette.sse import EventSourceResponse
from starlette.authentication import SimpleUser
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from countermand.agents.team.packs import pack_of
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import JsonObject
from countermand.saga.model.wording import as_one_line
from countermand.servers.web.access import Role, User, user_of
from countermand.servers.web.actions import failure
from countermand.servers.web.protocols.responses import ResponseRequest, respond
from countermand.servers.web.protocols.turns import Turns

Endpoint = Callable[[Request], Awaitable[Response]]


def protocol_routes(turns: Turns) -> list[Route]:
    """The routes of all protocols that can be served; for operators, since every message may have effects."""
    routes = [Route("/v1/responses", _for_operators(partial(_responses, turns)), methods=["POST"])]
    if find_spec("ag_ui"):
        routes.append(Route("/agui", _for_operators(partial(_agui, turns)), methods=["POST"]))
    if find_spec("a2a"):
        routes += _a2a(turns)
    return routes


def _for_operators(endpoint: Callable[[Request, User], Awaitable[Response]]) -> Endpoint:
    async def handle(request: Request) -> Response:
        user = user_of(request)
        if user is None or not user.role.includes(Role.OPERATOR):
            return failure("this needs the token of an operator", 403 if user else 401)
        if request.headers.get("content-type", "").partition(";")[0] != "application/json":
            return failure("the content type must be application/json", 415)
        return await endpoint(request, user)

    return handle


async def _responses(turns: Turns, request: Request, user: User) -> Response:
    try:
        asked = ResponseRequest.model_validate_json(await request.body())
        events = respond(turns, asked, user.name)
        # The first event has the turn, which may have been refused.
        first = await anext(events)
        if asked.stream:
            return EventSourceResponse(_named(first, events))
        last = first
        async for event in events:
            last = event
        return JSONResponse(last["response"])
    except (ValidationError, CountermandError) as error:
        answer: JsonObject = {"error": {"message": as_one_line(error), "type": "invalid_request_error"}}
        return JSONResponse(answer, status_code=400)


async def _named(first: JsonObject, events: AsyncGenerator[JsonObject]) -> AsyncGenerator[dict[str, str]]:
    yield {"event": str(first["type"]), "data": json.dumps(first)}
    async for event in events:
        yield {"event": str(event["type"]), "data": json.dumps(event)}


async def _agui(turns: Turns, request: Request, user: User) -> Response:
    from ag_ui.core import RunAgentInput  # noqa: PLC0415 - an optional package

    from countermand.servers.web.protocols.agui import Run  # noqa: PLC0415

    try:
        given = RunAgentInput.model_validate_json(await request.body())
    except ValidationError as error:
        return failure(as_one_line(error), 422)

    async def encoded() -> AsyncGenerator[dict[str, str]]:
        async for event in Run(turns, given, user.name).events():
            yield {"data": event.model_dump_json(by_alias=True)}

    # The protocol's own client finds the end of an event only by these line ends.
    return EventSourceResponse(encoded(), sep="\n")


def _a2a(turns: Turns) -> list[Route]:
    from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes  # noqa: PLC0415 - an optional package

    from countermand.servers.web.protocols.a2a import Tasks, agent_card  # noqa: PLC0415

    (rpc,) = create_jsonrpc_routes(Tasks(turns), "/a2a")

    async def call(request: Request, user: User) -> Response:
        request.scope["user"] = SimpleUser(user.name)  # where the package looks for it
        return await rpc.endpoint(request)

    async def card(request: Request) -> Response:
        (route,) = create_agent_card_routes(
            agent_card(str(request.base_url).rstrip("/"), pack_of(turns.template.client))
        )
        return await route.endpoint(request)

    return [
        Route("/a2a", _for_operators(call), methods=["POST"]),
        Route("/.well-known/agent-card.json", card),
    ]
