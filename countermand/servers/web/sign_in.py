"""Browser sign-in, with a token or through an identity provider.

Either way, the browser gets a cookie with its user and a session id, signed by this server. A signature alone could not
be invalidated, so the cookie is valid only while its id is also listed in ``BrowserSessionStore``.
"""

import asyncio
import hmac
import math
import re
import time
from contextlib import suppress
from typing import Literal

from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import OctKey
from pydantic import BaseModel
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from countermand.servers.access.failures import response_to
from countermand.servers.access.oidc import IdentityProvider, SignInAttempt
from countermand.servers.access.users import AuthenticatedUser, NotFound, NotSignedIn, RequestDenied, token_hash
from countermand.servers.web.site import SiteContext

CALLBACK = "/auth/callback"
SESSION_SECONDS = 8 * 3600
"""How long a sign-in lasts. Until it ends, a change of the user's role at the provider has no effect on the page."""

_SIGN_IN_SECONDS = 600

# The names of the cookies: for a session, and for an attempt to sign in at the provider.
_SESSION = "countermand"
_SIGN_IN = "countermand_sign_in"

HEADERS = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
}
"""Security headers for every response. They keep text from a model, a provider or a user from running as a script."""


class _SessionCookie(BaseModel):
    """The content of a browser's cookie. ``token`` is the hash of the user's static token, if any."""

    id: str
    user: AuthenticatedUser
    token: str | None


async def user_of(site: SiteContext, request: Request) -> AuthenticatedUser:
    """The user of a request, by its bearer token or else its cookie. Raises ``RequestDenied``."""
    if "authorization" in request.headers:
        return await site.access.identify(_bearer(request))
    session = _session_of(site, request)
    if session is None:
        raise NotSignedIn("sign in, or send 'Authorization: Bearer TOKEN'")
    user = _current_user(site, session)
    if user is None or not await asyncio.to_thread(site.sign_ins.is_live, session.id):
        raise NotSignedIn("your session has ended: sign in again")
    return user


def _session_of(site: SiteContext, request: Request) -> _SessionCookie | None:
    """Return the session in a request's cookie, if this server has signed it. It may have ended since."""
    cookie = request.cookies.get(_cookie_name(site, request, _SESSION), "")
    return _verified(site, cookie, _SessionCookie)


def _current_user(site: SiteContext, session: _SessionCookie) -> AuthenticatedUser | None:
    """A session's user, unless their token or their provider has been removed. A token's role may have changed."""
    if session.token is None:
        # The identity provider has signed this user in, so the cookie is the only record of the user.
        return session.user if site.access.provider else None
    user = site.access.users.get(session.token)
    if user is None:
        return None
    return user.model_copy(update={"expires": session.user.expires})


async def methods(site: SiteContext, _request: Request) -> Response:
    """List the ways to sign in that this server offers."""
    return JSONResponse({"provider": site.access.provider is not None, "token": bool(site.access.users)})


async def with_token(site: SiteContext, request: Request) -> Response:
    """Exchange a valid bearer token for a session. A browser sends its cookie by itself, and no script can read it."""
    user = await site.access.identify(_bearer(request))
    digest = token_hash(_bearer(request))
    # A session that began with a static token must end when that token is removed. A JWT is in no such list.
    static_token = digest if digest in site.access.users else None
    return await _with_session(JSONResponse({}), site, request, user, static_token)


async def to_provider(site: SiteContext, request: Request) -> Response:
    """Send the browser to the identity provider."""
    url, attempt = await _provider(site).begin_sign_in(site.url_for(request) + CALLBACK)
    signed = _signed(site, attempt, _SIGN_IN_SECONDS)
    return _with_cookie(RedirectResponse(url, 303), site, request, _SIGN_IN, signed, seconds=_SIGN_IN_SECONDS)


async def from_provider(site: SiteContext, request: Request) -> Response:
    """Start the session of a browser that returns from the identity provider."""
    try:
        user = await _returned_user(site, request)
    except RequestDenied as error:
        return PlainTextResponse(f"You are not signed in: {error}.", error.status)
    # The session outlasts the ID token, which only proves the sign-in.
    user = user.model_copy(update={"expires": None})
    response = await _with_session(RedirectResponse("/", 303), site, request, user, None)
    return _with_cookie(response, site, request, _SIGN_IN, "", seconds=0)


async def sign_out(site: SiteContext, request: Request) -> Response:
    """End the browser's session, so that no copy of its cookie is valid any more, and delete the cookie."""
    await _end_session(site, request)
    return _with_cookie(JSONResponse({}), site, request, _SESSION, "", seconds=0)


async def _with_session(
    response: Response, site: SiteContext, request: Request, user: AuthenticatedUser, token: str | None
) -> Response:
    """Begin a session, and add its cookie to a response. The session ends no later than the user's token."""
    # The new cookie replaces an earlier one, so a later sign-out could no longer end the earlier session.
    await _end_session(site, request)
    expires = min(time.time() + SESSION_SECONDS, user.expires or math.inf)
    session_id = await asyncio.to_thread(site.sign_ins.begin, expires)
    session = _SessionCookie(id=session_id, user=user.model_copy(update={"expires": expires}), token=token)
    seconds = math.ceil(expires - time.time())
    return _with_cookie(response, site, request, _SESSION, _signed(site, session, seconds), seconds=seconds)


async def _end_session(site: SiteContext, request: Request) -> None:
    if session := _session_of(site, request):
        await asyncio.to_thread(site.sign_ins.end, session.id)


async def _returned_user(site: SiteContext, request: Request) -> AuthenticatedUser:
    """Return the user whom the provider has sent back with a code. Raises ``RequestDenied``."""
    provider = _provider(site)
    params = request.query_params
    cookie = request.cookies.get(_cookie_name(site, request, _SIGN_IN), "")
    attempt = _verified(site, cookie, SignInAttempt)
    # The state proves that this browser began the sign-in. Otherwise a link could sign a victim in as someone else.
    if attempt is None or not hmac.compare_digest(attempt.state.encode(), params.get("state", "").encode()):
        raise NotSignedIn("this sign-in has expired, or began in another browser: open the page again")
    if "code" not in params:
        raise NotSignedIn(f"the identity provider answered {params.get('error', 'without a code')}")
    return await provider.finish_sign_in(site.url_for(request) + CALLBACK, params["code"], attempt)


def _provider(site: SiteContext) -> IdentityProvider:
    if site.access.provider is None:
        raise NotFound("identity provider")
    return site.access.provider


def _bearer(request: Request) -> str:
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token if scheme.lower() == "bearer" else ""


def _cookie_name(site: SiteContext, request: Request, name: str) -> str:
    """Return a cookie's name. With TLS it gets the prefix that keeps other subdomains from setting it."""
    return f"__Host-{name}" if site.url_for(request).startswith("https:") else name


def _with_cookie(
    response: Response, site: SiteContext, request: Request, name: str, value: str, *, seconds: int
) -> Response:
    """Set a cookie that no script can read. With ``seconds=0``, the browser deletes it."""
    # The provider's redirect comes from another website, and must carry the cookie of the attempt.
    same_site: Literal["lax", "strict"] = "lax" if name == _SIGN_IN else "strict"
    full_name = _cookie_name(site, request, name)
    uses_tls = full_name != name
    response.set_cookie(full_name, value, max_age=seconds, httponly=True, samesite=same_site, secure=uses_tls)
    return response


def _key(site: SiteContext, model: type[BaseModel]) -> OctKey:
    """Derive the signing key for one kind of cookie, so that no cookie is valid as another kind."""
    return OctKey.import_key(hmac.digest(site.secret.encode(), f"cookie {model.__name__}".encode(), "sha256"))


def _signed(site: SiteContext, value: BaseModel, seconds: int) -> str:
    claims = {"exp": int(time.time()) + seconds, "value": value.model_dump(mode="json")}
    return jwt.encode({"alg": "HS256"}, claims, _key(site, type(value)))


def _verified[ModelT: BaseModel](site: SiteContext, cookie: str, model: type[ModelT]) -> ModelT | None:
    """Return the value in a cookie from ``_signed``; None if the cookie is missing, forged or expired."""
    with suppress(JoseError, ValueError, TypeError):
        claims = jwt.decode(cookie, _key(site, model), algorithms=["HS256"]).claims
        if claims["exp"] > time.time():
            return model.model_validate(claims["value"])
    return None


# The checks that keep other websites out.


class SameOriginMiddleware:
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
        app = response_to(RequestDenied(problem)) if problem else self._app
        await app(scope, receive, send_with_headers)

    def _problem(self, headers: Headers) -> str:
        """Return why a request is rejected; empty if it is not."""
        host = headers.get("host", "")
        # Without the port, and without the brackets of an IPv6 address.
        host_name = re.sub(r":\d+$", "", host).strip("[]").lower()
        if host_name not in self._hosts:
            return f"unknown host {host!r}: start the server with --allow-host for this name"
        # Browsers send an origin with every request that may have an effect; other clients send none.
        origin = headers.get("origin")
        if origin is not None and origin.partition("://")[2] != host:
            return "requests from other websites are not allowed"
        return ""
