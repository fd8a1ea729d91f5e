"""Browser sign-in, with a token or through an identity provider.

Either way, the browser gets a cookie with its user and a session id, encrypted by this server. A cookie alone could not
be invalidated, so it is valid only while its id is also listed in ``BrowserSessionStore``.

A provider does not tell us when a user loses a role. So what it has said about a user holds for five minutes, and the
page then has to ``renew`` its session, for which the provider is asked again.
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
from joserfc.jwe import JWERegistry
from joserfc.jwk import OctKey
from pydantic import BaseModel
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from countermand.servers.access.failures import response_to
from countermand.servers.access.oidc import IdentityProvider, ProviderSignIn, SignInAttempt
from countermand.servers.access.users import AuthenticatedUser, NotFound, NotSignedIn, RequestDenied, token_hash
from countermand.servers.web.site import SiteContext

CALLBACK = "/auth/callback"
SESSION_SECONDS = 8 * 3600
"""How long a sign-in lasts, however often it is renewed."""

ROLE_SECONDS = 300
"""How long the provider's answer about a user holds."""

_SIGN_IN_SECONDS = 600

# The names of the cookies: for a session, for its renewal, and for an attempt to sign in at the provider.
_SESSION = "countermand"
_RENEWAL = "countermand_renewal"
_SIGN_IN = "countermand_sign_in"

_ENCRYPTION = JWERegistry(algorithms=["dir", "A256GCM"])

_ENDED = "your session has ended: sign in again"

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
    """The content of a browser's cookie.

    Attributes:
        ends: When the session ends, in seconds since 1970. Its ``user`` may expire earlier.
        token: The hash of the user's static token, if any.
    """

    id: str
    ends: float
    user: AuthenticatedUser
    token: str | None


class _RenewalCookie(BaseModel):
    """The provider's refresh token for a session. It may be so long that it needs a cookie of its own."""

    session_id: str
    refresh_token: str


async def user_of(site: SiteContext, request: Request) -> AuthenticatedUser:
    """The user of a request, by its bearer token or else its cookie. Raises ``RequestDenied``."""
    if "authorization" in request.headers:
        return await site.access.identify(_bearer(request))
    session = await _live_session(site, request)
    user = _current_user(site, session)
    if user is None or (user.expires or math.inf) <= time.time():
        raise NotSignedIn(_ENDED)
    return user


async def _live_session(site: SiteContext, request: Request) -> _SessionCookie:
    """Return the session in a request's cookie. Raises ``NotSignedIn`` if there is none, or it has ended."""
    session = _read_cookie(site, request, _SESSION, _SessionCookie)
    if session is None:
        raise NotSignedIn("sign in, or send 'Authorization: Bearer TOKEN'")
    if not await asyncio.to_thread(site.sign_ins.is_live, session.id):
        raise NotSignedIn(_ENDED)
    return session


def _current_user(site: SiteContext, session: _SessionCookie) -> AuthenticatedUser | None:
    """A session's user, unless their token or their provider has been removed. A token's role may have changed."""
    if session.token is None:
        # The identity provider has signed this user in, so the cookie is the only record of the user.
        return session.user if site.access.provider else None
    return site.access.users.get(session.token)


async def methods(site: SiteContext, _request: Request) -> Response:
    """List the ways to sign in that this server offers."""
    return JSONResponse({"provider": site.access.provider is not None, "token": bool(site.access.users)})


async def with_token(site: SiteContext, request: Request) -> Response:
    """Exchange a valid bearer token for a session. A browser sends its cookie by itself, and no script can read it."""
    user = await site.access.identify(_bearer(request))
    digest = token_hash(_bearer(request))
    # A session that began with a static token must end when that token is removed. A JWT is in no such list.
    static_token = digest if digest in site.access.users else None
    session = await _begin_session(site, request, user, static_token, user.expires or math.inf)
    return _with_cookie(JSONResponse({}), site, request, _SESSION, session, until=session.ends)


async def to_provider(site: SiteContext, request: Request) -> Response:
    """Send the browser to the identity provider."""
    url, attempt = await _provider(site).begin_sign_in(site.url_for(request) + CALLBACK)
    until = time.time() + _SIGN_IN_SECONDS
    return _with_cookie(RedirectResponse(url, 303), site, request, _SIGN_IN, attempt, until=until)


async def from_provider(site: SiteContext, request: Request) -> Response:
    """Start the session of a browser that returns from the identity provider."""
    try:
        signed_in = await _returned_user(site, request)
    except RequestDenied as error:
        return PlainTextResponse(f"You are not signed in: {error}.", error.status)
    session = await _begin_session(site, request, signed_in.user, None, math.inf)
    response = _confirming(RedirectResponse("/", 303), site, request, session, signed_in)
    return _without_cookie(response, site, request, _SIGN_IN)


async def renew(site: SiteContext, request: Request) -> Response:
    """Ask the provider about a session's user again. A provider may accept each refresh token only once."""
    session = await _live_session(site, request)
    renewal = _read_cookie(site, request, _RENEWAL, _RenewalCookie)
    if renewal is None or renewal.session_id != session.id:
        raise NotSignedIn("this session has no refresh token from the identity provider: sign in again")
    return _confirming(JSONResponse({}), site, request, session, await _provider(site).refresh(renewal.refresh_token))


async def sign_out(site: SiteContext, request: Request) -> Response:
    """End the browser's session, so that no copy of its cookies is valid any more, and delete them."""
    await _end_session(site, request)
    response = _without_cookie(JSONResponse({}), site, request, _RENEWAL)
    return _without_cookie(response, site, request, _SESSION)


async def _begin_session(
    site: SiteContext, request: Request, user: AuthenticatedUser, token: str | None, ends_by: float
) -> _SessionCookie:
    # The new cookie replaces an earlier one, so a later sign-out could no longer end the earlier session.
    await _end_session(site, request)
    ends = min(time.time() + SESSION_SECONDS, ends_by)
    return _SessionCookie(id=await asyncio.to_thread(site.sign_ins.begin, ends), ends=ends, user=user, token=token)


async def _end_session(site: SiteContext, request: Request) -> None:
    if session := _read_cookie(site, request, _SESSION, _SessionCookie):
        await asyncio.to_thread(site.sign_ins.end, session.id)


def _confirming(
    response: Response, site: SiteContext, request: Request, session: _SessionCookie, signed_in: ProviderSignIn
) -> Response:
    """Add the cookies of a session whose user the provider has just confirmed."""
    # The ID token's own lifetime may be seconds or hours.
    user = signed_in.user.model_copy(update={"expires": time.time() + ROLE_SECONDS})
    if signed_in.refresh_token:
        renewal = _RenewalCookie(session_id=session.id, refresh_token=signed_in.refresh_token)
        _with_cookie(response, site, request, _RENEWAL, renewal, until=session.ends)
    return _with_cookie(
        response, site, request, _SESSION, session.model_copy(update={"user": user}), until=session.ends
    )


async def _returned_user(site: SiteContext, request: Request) -> ProviderSignIn:
    """Return the user whom the provider has sent back with a code. Raises ``RequestDenied``."""
    provider = _provider(site)
    params = request.query_params
    attempt = _read_cookie(site, request, _SIGN_IN, SignInAttempt)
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
    response: Response, site: SiteContext, request: Request, name: str, value: BaseModel, *, until: float
) -> Response:
    """Set an encrypted cookie that no script can read, and that is valid until a time in seconds since 1970."""
    claims = {"exp": math.ceil(until), "value": value.model_dump(mode="json")}
    sealed = jwt.encode({"alg": "dir", "enc": "A256GCM"}, claims, _key(site, name), registry=_ENCRYPTION)
    # The provider's redirect comes from another website, and must carry the cookie of the attempt.
    same_site: Literal["lax", "strict"] = "lax" if name == _SIGN_IN else "strict"
    full_name = _cookie_name(site, request, name)
    seconds = math.ceil(until - time.time())
    response.set_cookie(full_name, sealed, max_age=seconds, httponly=True, samesite=same_site, secure=full_name != name)
    return response


def _without_cookie(response: Response, site: SiteContext, request: Request, name: str) -> Response:
    full_name = _cookie_name(site, request, name)
    response.delete_cookie(full_name, httponly=True, secure=full_name != name)
    return response


def _read_cookie[ModelT: BaseModel](
    site: SiteContext, request: Request, name: str, model: type[ModelT]
) -> ModelT | None:
    """Return the value that ``_with_cookie`` has set; None if the cookie is missing, forged or expired."""
    sealed = request.cookies.get(_cookie_name(site, request, name), "")
    with suppress(JoseError, ValueError, TypeError):
        claims = jwt.decode(sealed, _key(site, name), registry=_ENCRYPTION).claims
        if claims["exp"] > time.time():
            return model.model_validate(claims["value"])
    return None


def _key(site: SiteContext, cookie_name: str) -> OctKey:
    """Derive the key for one kind of cookie, so that no cookie is valid as another kind."""
    return OctKey.import_key(hmac.digest(site.secret.encode(), f"cookie {cookie_name}".encode(), "sha256"))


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
