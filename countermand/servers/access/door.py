"""What every request passes first: its token is checked, and counted against its user's quota."""

from collections.abc import Mapping
from dataclasses import dataclass

from countermand.servers.access.oidc import IdentityProvider
from countermand.servers.access.users import NotSignedIn, Permission, Quotas, User, token_hash


@dataclass(frozen=True)
class Door:
    """The users of a server.

    Attributes:
        users: Those with static tokens, by ``token_hash``.
        quotas: How much each may ask.
        provider: Vouches for all others.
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

    def admit(self, user: User, permission: Permission) -> None:
        """Count a request, and check that the user's role allows it. Raises ``Denied``."""
        self.quotas.spend(user)
        user.scope(permission)
