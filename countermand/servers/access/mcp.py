"""Access control for an MCP server over HTTP. Over stdio there is none, as the client itself started the server."""

import logging
from collections.abc import Mapping
from typing import override

import mcp_types
import uvicorn
from fastmcp import FastMCP
from fastmcp.exceptions import ToolError
from fastmcp.server.auth import AccessToken, TokenVerifier
from fastmcp.server.dependencies import get_access_token
from fastmcp.server.middleware import CallNext, Middleware, MiddlewareContext
from fastmcp.tools.base import ToolResult
from starlette.middleware import Middleware as HttpMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

from countermand.saga.model.access import Ownership
from countermand.saga.model.types import Principal
from countermand.servers.access.control import AccessControl
from countermand.servers.access.failures import response_to
from countermand.servers.access.oidc import IdentityProviderUnavailable
from countermand.servers.access.users import AuthenticatedUser, Permission, RequestDenied

MAX_REQUEST_BYTES = 4 * 2**20


def caller() -> AuthenticatedUser | None:
    """The user of the MCP request that is being handled; None over stdio."""
    token = get_access_token()
    return AuthenticatedUser.model_validate(token.claims) if token else None


def http_config(
    server: FastMCP, access: AccessControl, tools: Mapping[str, Permission], tenant: str | None = None
) -> uvicorn.Config:
    """The configuration of ``serve_app`` for streamable HTTP at ``/mcp``.

    Args:
        server: The server.
        access: Authenticates the users, who need ``INSPECT`` for every request.
        tools: The additional permission that each tool needs. A tool that is not listed can't be called.
        tenant: The only tenant that is served; by default each user's own.
    """
    server.add_middleware(_ToolPermissionMiddleware(tools))
    app = server.http_app(
        auth=_BearerTokenVerifier(access),
        middleware=[HttpMiddleware(_admitting, access, tenant)],
        stateless_http=True,
        json_response=True,
        host_origin_protection="auto",
        max_request_body_size=MAX_REQUEST_BYTES,
    )
    # This one comes before the SDK's check of the token.
    app.add_middleware(_answering_denials)
    return uvicorn.Config(app, ws="none", lifespan="on", log_level="warning", timeout_graceful_shutdown=2)


class _BearerTokenVerifier(TokenVerifier):
    """Authenticates a bearer token. The user travels in the token's claims, from which ``caller`` reads them."""

    def __init__(self, access: AccessControl) -> None:
        super().__init__()
        self._access = access

    @override
    async def verify_token(self, token: str) -> AccessToken | None:
        try:
            user = await self._access.identify(token)
        except IdentityProviderUnavailable:
            # After a 401, a client would discard a token that may well be valid.
            raise
        except RequestDenied:
            return None
        return AccessToken(
            token=token, client_id=f"{user.principal.stored.tenant}/{user.account}", scopes=[], claims=user.model_dump()
        )


def _answering_denials(app: ASGIApp) -> ASGIApp:
    """Wrap an app so that a request that it denies gets the denial's status."""

    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await app(scope, receive, send)
        except RequestDenied as error:
            await response_to(error)(scope, receive, send)

    return answer


def _admitting(app: ASGIApp, access: AccessControl, tenant: str | None) -> ASGIApp:
    """Wrap an app so that each request is counted, needs ``INSPECT``, and comes from a user of the served tenant."""

    async def admit(scope: Scope, receive: Receive, send: Send) -> None:
        user = caller() if scope["type"] == "http" else None
        # A request without a user may pass here, because the SDK rejects it.
        if user:
            access.admit(user, Permission.INSPECT)
            # If only one tenant is served, a user of another tenant gets a 404.
            user.check(Permission.INSPECT, Ownership.of(Principal(tenant=tenant or user.tenant)), "server")
        await app(scope, receive, send)

    return admit


class _ToolPermissionMiddleware(Middleware):
    """Requires each tool's permission. A tool without a rule is denied, so a new one is not exposed by accident."""

    def __init__(self, tools: Mapping[str, Permission]) -> None:
        self._tools = tools

    @override
    async def on_call_tool(
        self,
        context: MiddlewareContext[mcp_types.CallToolRequestParams],
        call_next: CallNext[mcp_types.CallToolRequestParams, ToolResult],
    ) -> ToolResult:
        user = caller()
        permission = self._tools.get(context.message.name)
        if user is None or permission is None:
            raise ToolError(f"tool {context.message.name!r}: not found", log_level=logging.INFO)
        try:
            user.scope(permission)  # Raises if the role lacks the permission.
        except RequestDenied as error:
            raise ToolError(str(error), log_level=logging.INFO) from error
        return await call_next(context)
