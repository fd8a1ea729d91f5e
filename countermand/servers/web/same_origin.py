"""The checks that keep other websites out."""

import re

from starlette.datastructures import Headers, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from countermand.servers.access.failures import response_to
from countermand.servers.access.users import Denied

HEADERS = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
}
"""Sent with every response. No text can become a script: not from a model, a provider or a user."""


class SameOrigin:
    """Rejects requests from other websites, and sends the security headers.

    Args:
        app: The application.
        hosts: The names and addresses under which the page is served. Any other ``Host`` is rejected, which prevents
            DNS rebinding.
    """

    def __init__(self, app: ASGIApp, hosts: frozenset[str]) -> None:
        self._app = app
        self._hosts = hosts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
                MutableHeaders(scope=message).setdefault("cache-control", "private, no-cache")
            await send(message)

        problem = self._problem(Headers(scope=scope))
        app = response_to(Denied(problem)) if problem else self._app
        await app(scope, receive, send_with_headers)

    def _problem(self, headers: Headers) -> str:
        host = headers.get("host", "")
        if re.sub(r":\d+$", "", host).strip("[]").lower() not in self._hosts:
            return f"unknown host {host!r}: start the server with --allow-host for this name"
        # Browsers send it with every request that may have an effect; other clients send none.
        origin = headers.get("origin")
        if origin is not None and origin.partition("://")[2] != host:
            return "requests from other websites are not allowed"
        return ""
