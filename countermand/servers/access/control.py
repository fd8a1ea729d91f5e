"""Authenticates a request's token, and counts the request against its user's quota."""

from collections.abc import Mapping
from dataclasses import dataclass

from countermand.servers.access.oidc import IdentityProvider
from countermand.servers.access.users import (
    AuthenticatedUser,
    NotSignedIn,
    Permission,
    RequestQuotas,
    is_id,
    token_hash,
)


@dataclass(frozen=True)
class AccessControl:
    """Authenticates a server's users, and checks their roles and quotas.

    Attributes:
        users: The users with static tokens, by ``token_hash``.
        quotas: The rate limits of the users.
        provider: The OpenID Connect provider that authenticates all other users.
    """

    users: Mapping[str, AuthenticatedUser]
    quotas: RequestQuotas
    provider: IdentityProvider | None = None

    async def identify(self, token: str) -> AuthenticatedUser:
        """The user of a static token or a JWT. Raises ``RequestDenied``."""
        if not token:
            raise NotSignedIn("sign in, or send 'Authorization: Bearer TOKEN'")
        # The time of this look-up depends on the hash, which tells nothing about a token.
        if user := self.users.get(token_hash(token)):
            return user
        may_be_jwt = "." in token
        if self.provider is None or not may_be_jwt:
            raise NotSignedIn("the token is unknown")
        return await self.provider.verify(token)

    def account_named(self, name: str) -> str:
        """Return the account of a user whose name an operator has typed, as in a search.

        A name that can't be an account, such as an e-mail address, is taken for the user's name at the provider.
        """
        if self.provider and not is_id(name):
            return self.provider.account_of(name)
        return name

    def admit(self, user: AuthenticatedUser, permission: Permission) -> None:
        """Count a request, and check that the user's role allows it. Raises ``RequestDenied``."""
        self.quotas.spend(user)
        user.scope(permission)  # Raises if the role lacks the permission.
