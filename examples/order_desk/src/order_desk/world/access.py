"""Who may call the simulator: neither web pages nor, with a token, other users of the machine."""

import base64
import binascii
import secrets

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from order_desk.world.errors import ApiError

WORLD_TOKEN = "COUNTERMAND_WORLD_TOKEN"  # noqa: S105 - the name of a variable
LOOPBACK = frozenset({"127.0.0.1", "localhost", "[::1]"})
_JSON = "application/json"

CHALLENGE = "/bank/3ds/"
"""The one page for browsers. Its address is its only credential, as at a real bank."""


class Access:
    """Refuses requests before any of them is handled.

    Args:
        app: Handles the allowed requests.
        token: The required password (HTTP Basic, RFC 7617); without one, only requests to a loopback name are allowed.
    """

    def __init__(self, app: ASGIApp, token: str = "") -> None:
        self._app = app
        self._token = token.encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request, or refuse it."""
        if scope["type"] == "http" and not scope["path"].startswith(CHALLENGE):
            try:
                self._check(Headers(scope=scope), str(scope["path"]))
            except ApiError as error:
                refusal = Response(error.body.model_dump_json(), error.status, media_type=_JSON)
                await refusal(scope, receive, send)
                return
        await self._app(scope, receive, send)

    def _check(self, headers: Headers, path: str) -> None:
        if "origin" in headers:
            # Browsers send it with every request of a page that could change something.
            raise ApiError(403, "origin_forbidden", "Web pages can't call the simulator.")
        # The wires of real providers use other types. Their credentials are in a header that no web page can send.
        if not path.startswith("/wires/") and not headers.get("content-type", _JSON).startswith(_JSON):
            raise ApiError(415, "content_type_invalid", f"Send {_JSON}.")
        if self._token:
            if path != "/healthz" and not secrets.compare_digest(_password(headers), self._token):
                raise ApiError(401, "token_invalid", f"Use the URL with its token: http://:TOKEN@host ({WORLD_TOKEN}).")
        elif headers.get("host", "").rpartition(":")[0] not in LOOPBACK:
            # A page can give its own host name a loopback address (DNS rebinding).
            raise ApiError(403, "host_forbidden", f"Without {WORLD_TOKEN}, use the address http://127.0.0.1.")


def _password(headers: Headers) -> bytes:
    """The token: as the password, in the API key of Stripe's client, or as the access key's id of AWS's."""
    scheme, _, credentials = headers.get("authorization", "").partition(" ")
    if scheme == "Bearer":
        return credentials.removeprefix("sk_test_").encode()
    if scheme == "AWS4-HMAC-SHA256":
        return credentials.removeprefix("Credential=").partition("/")[0].encode()
    try:
        decoded = base64.b64decode(credentials, validate=True)
    except binascii.Error:
        return b""
    return decoded.partition(b":")[2] if scheme.lower() == "basic" else b""
