"""An OpenID Connect provider: it signs browsers in (code flow with PKCE), and issues the JWTs of API clients."""

import math
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from typing import NamedTuple

import httpx2
from authlib.common.errors import AuthlibBaseError
from authlib.integrations.starlette_client import StarletteIntegration, StarletteOAuth2App
from joserfc import jwt
from joserfc.errors import InvalidKeyIdError, JoseError
from joserfc.jwk import Key, KeySet, import_key
from joserfc.jws import JWSRegistry
from pydantic import BaseModel, JsonValue

from countermand.saga.model.exception_formatting import as_one_line
from countermand.servers.access.users import (
    AuthenticatedUser,
    NotSignedIn,
    RequestDenied,
    UserRole,
    account_of,
    tenant_of,
)
from countermand.settings import Settings

# Only signatures by a private key: neither "none", nor an HMAC whose secret is the public key (RFC 8725, section 2.1).
_SIGNATURES = JWSRegistry(
    # Most providers call Ed25519 by its older name, EdDSA.
    algorithms=["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "Ed25519", "EdDSA"],
    # A token's header may have fields that the library does not know.
    strict_check_header=False,
)
_CLOCK_SKEW = 30

_KEYS_MAX_AGE = 600
"""Seconds after which the provider's keys are read again."""

_KEYS_MIN_AGE = 10
"""Seconds after which a token with an unknown key makes them be read again. Anyone can send such a token."""


class IdentityProviderUnavailable(RequestDenied):
    """The identity provider does not respond, so a token can't be checked."""

    status = 503


class SignInAttempt(BaseModel):
    """The secrets of one attempt to sign in, which its browser keeps until it returns from the provider."""

    state: str
    nonce: str
    code_verifier: str


class ProviderSignIn(NamedTuple):
    """A user whom the provider has just confirmed, and the token with which to ask again, if it has issued one."""

    user: AuthenticatedUser
    refresh_token: str


class IdentityProvider:
    """The provider of the settings ``oidc_*``. It is first contacted when it is needed."""

    def __init__(self, settings: Settings, client_secret: str = "") -> None:
        self._settings = settings
        self._client = StarletteOAuth2App(
            StarletteIntegration("oidc"),
            client_id=settings.oidc_client_id,
            client_secret=client_secret or None,
            server_metadata_url=f"{settings.oidc_issuer.rstrip('/')}/.well-known/openid-configuration",
            client_kwargs={"scope": settings.oidc_scope, "code_challenge_method": "S256"},
        )
        self._keys = KeySet([])
        self._keys_read = -math.inf

    def account_of(self, name: str) -> str:
        """The account of the user who has this name at the provider."""
        return account_of(self._settings.oidc_issuer, name)

    async def verify(self, token: str) -> AuthenticatedUser:
        """The user of a bearer JWT.

        Raises:
            NotSignedIn: The token is expired, not signed by the provider, or for another audience.
            RequestDenied: The token names no role, or the provider is unavailable.
        """
        audience = self._settings.oidc_audience or self._settings.oidc_client_id
        with self._errors():
            return self._user(await self._claims(token, audience))

    async def begin_sign_in(self, callback: str) -> tuple[str, SignInAttempt]:
        """Start a sign-in. Return the provider's URL for the browser, and the secrets to check at ``callback``."""
        with self._errors():
            started = await self._client.create_authorization_url(callback)
        return started["url"], SignInAttempt.model_validate(started)

    async def finish_sign_in(self, callback: str, code: str, attempt: SignInAttempt) -> ProviderSignIn:
        """Exchange an authorization code for an ID token and return its user. Raises as ``verify`` does."""
        with self._errors():
            tokens = await self._client.fetch_access_token(callback, code=code, code_verifier=attempt.code_verifier)
            claims = await self._claims(tokens.get("id_token", ""), self._settings.oidc_client_id)
            if claims.get("nonce") != attempt.nonce:
                raise NotSignedIn("the provider's answer belongs to another sign-in: try again")
            return ProviderSignIn(self._user(claims), tokens.get("refresh_token", ""))

    async def refresh(self, refresh_token: str) -> ProviderSignIn:
        """Ask for a new ID token, which has the user's current role. Raises as ``verify`` does."""
        with self._errors():
            tokens = await self._client.fetch_access_token(grant_type="refresh_token", refresh_token=refresh_token)
            claims = await self._claims(tokens.get("id_token", ""), self._settings.oidc_client_id)
            # A provider that does not rotate its refresh tokens sends none.
            return ProviderSignIn(self._user(claims), tokens.get("refresh_token", refresh_token))

    async def _claims(self, token: str, audience: str) -> dict[str, JsonValue]:
        """Check a JWT's signature, issuer, audience and expiry, and return its claims."""
        try:
            claims = jwt.decode(token, await self._keys_newer_than(_KEYS_MAX_AGE), registry=_SIGNATURES).claims
        except InvalidKeyIdError:
            # The provider may have rotated its keys since they were read.
            claims = jwt.decode(token, await self._keys_newer_than(_KEYS_MIN_AGE), registry=_SIGNATURES).claims
        jwt.JWTClaimsRegistry(
            leeway=_CLOCK_SKEW,
            iss={"essential": True, "value": self._settings.oidc_issuer},
            aud={"essential": True, "value": audience},
            exp={"essential": True},
        ).validate(claims)
        return claims

    async def _keys_newer_than(self, seconds: float) -> KeySet:
        if time.monotonic() - self._keys_read > seconds:
            published = await self._client.fetch_jwk_set(force=True)
            usable: list[Key] = []
            for key in published["keys"]:
                # One key of an unknown type or curve must not lock everybody out (RFC 7517, section 5).
                with suppress(JoseError, KeyError, ValueError):
                    usable.append(import_key(key))
            self._keys = KeySet(usable)
            self._keys_read = time.monotonic()
        return self._keys

    def _user(self, claims: Mapping[str, JsonValue]) -> AuthenticatedUser:
        """Build the user from a verified token's claims. Raises ``RequestDenied`` if they don't admit the user."""
        settings = self._settings
        role_claim = _claim(claims, settings.oidc_role_claim)
        named_roles = role_claim if isinstance(role_claim, list) else [role_claim]
        # In the order of ``UserRole``, so the last is the most trusted.
        roles = [role for role in UserRole if role in named_roles]
        if not roles and not settings.oidc_admit_customers:
            raise RequestDenied(f"the claim {settings.oidc_role_claim!r} names none of the roles {', '.join(UserRole)}")
        if settings.oidc_user_claim == "email" and claims.get("email_verified") is not True:
            # Otherwise someone could register with another person's address, and get that person's account.
            raise RequestDenied("the provider has not verified your e-mail address")

        # An installation that sets ``oidc_tenant_claim`` has tenants, so ``_name_in`` refuses a token without that
        # claim. Otherwise the claim is optional, and a token without it belongs to the default tenant.
        has_tenant = "oidc_tenant_claim" in settings.model_fields_set or settings.oidc_tenant_claim in claims
        return AuthenticatedUser(
            name=self.account_of(_name_in(claims, settings.oidc_user_claim)),
            tenant=tenant_of(_name_in(claims, settings.oidc_tenant_claim)) if has_tenant else "default",
            role=roles[-1] if roles else UserRole.CUSTOMER,
            display_name=str(claims.get("name") or claims.get("email") or "")[:100],
            expires=float(str(claims["exp"])) + _CLOCK_SKEW,
        )

    @contextmanager
    def _errors(self) -> Generator[None]:
        """Convert the libraries' errors: an unreachable provider becomes a 503, and a bad token a 401."""
        try:
            yield
        except httpx2.HTTPError as error:
            problem = error.response.status_code if isinstance(error, httpx2.HTTPStatusError) else type(error).__name__
            raise IdentityProviderUnavailable(f"the identity provider is unavailable ({problem}): try again") from error
        except (JoseError, AuthlibBaseError, ValueError, TypeError) as error:
            raise NotSignedIn(f"the token was refused: {as_one_line(error)}") from error


def _claim(claims: Mapping[str, JsonValue], name: str) -> JsonValue:
    """A claim by its name, which may be a URL, or by its path, such as Keycloak's ``realm_access.roles``."""
    if name in claims:
        return claims[name]
    first, _, rest = name.partition(".")
    inner = claims.get(first)
    return _claim(inner, rest) if isinstance(inner, dict) else None


def _name_in(claims: Mapping[str, JsonValue], name: str) -> str:
    """Return a claim that names a user or tenant. Raises ``RequestDenied`` unless it is a string or an integer."""
    value = _claim(claims, name)
    # Not ``isinstance``, for which True is an ``int``.
    if type(value) not in {str, int} or value == "":
        raise RequestDenied(f"the token needs the claim {name!r}, with one name as its value")
    return str(value)
