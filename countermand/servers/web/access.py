"""Who may use the page: users with roles, and the checks that keep other websites out."""

import getpass
import hmac
import re
from enum import StrEnum
from http.cookies import SimpleCookie
from pathlib import Path
from urllib.parse import urlsplit

import yaml
from pydantic import Field, TypeAdapter, ValidationError
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import ID_PATTERN, Frozen
from countermand.saga.model.wording import as_one_line

COOKIE = "countermand"
"""The cookie that has a browser's token. Scripts can't read it, and no other website's request carries it."""

_USER = "countermand.user"
"""The key of a request's user in its ASGI scope."""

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


class UsersInvalid(CountermandError):
    """The file of users is invalid; the message names the user and the field, and never a token."""


class Role(StrEnum):
    """What a user may do. Each role includes the ones before it."""

    VIEWER = "viewer"
    APPROVER = "approver"
    OPERATOR = "operator"

    def includes(self, other: "Role") -> bool:
        """Whether this role may do what the other one may."""
        roles = [*Role]
        return roles.index(self) >= roles.index(other)


class Account(Frozen):
    """A user in the file of users."""

    role: Role
    token: str = Field(min_length=24, description="A random secret, of which the user has the only copy.")


class User(Frozen):
    """The user of a request."""

    name: str
    role: Role


_ACCOUNTS = TypeAdapter(dict[str, Account])


def load_users(path: Path) -> dict[str, Account]:
    """Read users from a YAML file with a line per user: ``ada: {role: operator, token: ...}``.

    Raises:
        UsersInvalid: The file can't be read, or a user is invalid.
    """
    try:
        accounts = _ACCOUNTS.validate_python(yaml.safe_load(path.read_text("utf-8")))
    except (OSError, UnicodeDecodeError) as error:
        raise UsersInvalid(f"users {path}: {as_one_line(error)}") from error
    except yaml.YAMLError:
        # The parser's message quotes the line, which may have a token.
        raise UsersInvalid(f"users {path}: not valid YAML") from None
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        raise UsersInvalid(f"users {path}: {': '.join(map(str, first['loc'])) or 'file'}: {first['msg']}") from None
    if not accounts:
        raise UsersInvalid(f"users {path}: the file has no user")
    for name in accounts:
        if not re.fullmatch(ID_PATTERN, name):
            raise UsersInvalid(f"users {path}: {name!r}: use 1 to 64 letters, digits, dots, underscores or dashes")
    return accounts


def owner_account(secret: str) -> dict[str, Account]:
    """The account of who runs the server, for a page without a file of users. Its token follows from the secret.

    It needs one on loopback too, which is open to every user of the machine.
    """
    name = getpass.getuser()
    token = hmac.new(secret.encode(), b"countermand web", "sha256").hexdigest()
    return {name if re.fullmatch(ID_PATTERN, name) else "operator": Account(role=Role.OPERATOR, token=token)}


class Guard:
    """Rejects requests from other websites, finds each request's user, and sends the security headers.

    Args:
        app: The application.
        accounts: The users by name.
        hosts: The names and addresses under which the page is served. Any other ``Host`` is rejected, which prevents
            DNS rebinding.
    """

    def __init__(self, app: ASGIApp, accounts: dict[str, Account], hosts: frozenset[str]) -> None:
        self._app = app
        self._accounts = accounts
        self._hosts = hosts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        headers = Headers(scope=scope)
        app = self._app
        if problem := self._problem(headers):
            app = JSONResponse({"error": problem}, status_code=403)
        else:
            scope[_USER] = self._user_of(headers)
        await app(scope, receive, send_with_headers)

    def _problem(self, headers: Headers) -> str:
        host = headers.get("host", "")
        if urlsplit(f"//{host}").hostname not in self._hosts:
            return f"unknown host {host!r}: start the server with --allow-host for this name"
        # Browsers send it with every request that may have an effect; other clients send none.
        origin = headers.get("origin")
        if origin is not None and urlsplit(origin).netloc != host:
            return f"requests from {origin} are not allowed"
        return ""

    def _user_of(self, headers: Headers) -> User | None:
        scheme, _, bearer = headers.get("authorization", "").partition(" ")
        cookie = SimpleCookie(headers.get("cookie", "")).get(COOKIE)
        token = bearer if scheme.lower() == "bearer" else cookie.value if cookie else ""
        return _find_user(self._accounts, token)


def _find_user(accounts: dict[str, Account], token: str) -> User | None:
    """The user with a token. Takes the same time whether or not a part of it is right."""
    matching = [name for name, item in accounts.items() if hmac.compare_digest(item.token.encode(), token.encode())]
    return User(name=matching[0], role=accounts[matching[0]].role) if matching else None


def user_of(connection: HTTPConnection) -> User | None:
    """The user of a request, as ``Guard`` found it."""
    user = connection.scope.get(_USER)
    return user if isinstance(user, User) else None
