"""What every request passes first: its token is checked, and counted against its user's quota."""

from collections.abc import Mapping
from dataclasses import dataclass

from countermand.servers.access.oidc import IdentityProvider
from countermand.servers.access.users import NotSignedIn, Permission, Quotas, User, is_id, token_hash


@dataclass(frozen=True)
class AccessControl:
    """Authenticates a server's users, and checks their roles and quotas.

    Attributes:
        users: The users with static tokens, by ``token_hash``.
        quotas: The rate limits of the users.
        provider: The OpenID Connect provider that authenticates all other users.
    """

    users: Mapping[str, User]
    quotas: Quotas
    provider: IdentityProvider | None = None

    async def identify(self, token: str) -> User:
        """The user of a static token or a JWT. Raises ``Denied``."""
        # The time of this look-up depends on the hash, which tells nothing about a token.
        if token and (user := self.users.get(token_hash(token))):
            return user
        if self.provider is None or "." not in token:
            raise NotSignedIn("the token is unknown" if token else "sign in, or send 'Authorization: Bearer TOKEN'")
        return await self.provider.verify(token)

    def account_named(self, name: str) -> str:
        """The account that an operator has typed. What can't be one, such as an address, is a name at the provider."""
        return self.provider.account_of(name) if self.provider and not is_id(name) else name

    def admit(self, user: User, permission: Permission) -> None:
        """Count a request, and check that the user's role allows it. Raises ``Denied``."""
        self.quotas.spend(user)
        user.scope(permission)
